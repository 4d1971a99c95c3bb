-- title: Subscribers received only their subscribed topics
-- proves: Every delivery belongs to a topic that the subscriber was subscribed to at the event's position, and no
--   process delivered events from after another process took over its id.
-- how: A grant applies from its position to the next grant, or to the final end of the subscription. If a lease expired
--   and was granted again, the events in between are allowed, because the subscriber resumes where it was. A process
--   must not receive events after the first grant to another process that follows its own last grant.
-- limits: If lineage started after a subscriber, that subscriber is checked from its first known response. If keys or
--   headers name the topics, a loss before stamping could belong to any topic, so every subscriber is notified of it.
--   A subscriber of a federation has no grants, so its topics are not checked. Neither are the topics of deliveries
--   that a subscriber reports as before their grant, as with initial="earliest".
-- subject: deliveries
WITH changes AS (
  SELECT *,
    first_value(CASE WHEN generation = 1 THEN 0 ELSE g END) OVER (PARTITION BY subscriber ORDER BY g) AS known_from_g,
    lead(g) OVER (PARTITION BY subscriber ORDER BY g) AS next_g,
    lead(reason) OVER (PARTITION BY subscriber ORDER BY g) AS next_reason,
    lead(g, 2) OVER (PARTITION BY subscriber ORDER BY g) AS second_next_g
  FROM subscriptions
  WHERE kind IN ('granted', 'ended')
),
held AS (
  SELECT subscriber, explode(topics) AS topic, g AS from_g,
    coalesce(CASE WHEN next_reason = 'expired' THEN second_next_g END, next_g, 9223372036854775807) AS until_g
  FROM changes
  WHERE kind = 'granted'
),
known AS (
  SELECT subscriber, min(known_from_g) AS known_from_g FROM changes GROUP BY subscriber
),
processes AS (
  SELECT subscriber, nonce, max(g) AS last_granted_g FROM changes WHERE kind = 'granted' GROUP BY subscriber, nonce
),
fences AS (
  SELECT processes.subscriber, processes.nonce, min(changes.g) AS taken_over_g
  FROM processes JOIN changes ON changes.subscriber = processes.subscriber AND changes.nonce <> processes.nonce
    AND changes.kind = 'granted' AND changes.g > processes.last_granted_g
  GROUP BY processes.subscriber, processes.nonce
)
SELECT d.subscriber, d.generation, d.nonce, d.delivery_index, d.topic, d.n, d.g, fences.taken_over_g
FROM deliveries AS d
LEFT JOIN known ON known.subscriber = d.subscriber
LEFT JOIN held ON held.subscriber = d.subscriber AND held.topic = d.topic AND d.g > held.from_g AND d.g <= held.until_g
LEFT JOIN fences ON fences.subscriber = d.subscriber AND fences.nonce = d.nonce
WHERE (held.topic IS NULL AND d.n > 0 AND NOT coalesce(d.before_grant, false)
    AND (known.subscriber IS NOT NULL OR d.nonce NOT LIKE 'sites%:%')
    AND d.g > coalesce(known.known_from_g, CASE WHEN (SELECT began_late FROM complete) THEN d.g ELSE 0 END)
    AND d.g <= (SELECT through_g FROM complete))
  OR d.g > fences.taken_over_g
