-- title: Each subscriber follows the order of the stamps
-- proves: Each subscriber received its events in the order of g, or with min_subscriptions = 2 those of each topic. This
--   finds a live subscriber's mistake even if no other subscriber received the same events, or all made the same one.
-- how: Each first delivery (first-deliveries.sql) is compared with the previous one in the subscriber's own order.
--   published.sql checks that the receipts have the right g.
-- limits: Deliveries that the subscriber announced as out of order are not checked. out-of-order.sql lists them.
-- subject: deliveries
WITH setting AS (
  SELECT max(min_subscriptions) AS shared FROM batches
),
steps AS (
  SELECT subscriber, at, topic, own_g,
    lag(own_g) OVER (PARTITION BY subscriber, CASE WHEN shared = 2 THEN topic END ORDER BY at, own_g) AS previous_g
  FROM first_deliveries CROSS JOIN setting
  WHERE shared = 1 OR (shared = 2 AND topic IS NOT NULL)
)
SELECT subscriber, at.generation, at.delivery_index, topic, own_g AS g, previous_g
FROM steps
WHERE own_g < previous_g
ORDER BY subscriber, generation, delivery_index
