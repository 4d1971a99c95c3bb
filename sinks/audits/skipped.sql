-- title: Losses before stamping have the correct position
-- proves: No skipped offset of an active Kafka topic has a stamp. Earlier offsets of its partition come before the loss
--   in the total order, and later offsets come after it.
-- how: Events are joined to the skipped ranges of their partition, and offset order is compared with g order.
-- limits: The audit cannot verify that Kafka had really deleted the skipped records.
-- subject: subscriptions
WITH skipped AS (
  SELECT kafka_topic, topic_id, part.partition, part.begin_offset, part.end_offset, g AS skipped_g
  FROM (SELECT kafka_topic, topic_id, g, explode(lost) AS part FROM subscriptions WHERE kind = 'skipped')
)
SELECT kafka_topic, topic_id, partition, offset, g, skipped_g,
  CASE WHEN offset >= begin_offset AND offset < end_offset THEN 'called lost, and stamped'
    ELSE concat('not on the side of ', begin_offset, ' to ', end_offset - 1, ' on which it lies in the log') END AS fault
FROM events JOIN skipped USING (kafka_topic, topic_id, partition)
WHERE (offset >= begin_offset AND offset < end_offset) OR (offset < begin_offset) <> (g < skipped_g)
ORDER BY g, skipped_g
