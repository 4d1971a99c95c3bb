-- title: Events compared between replicas
-- proves: Nothing. This report shows how much the check `replicas` has seen of each service.
-- how: `compared` counts the events that at least two replicas have finished, `with_digests` those that two have a digest
--   of, and `differing` those with a difference. Each replica that has been compared at all was compared through
--   through_g or further. The others are listed in not_compared.
-- judges: never
WITH counted AS (
  SELECT service, count(*) AS compared, count_if(has_digests) AS with_digests, count_if(differs) AS differing
  FROM (
    SELECT service, bool_or(drift IS NOT NULL) AS has_digests, bool_or(differs_here OR differs_before) AS differs
    FROM replica_pairs
    GROUP BY service, g
  )
  GROUP BY service
),
ends AS (SELECT service, subscriber, other, max(g) AS g FROM replica_pairs GROUP BY service, subscriber, other),
reached AS (
  SELECT service, subscriber, max(g) AS g
  FROM (SELECT service, subscriber, g FROM ends UNION ALL SELECT service, other, g FROM ends)
  GROUP BY service, subscriber
),
services AS (
  SELECT service, count(*) AS replicas, min(g) AS through_g,
    array_join(sort_array(collect_set(CASE WHEN g IS NULL THEN subscriber END)), ', ') AS not_compared
  FROM replica_ids LEFT JOIN reached USING (service, subscriber)
  GROUP BY service
)
SELECT service, CASE WHEN compared IS NULL THEN 'not compared' WHEN differing > 0 THEN 'differ' ELSE 'equal' END AS result,
  replicas, coalesce(compared, 0) AS compared, coalesce(with_digests, 0) AS with_digests,
  coalesce(differing, 0) AS differing, through_g, nullif(not_compared, '') AS not_compared
FROM services LEFT JOIN counted USING (service)
ORDER BY service
