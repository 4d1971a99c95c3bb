-- title: Every position in the total order is used once
-- proves: g counts 1, 2, 3 … across events and responses to control records, so nothing was removed from the order or
--   inserted into it.
-- how: Each position must be used exactly once and, except for the first, have a predecessor. The last position of each
--   batch must exist. A batch that uses no position repeats the previous batch's, which may be 0 or predate the tables.
--   The query needs no window over the whole domain, so it runs in parallel.
-- limits: The grants topic is compacted, so responses may be missing if lineage started late.
WITH holders AS (
  SELECT g, 'event' AS kind FROM events WHERE g <= (SELECT through_g FROM complete)
  UNION ALL
  SELECT g, kind FROM subscriptions CROSS JOIN complete WHERE g <= through_g AND (g > after_g OR after_batch = 0)
),
positions AS (
  SELECT g, count(*) AS times, array_join(sort_array(collect_list(kind)), ', ') AS holders FROM holders GROUP BY g
),
first_one AS (
  SELECT CASE WHEN began_late AND after_batch = 0 THEN (SELECT min(g) FROM positions) ELSE after_g + 1 END AS g
  FROM complete
)
SELECT g, 'taken more than once' AS fault, holders FROM positions WHERE times > 1
UNION ALL
SELECT g - 1, 'missing, or the last of several', CAST(NULL AS STRING)
FROM positions AS here LEFT ANTI JOIN positions AS before ON before.g = here.g - 1
WHERE here.g > (SELECT g FROM first_one)
UNION ALL
SELECT g, 'the last of a batch, and missing', CAST(NULL AS STRING)
FROM (SELECT DISTINCT g FROM batches WHERE g <= (SELECT through_g FROM complete)) AS ends LEFT ANTI JOIN positions ON positions.g = ends.g
WHERE ends.g >= (SELECT g FROM first_one)
UNION ALL
SELECT g, 'below the first', holders FROM positions WHERE g < (SELECT g FROM first_one)
ORDER BY g
