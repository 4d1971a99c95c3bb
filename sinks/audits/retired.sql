-- title: Nothing is stamped after a Kafka topic is retired
-- proves: No event of a Kafka topic has a position after its retirement. No offset that the response reports as lost
--   has a stamp, and the lost range starts no later than the end of the partition's stamped events.
-- how: Events are joined by topic name and id to their topic's first retirement and its lost ranges. Each partition's
--   first lost offset is compared with the batches' end offset in that partition.
-- limits: A partition without a known batch is not compared, because it may have started at any offset.
-- subject: subscriptions
WITH retired AS (
  SELECT kafka_topic, topic_id, min(g) AS retired_g
  FROM subscriptions
  WHERE kind = 'retired'
  GROUP BY kafka_topic, topic_id
),
said AS (
  SELECT kafka_topic, topic_id, part.partition, min(part.begin_offset) AS first_lost
  FROM (SELECT kafka_topic, topic_id, explode(lost) AS part FROM subscriptions WHERE kind = 'retired')
  GROUP BY kafka_topic, topic_id, part.partition
),
ends AS (
  SELECT kafka_topic, topic_id, partition, max(next_offset) AS next_offset
  FROM (
    SELECT part.kafka_topic, part.topic_id, part.partition, part.next_offset
    FROM (SELECT explode(next_offsets) AS part FROM (SELECT DISTINCT batch, next_offsets FROM batches))
    UNION ALL
    SELECT kafka_topic, topic_id, partition, offset FROM baseline WHERE kind = 'batch end'
  )
  GROUP BY kafka_topic, topic_id, partition
)
SELECT retired.*, partition, offset, concat('stamped after its retirement, at g ', g) AS fault
FROM events JOIN retired USING (kafka_topic, topic_id)
WHERE g > retired_g
UNION ALL
SELECT retired.*, partition, offset, concat('called lost, and stamped at g ', g)
FROM events JOIN said USING (kafka_topic, topic_id, partition) JOIN retired USING (kafka_topic, topic_id)
WHERE offset >= first_lost AND g <= retired_g
UNION ALL
SELECT retired.*, partition, first_lost, concat('lost from here on only, and stamps end at ', next_offset)
FROM said JOIN ends USING (kafka_topic, topic_id, partition) JOIN retired USING (kafka_topic, topic_id)
WHERE first_lost > next_offset AND retired_g <= (SELECT through_g FROM complete)
ORDER BY kafka_topic, topic_id, partition, offset
