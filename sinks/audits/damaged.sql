-- view: damaged
-- title: The offset ranges that an operator has accepted as lost
-- how: `totalorder topics repair` records a range in the nonce of a skip request, as cause:partition:begin:end. The cause
--   is "truncated" or "corrupt", and the end is exclusive. Unlike the response's `lost`, the range includes stamped
--   offsets. accepted_g is the position of its first response. Ranges can overlap.
WITH ranges AS (
  SELECT kafka_topic, topic_id, nonce, g, split_part(nonce, ':', 1) AS cause,
    try_cast(split_part(nonce, ':', 2) AS INT) AS partition,
    try_cast(split_part(nonce, ':', 3) AS BIGINT) AS begin_offset,
    try_cast(split_part(nonce, ':', 4) AS BIGINT) AS end_offset
  FROM subscriptions
  WHERE kind = 'skipped' AND nonce RLIKE '^(truncated|corrupt):[0-9]{1,10}:[0-9]{1,19}:[0-9]{1,19}$'
)
SELECT kafka_topic, topic_id, partition, begin_offset, end_offset, cause, nonce, min(g) AS accepted_g
FROM ranges
WHERE partition IS NOT NULL AND begin_offset < end_offset
GROUP BY kafka_topic, topic_id, partition, begin_offset, end_offset, cause, nonce
