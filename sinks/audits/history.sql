-- title: History of subscriber :subscriber
-- proves: Nothing. This report shows each response to the subscriber and the deliveries between them.
-- how: Lists the responses and a summary of each process's rows by generation and kind, ordered by position. The kind
--   is "received" for an ordinary delivery, and otherwise "compacted", "inferred" or the outcome. The receipts of
--   inferred rows were lost, so those events may have been applied, parked or filtered out.
-- judges: never
SELECT g, kind, generation, nonce, answered_time AS time,
  CASE WHEN kind = 'granted' AND g = min(CASE WHEN kind = 'granted' THEN g END) OVER ()
    THEN concat('gaps are not checked before g ', g) ELSE reason END AS reason,
  topics,
  CAST(NULL AS BIGINT) AS deliveries, CAST(NULL AS BIGINT) AS last_g
FROM subscriptions
WHERE subscriber = :subscriber
UNION ALL
SELECT min(g), kind, generation, nonce,
  min(delivered_time), CASE WHEN kind = 'inferred' THEN 'passed; outcome unknown' END,
  sort_array(collect_set(topic)), count(*), max(g)
FROM (
  SELECT *, CASE WHEN tag = 'compacted' THEN 'compacted' WHEN inferred THEN 'inferred'
    WHEN outcome <> 'acknowledged' THEN outcome ELSE 'received' END AS kind
  FROM deliveries
  WHERE subscriber = :subscriber
)
GROUP BY generation, nonce, kind
ORDER BY g
