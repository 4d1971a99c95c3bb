-- title: Events that subscribers discarded
-- proves: Nothing. This report shows, by topic, the pending events that a subscriber had not received when a new
--   process took over or it unsubscribed.
-- how: Finds events that were due (owed.sql) but not received, and that come after the last delivery in their stretch.
--   A subscriber's last stretch is excluded, because those events may still be delivered.
-- judges: never
SELECT subscriber, topic, count(*) AS events, min(g) AS first_g, max(g) AS last_g
FROM owed
WHERE NOT was_received AND NOT was_passed_over AND g > last_received_g AND stretch < last_stretch
GROUP BY subscriber, stretch, topic
ORDER BY subscriber, first_g
