-- title: No subscribed event was left out
-- proves: Of the topics that a subscriber held, it received every event of the positions at which it held them, up to
--   the last that it received, or was told in its place that it is lost (losses.sql shows these).
-- how: What was owed (owed.sql) and not received, though a later event of the same stretch was.
-- limits: Where a new process takes over, and where a subscription is ended by its holder, a tail may be given up on
--   purpose (start="now", dropped at once): given-up.sql shows it. A subscription is judged from its grant on: what its
--   `start` gave it of the time before has no receipts. Where some processes of an id send receipts and others none, what
--   only the latter received may be shown: nothing tells it from what was left out. A notice that stamps are gone stands for
--   all since the delivery before it.
-- subject: deliveries
SELECT subscriber, topic, n, g, kafka_topic, topic_id, partition, offset, granted_g, last_received_g
FROM owed
WHERE NOT was_received AND NOT was_passed_over AND g < last_received_g
ORDER BY subscriber, g
