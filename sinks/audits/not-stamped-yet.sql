-- title: Deliveries without a known stamp yet
-- proves: Nothing. This report shows, by subscriber, the deliveries beyond the last known position. The lineage job
--   reads receipts and stamps independently, so some are normal while it runs. Any that remain after it has caught up
--   were never stamped and came from another writer. published.sql reports those an hour later.
-- how: Finds receipts whose g is higher than that of the newest batch.
-- judges: never
SELECT subscriber, count(*) AS deliveries, min(g) AS first_g, max(g) AS last_g
FROM deliveries
WHERE g > (SELECT newest_g FROM complete)
GROUP BY subscriber
ORDER BY subscriber
