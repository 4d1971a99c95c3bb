-- title: Events that subscribers discarded
-- proves: Nothing. This report shows, by topic, the events that a subscriber had not received when it unsubscribed, or
--   when a new process took over and started after them.
-- how: Counts the events that owed.sql marks as discarded.
-- limits: The events that a new process skips appear once it has reported a later one. Until then, behind.sql counts them.
-- judges: never
SELECT subscriber, topic, count(*) AS events, min(g) AS first_g, max(g) AS last_g
FROM owed
WHERE is_discarded
GROUP BY subscriber, stretch, topic
ORDER BY subscriber, first_g
