-- view: complete
-- title: The position up to which the tables are complete
-- how: The lineage job reads stamps, grants and receipts independently, so one may be ahead of another. Up to
--   through_g, the tables have the batches of every stamps partition and every response, since each batch records the
--   position of the last response. Everything stamped before known_time is present, and known_time is null if that is
--   unknown. began_late means that the tables lack the domain's first batch.
WITH known AS (
  SELECT max(g) AS g, max(control_g) AS control_g, max(partitions) AS partitions, min(batch) AS first_batch,
    max(stamped_time) AS stamped_time
  FROM batches
  GROUP BY stamps_partition
),
answers AS (
  SELECT coalesce(max(g), 0) AS g FROM subscriptions
)
SELECT
  CASE WHEN count(*) < coalesce(max(partitions), 1) THEN 0
    WHEN max(known.control_g) <= max(answers.g) THEN min(known.g)
    ELSE least(min(known.g), max(answers.g)) END AS through_g,
  coalesce(max(known.g), 0) AS newest_g,
  coalesce(min(known.first_batch), 1) > 1 AS began_late,
  CASE WHEN count(*) = max(known.partitions) THEN min(known.stamped_time) END AS known_time
FROM known CROSS JOIN answers
