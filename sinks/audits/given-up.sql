-- title: Events that subscribers discarded
-- proves: Nothing. This report shows, by topic, the events that a subscriber had not received when it unsubscribed, or
--   when a new process took over and started after them. It also shows those that `subscriptions reset` skipped.
-- how: Counts the events that owed.sql marks as discarded, and those with a reset's receipt that no process has
--   finished. An inferred row after the reset shows only that the store had passed the event.
-- limits: The events that a new process skips appear once it has reported a later one. Until then, behind.sql counts them.
-- judges: never
WITH reported AS (
  SELECT subscriber, topic, g,
    min(CASE WHEN outcome = 'skipped' AND coalesce(tag, '') <> 'compacted' THEN generation END) AS reset_generation,
    min(CASE WHEN inferred THEN generation END) AS inferred_generation,
    bool_or(coalesce(outcome NOT IN ('skipped', 'failed', 'unacknowledged', 'unstarted'), inferred IS NULL)) AS is_finished
  FROM deliveries
  WHERE kafka_topic <> concat(domain, '.stamps')
    AND subscriber IN (SELECT subscriber FROM deliveries WHERE outcome = 'skipped' AND coalesce(tag, '') <> 'compacted')
  GROUP BY subscriber, topic, g
)
SELECT subscriber, topic, count(*) AS events, min(g) AS first_g, max(g) AS last_g
FROM reported
WHERE NOT is_finished AND reset_generation <= coalesce(inferred_generation, reset_generation)
GROUP BY subscriber, reset_generation, topic
UNION ALL
SELECT subscriber, topic, count(*) AS events, min(g) AS first_g, max(g) AS last_g
FROM owed
WHERE is_discarded AND NOT was_reset
GROUP BY subscriber, stretch, topic
ORDER BY subscriber, first_g
