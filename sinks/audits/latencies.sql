-- view: latencies
-- title: The latency of each first delivery, in milliseconds
-- how: to_stamp runs from the producer (the record's timestamp) to the stamp (the broker's timestamp), and to_delivery
--   from the producer to the application (the subscriber's clock). stamp_to_delivery is their difference, which is
--   negative for a live subscriber. Rows from releases before 0.7.0 have to_old_receipt instead of the last two. It is an
--   upper limit, because live subscribers then recorded the stamp's arrival. Repeats, notices, events from before a
--   grant, and inferred, filtered, unstarted and failed rows are left out.
WITH timed AS (
  SELECT deliveries.subscriber, deliveries.topic, deliveries.g, inferred IS NULL AS is_old,
    unix_millis(event_time) AS event_ms, unix_millis(stamped_time) AS stamped_ms, unix_millis(delivered_time) AS delivered_ms
  FROM deliveries JOIN events ON events.kafka_topic = deliveries.kafka_topic
    AND events.topic_id = deliveries.topic_id AND events.partition = deliveries.partition
    AND events.offset = deliveries.offset
  WHERE event_time IS NOT NULL AND coalesce(tag, 'out_of_order') = 'out_of_order'
    AND NOT coalesce(inferred OR before_grant OR outcome IN ('filtered', 'unstarted', 'failed'), false)
)
SELECT subscriber, topic, g, stamped_ms - event_ms AS to_stamp,
  CASE WHEN NOT is_old THEN delivered_ms - stamped_ms END AS stamp_to_delivery,
  CASE WHEN NOT is_old THEN delivered_ms - event_ms END AS to_delivery,
  CASE WHEN is_old THEN delivered_ms - event_ms END AS to_old_receipt
FROM timed
