-- view: replica_ids
-- title: The replicas of each service
-- how: A subscriber is a replica from its first receipt with replica_of until it unsubscribes. An expired lease does not
--   end that, because its database still exists. first_g and first_n are from that receipt. earlier_unsummed_g is the last
--   event before the window that it finished without a digest.
WITH reported AS (
  SELECT replica_of AS service, subscriber, g, n, CAST(NULL AS BIGINT) AS unsummed_g
  FROM deliveries
  WHERE replica_of IS NOT NULL
  UNION ALL
  SELECT service, subscriber, g, n, unsummed_g FROM baseline WHERE kind = 'replica'
),
ended AS (
  SELECT subscriber FROM subscriptions
  WHERE kind = 'granted' OR (kind = 'ended' AND reason = 'unsubscribed')
  GROUP BY subscriber
  HAVING max_by(kind, g) = 'ended'
)
SELECT service, subscriber, min(g) AS first_g, min_by(n, g) AS first_n, max(unsummed_g) AS earlier_unsummed_g
FROM reported LEFT ANTI JOIN ended USING (subscriber)
GROUP BY service, subscriber
