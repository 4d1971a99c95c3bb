-- title: Events that were delivered out of order
-- proves: Nothing. This report shows, by subscriber and topic, the events that later ones had passed because the
--   subscriber stopped waiting for them (max_wait_ms or max_buffered_events). The order audits leave them out.
-- how: Counts the events that the application got with a receipt marked out_of_order.
-- judges: never
SELECT subscriber, topic, count(DISTINCT g) AS events, min(g) AS first_g, max(g) AS last_g
FROM deliveries
WHERE out_of_order AND NOT inferred AND coalesce(outcome, '') NOT IN ('filtered', 'unstarted', 'skipped')
GROUP BY subscriber, topic
ORDER BY subscriber, topic
