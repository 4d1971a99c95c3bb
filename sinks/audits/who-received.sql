-- title: Who received event :n of topic :topic
-- proves: Nothing. This report shows each delivery of one event, and what the subscriber received before and after it.
-- how: The neighbours are taken from the subscriber's own delivery order. Events that the application did not get are
--   left out. If a receipt was lost, that is unknown: the row has the tag "passed; outcome unknown", and neither a time
--   nor neighbours.
-- judges: never
WITH reported AS (
  SELECT *, min(CASE WHEN outcome = 'skipped' AND coalesce(tag, '') <> 'compacted' THEN generation END)
    OVER (PARTITION BY subscriber, g) AS reset_generation
  FROM deliveries
  WHERE subscriber IN (SELECT subscriber FROM deliveries WHERE topic = :topic AND n = :n)
    AND coalesce(outcome, '') NOT IN ('filtered', 'unstarted')
),
told AS (
  SELECT *, concat(topic, '#', n) AS name FROM reported
  WHERE NOT coalesce(generation >= reset_generation AND (inferred OR outcome = 'skipped'), false)
),
neighbours AS (
  SELECT *, lag(name) OVER one AS before, lead(name) OVER one AS after
  FROM told
  WINDOW one AS (PARTITION BY subscriber, coalesce(inferred, false) ORDER BY generation, delivery_index)
)
SELECT subscriber, delivery_index, CASE WHEN inferred THEN NULL ELSE delivered_time END AS delivered_time,
  CASE WHEN inferred THEN 'passed; outcome unknown' ELSE tag END AS tag,
  CASE WHEN inferred THEN NULL ELSE before END AS before,
  CASE WHEN inferred THEN NULL ELSE after END AS after
FROM neighbours
WHERE topic = :topic AND n = :n
ORDER BY delivered_time
