-- title: No subscribed event was missed
-- proves: Up to its last delivery, each subscriber received every event of the topics that it was subscribed to at that
--   position, or a loss notice for it (losses.sql lists those), or skipped it as compacted (compacted.sql). Filtered
--   and inferred rows count as received. Events that `subscriptions reset` skipped are in given-up.sql instead.
-- how: Finds events that were due (owed.sql) but not received, although a later event in the same stretch was received.
-- limits: When a new process takes over or a subscriber unsubscribes, the last events may be discarded on purpose
--   (start="now", or unsubscribing without draining). given-up.sql shows those. A subscription is checked from its
--   grant, because the tables do not record where an earlier start lay. If only some processes of an id send
--   receipts, events that the others received may be reported as missed. A notice of expired stamps covers all events
--   since the previous delivery. The audit cannot verify that compaction had really removed a skipped event.
-- subject: deliveries
SELECT subscriber, topic, n, g, kafka_topic, topic_id, partition, offset, granted_g, last_received_g
FROM owed
WHERE NOT was_received AND NOT was_passed_over AND NOT was_reset AND g < last_received_g
ORDER BY subscriber, g
