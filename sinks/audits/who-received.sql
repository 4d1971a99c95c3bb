-- title: Who received event :n of topic :topic
-- proves: Nothing. This report shows each delivery of one event, and what the subscriber received before and after it.
-- how: The neighbours are taken from the subscriber's own delivery order. Events that the application did not get are
--   left out. If a receipt was lost, that is unknown: the row has the tag "passed; outcome unknown", and neither a time
--   nor neighbours.
-- judges: never
WITH receivers AS (
  SELECT subscriber FROM deliveries WHERE topic = :topic AND n = :n
),
reported AS (
  SELECT /*+ BROADCAST(receivers) */ *,
    min(CASE WHEN outcome = 'skipped' AND coalesce(tag, '') <> 'compacted' THEN generation END)
      OVER (PARTITION BY subscriber, g) AS reset_generation
  FROM deliveries LEFT SEMI JOIN receivers USING (subscriber)
  WHERE coalesce(outcome, '') NOT IN ('filtered', 'unstarted')
),
told AS (
  SELECT subscriber, nonce, topic, n, delivery_index, delivered_time, tag, inferred, struct(generation, delivery_index) AS at
  FROM reported
  WHERE NOT coalesce(generation >= reset_generation AND (inferred OR outcome = 'skipped'), false)
),
wanted AS (
  SELECT * FROM told WHERE topic = :topic AND n = :n
),
neighbours AS (
  SELECT /*+ BROADCAST(wanted) */ wanted.subscriber, wanted.nonce, wanted.at,
    max_by(concat(told.topic, '#', told.n), told.at) FILTER (WHERE told.at < wanted.at) AS before,
    min_by(concat(told.topic, '#', told.n), told.at) FILTER (WHERE told.at > wanted.at) AS after
  FROM told JOIN wanted ON wanted.subscriber = told.subscriber
  WHERE NOT coalesce(told.inferred OR wanted.inferred, false)
  GROUP BY wanted.subscriber, wanted.nonce, wanted.at
)
SELECT subscriber, delivery_index, CASE WHEN inferred THEN NULL ELSE delivered_time END AS delivered_time,
  CASE WHEN inferred THEN 'passed; outcome unknown' ELSE tag END AS tag, before, after
FROM wanted LEFT JOIN neighbours USING (subscriber, nonce, at)
ORDER BY delivered_time
