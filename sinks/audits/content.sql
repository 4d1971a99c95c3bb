-- title: Event values match their stamps
-- proves: The value of every event that the lineage job could still read has the checksum recorded in its stamp, and
--   so has every stored payload.
-- how: crc32, computed by the sequencer, is compared with read_crc32, which the lineage job computed from Kafka, and with
--   the checksum of the column payload.
-- limits: Events that Kafka deleted or compacted before the lineage job read them have no second checksum and are not
--   checked. Neither are those of an accepted truncation, whose offsets now hold other records. losses.sql lists it.
--   Stamps do not cover keys and headers. A payload that was set to null looks like one that was not stored. CRC-32 finds
--   accidents and careless edits, but someone can construct another value with the same checksum.
-- subject: events
WITH differing AS (
  SELECT topic, n, g, kafka_topic, topic_id, partition, offset, crc32, read_crc32, payload_crc32
  FROM (SELECT *, CASE WHEN payload IS NOT NULL THEN crc32(payload) END AS payload_crc32 FROM events)
  WHERE read_crc32 <> crc32 OR payload_crc32 <> crc32
)
SELECT *
FROM differing
WHERE payload_crc32 <> crc32 OR NOT EXISTS (
  SELECT 1 FROM damaged
  WHERE cause = 'truncated' AND damaged.kafka_topic = differing.kafka_topic AND damaged.topic_id = differing.topic_id
    AND damaged.partition = differing.partition AND differing.offset >= begin_offset AND differing.offset < end_offset
    AND differing.g < accepted_g
)
ORDER BY g
