-- title: Lost events
-- proves: Nothing. This report shows offsets that were never stamped because their Kafka topic was retired or retention
--   deleted them first ("before it was stamped"). It also shows stamped events for which a subscriber got a loss
--   notice, or which it skipped because their stamps had expired. Accepted damage ("in a truncation", "in a corrupt
--   batch") is shown with all its offsets, stamped or not, although some subscribers may have received them before.
-- how: Combines the losses in the sequencer's responses, the deliveries tagged "lost" (once per subscriber) and the
--   skipped events from owed.sql. For a topic that was retired more than once, it shows the first position and all
--   losses.
-- limits: Offsets without a record, such as transaction markers, are counted too. A subscriber reports nothing if it
--   stops at a loss or discards all its pending events.
-- judges: never
WITH never AS (
  SELECT kind, kafka_topic, topic_id, g, explode(lost) AS part
  FROM subscriptions
  WHERE kind = 'retired' OR (kind = 'skipped' AND nonce NOT IN (SELECT nonce FROM damaged))
),
told AS (
  SELECT subscriber, kafka_topic, topic_id, partition, offset, min(g) AS g
  FROM deliveries
  WHERE tag IN ('lost', 'lost again') AND n > 0
  GROUP BY subscriber, kafka_topic, topic_id, partition, offset
)
SELECT CASE kind WHEN 'retired' THEN 'with its topic' ELSE 'before it was stamped' END AS how,
  CAST(NULL AS STRING) AS subscriber, kafka_topic, topic_id, part.partition, min(part.begin_offset) AS first_lost,
  max(part.end_offset) - 1 AS last_lost, max(part.end_offset) - min(part.begin_offset) AS offsets, min(g) AS lost_g
FROM never
GROUP BY kind, kafka_topic, topic_id, part.partition, CASE kind WHEN 'skipped' THEN g END
UNION ALL
SELECT CASE cause WHEN 'truncated' THEN 'in a truncation' ELSE 'in a corrupt batch' END, CAST(NULL AS STRING), kafka_topic,
  topic_id, partition, begin_offset, end_offset - 1, end_offset - begin_offset, accepted_g
FROM damaged
UNION ALL
SELECT 'before it was received', subscriber, kafka_topic, topic_id, partition, min(offset), max(offset), count(*), min(g)
FROM told
GROUP BY subscriber, kafka_topic, topic_id, partition
UNION ALL
SELECT 'before its stamps were read', subscriber, kafka_topic, topic_id, partition, min(offset), max(offset), count(*), min(g)
FROM owed
WHERE was_passed_over AND n > 0
GROUP BY subscriber, kafka_topic, topic_id, partition
ORDER BY lost_g, kafka_topic, topic_id, partition, subscriber
