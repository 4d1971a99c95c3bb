-- title: Subscribers that are behind
-- proves: Nothing. This report shows the stamped events that each subscriber has yet to finish. behind_s is the age of
--   the first one's stamp, and silent_s that of the subscriber's last receipt, both at the newest time in the tables. A
--   running subscriber is a few seconds behind, because its receipts follow the stamps. A stopped one stays silent.
-- how: Counts the events of the subscriber's topics after its last reported one, also while its lease is expired, and
--   those that its last reporting process left failed, unacknowledged or unstarted, or whose commit it never saw.
-- limits: Subscribers without a receipt among the audited rows or before them are left out. An id of a federation has
--   no grants, so its topics are those that it has reported at this site. It is also listed for events that its filter
--   dropped after its last delivery, and after it has unsubscribed.
-- judges: never
WITH changes AS (
  SELECT subscriber, kind, topics, g, lead(g, 1, 9223372036854775807) OVER changed AS until_g,
    lag(kind, 1, 'ended') OVER changed = 'ended' AS is_first,
    max(CASE WHEN kind = 'ended' THEN g ELSE 0 END) OVER (PARTITION BY subscriber) AS unsubscribed_g, min_subscriptions
  FROM subscriptions
  WHERE kind = 'granted' OR (kind = 'ended' AND reason = 'unsubscribed')
  WINDOW changed AS (PARTITION BY subscriber ORDER BY g)
),
held AS (
  SELECT subscriber, explode(topics) AS topic, g AS granted_g, until_g, is_first, min_subscriptions
  FROM changes
  WHERE kind = 'granted' AND g > unsubscribed_g
),
by_topic AS (
  SELECT subscriber, topic, max(g) AS g, max(generation) AS generation, max(unix_millis(receipt_time)) AS heard_ms,
    bool_or(before_grant) AS started_earlier, bool_or(nonce LIKE 'sites:%' OR nonce LIKE 'sites-late:%') AS is_federated
  FROM deliveries
  GROUP BY subscriber, topic
),
heard AS (
  SELECT subscriber, max(g) AS g, max(generation) AS generation, max(heard_ms) AS heard_ms
  FROM (
    SELECT subscriber, g, generation, heard_ms FROM by_topic
    UNION ALL
    SELECT subscriber, 0, NULL, NULL FROM baseline WHERE kind = 'process'
  )
  GROUP BY subscriber
),
-- After an explicit start, the receipts of a federation's id have a new name, which replaces the earlier ones.
federated AS (
  SELECT subscriber, topic
  FROM (
    SELECT subscriber, topic, max(generation) OVER (PARTITION BY subscriber) AS generation,
      max(generation) OVER (PARTITION BY regexp_replace(subscriber, ':[0-9]+$', '')) AS last_generation
    FROM by_topic
    WHERE is_federated AND subscriber NOT IN (SELECT subscriber FROM changes)
  )
  WHERE generation = last_generation
),
-- A subscriber that started in the past is also behind by the rest of the events before its first grant.
spans AS (
  SELECT held.subscriber, held.topic, until_g, greatest(
    CASE WHEN is_first AND started_earlier THEN 0 ELSE granted_g END,
    CASE WHEN min_subscriptions = 1 THEN heard.g ELSE coalesce(by_topic.g, 0) END
  ) AS after_g
  FROM held JOIN heard ON heard.subscriber = held.subscriber
    LEFT JOIN by_topic ON by_topic.subscriber = held.subscriber AND by_topic.topic = held.topic
  UNION ALL
  SELECT federated.subscriber, topic, 9223372036854775807, heard.g
  FROM federated JOIN heard ON heard.subscriber = federated.subscriber
),
unfinished AS (
  SELECT deliveries.subscriber, deliveries.g
  FROM deliveries JOIN heard ON heard.subscriber = deliveries.subscriber AND heard.generation = deliveries.generation
  WHERE (outcome IN ('failed', 'unacknowledged', 'unstarted') OR (outcome IS NULL AND NOT inferred))
    AND deliveries.subscriber IN (SELECT subscriber FROM held UNION SELECT subscriber FROM federated)
),
pending AS (
  SELECT /*+ BROADCAST(spans) */ subscriber, events.g, stamped_time
  FROM spans JOIN events ON events.topic = spans.topic AND events.g > after_g AND events.g <= until_g
  UNION ALL
  SELECT subscriber, events.g, stamped_time FROM unfinished JOIN events ON events.g = unfinished.g
),
newest AS (
  SELECT greatest((SELECT max(unix_millis(stamped_time)) FROM batches), (SELECT max(heard_ms) FROM heard)) AS ms
)
SELECT pending.subscriber, count(*) AS events, min(pending.g) AS first_g,
  CAST(floor((max(newest.ms) - min(unix_millis(stamped_time))) / 1000) AS BIGINT) AS behind_s,
  CAST(floor((max(newest.ms) - max(heard_ms)) / 1000) AS BIGINT) AS silent_s
FROM pending JOIN heard ON heard.subscriber = pending.subscriber CROSS JOIN newest
GROUP BY pending.subscriber
ORDER BY events DESC, subscriber
