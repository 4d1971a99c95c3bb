-- title: Latency in milliseconds
-- proves: Nothing. This report shows latency percentiles from the producer to the stamp and to the application: overall,
--   by subscriber and by topic. A live subscriber gets events before their stamps, so its stamp_to_delivery is negative.
--   to_old_receipt is for rows from releases before 0.7.0, and is only an upper limit of to_delivery.
-- how: See latencies.sql. The times come from the clocks of different machines.
-- judges: never
WITH measured AS (
  SELECT topic, subscriber, array(
    struct('to_stamp' AS name, count(to_stamp) AS deliveries, percentile_approx(to_stamp, array(0.5, 0.95, 0.99)) AS ms),
    struct('stamp_to_delivery' AS name, count(stamp_to_delivery) AS deliveries,
      percentile_approx(stamp_to_delivery, array(0.5, 0.95, 0.99)) AS ms),
    struct('to_delivery' AS name, count(to_delivery) AS deliveries,
      percentile_approx(to_delivery, array(0.5, 0.95, 0.99)) AS ms),
    struct('to_old_receipt' AS name, count(to_old_receipt) AS deliveries,
      percentile_approx(to_old_receipt, array(0.5, 0.95, 0.99)) AS ms)
  ) AS parts
  FROM latencies
  GROUP BY GROUPING SETS ((), (topic), (subscriber))
)
SELECT topic, subscriber, part.deliveries, part.name AS part, part.ms[0] AS p50, part.ms[1] AS p95, part.ms[2] AS p99
FROM (SELECT *, posexplode(parts) AS (place, part) FROM measured) AS exploded
WHERE exploded.part.deliveries > 0
ORDER BY topic NULLS FIRST, subscriber NULLS FIRST, place
