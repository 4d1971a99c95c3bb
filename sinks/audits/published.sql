-- title: Every delivered event was published and matches its stamp
-- proves: Every delivery is an event of the domain, with the topic, n and g that the sequencer assigned, so all
--   subscribers agree with each other and with the log. Every loss notice matches a stamp or a loss recorded at that
--   position.
-- how: Deliveries are joined to events and skipped offsets by their location in Kafka. A receipt beyond the last known
--   position may be temporarily ahead of the stamps. It is a violation once the tables have stamps that are an hour
--   newer. Both times come from brokers, and an hour allows for their clock skew.
-- limits: Deliveries before the start of the tables or beyond their current end are not checked, and neither are
--   notices of expired stamps.
-- subject: deliveries
WITH published AS (
  SELECT kafka_topic, topic_id, partition, offset, topic, n, g FROM events
  UNION ALL
  SELECT kafka_topic, topic_id, part.partition, part.begin_offset, kafka_topic, CAST(0 AS BIGINT), g
  FROM (SELECT kafka_topic, topic_id, g, explode(lost) AS part FROM subscriptions WHERE kind = 'skipped')
)
SELECT deliveries.subscriber, deliveries.generation, deliveries.delivery_index, deliveries.kafka_topic,
  deliveries.topic_id, deliveries.partition, deliveries.offset, deliveries.topic, deliveries.n, deliveries.g,
  published.topic AS stamped_topic, published.n AS stamped_n, published.g AS stamped_g
FROM deliveries LEFT JOIN published ON published.kafka_topic = deliveries.kafka_topic
  AND published.topic_id = deliveries.topic_id AND published.partition = deliveries.partition
  AND published.offset = deliveries.offset
WHERE (published.g IS NULL AND NOT (deliveries.kafka_topic = concat(deliveries.domain, '.stamps') AND deliveries.n = 0)
    AND (deliveries.g <= (SELECT through_g FROM complete)
      OR deliveries.receipt_time < (SELECT known_time FROM complete) - INTERVAL 1 HOUR)
    AND NOT (deliveries.g < (SELECT min(g) FROM events) AND (SELECT began_late AND after_batch = 0 FROM complete)))
  OR (published.g IS NOT NULL
    AND (published.topic, published.n, published.g) <> (deliveries.topic, deliveries.n, deliveries.g))
