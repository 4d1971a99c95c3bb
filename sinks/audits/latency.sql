-- title: Latency in milliseconds
-- proves: Nothing. This report shows latency percentiles from the producer (the record's timestamp) to the stamp (the
--   broker's timestamp) and on to the application (the subscriber's clock): overall, by subscriber and by topic.
-- how: First deliveries without a tag are joined to their events. The times come from the clocks of different machines.
-- judges: never
WITH ways AS (
  SELECT deliveries.topic, deliveries.subscriber,
    unix_millis(stamped_time) - unix_millis(event_time) AS to_stamp,
    unix_millis(delivered_time) - unix_millis(stamped_time) AS stamp_to_delivery,
    unix_millis(delivered_time) - unix_millis(event_time) AS to_delivery
  FROM deliveries JOIN events ON events.kafka_topic = deliveries.kafka_topic
    AND events.topic_id = deliveries.topic_id AND events.partition = deliveries.partition
    AND events.offset = deliveries.offset
  WHERE event_time IS NOT NULL AND tag IS NULL
),
measured AS (
  SELECT topic, subscriber, count(*) AS deliveries, map_entries(map(
    'to_stamp', percentile_approx(to_stamp, array(0.5, 0.95, 0.99)),
    'stamp_to_delivery', percentile_approx(stamp_to_delivery, array(0.5, 0.95, 0.99)),
    'to_delivery', percentile_approx(to_delivery, array(0.5, 0.95, 0.99)))) AS parts
  FROM ways
  GROUP BY GROUPING SETS ((), (topic), (subscriber))
  HAVING count(*) > 0
)
SELECT topic, subscriber, deliveries, part.key AS part, part.value[0] AS p50, part.value[1] AS p95, part.value[2] AS p99
FROM (SELECT *, posexplode(parts) AS (place, part) FROM measured)
ORDER BY topic NULLS FIRST, subscriber NULLS FIRST, place
