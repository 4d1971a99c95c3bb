-- title: Every redelivery is tagged
-- proves: Whenever a subscriber received an event or a loss notice again, the repeat had the tag "redelivered" or "lost
--   again".
-- how: The deliveries of each event to each subscriber are numbered in delivery order. All but the first must have a
--   tag. Compacted, filtered, unstarted and inferred rows are not deliveries. A delivery after a failed one is a retry,
--   and not a repeat.
-- limits: If a later generation of a subscription starts in the past, its events before the grant are not checked.
-- subject: deliveries
WITH numbered AS (
  SELECT *, 1 + count(CASE WHEN coalesce(outcome, '') <> 'failed' THEN 1 END) OVER (
    PARTITION BY subscriber, kafka_topic, topic_id, partition, offset ORDER BY generation, delivery_index
    ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
  ) AS time_received
  FROM deliveries
  WHERE NOT coalesce(
    tag = 'compacted' OR inferred OR outcome IN ('filtered', 'unstarted') OR (before_grant AND generation > 1), false
  )
)
SELECT subscriber, topic, n, kafka_topic, topic_id, partition, offset, time_received, generation, delivery_index
FROM numbered
WHERE time_received > 1 AND coalesce(tag, '') NOT IN ('redelivered', 'lost again')
ORDER BY subscriber, generation, delivery_index
