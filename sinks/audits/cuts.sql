-- title: Cuts are consecutive and have no gaps
-- proves: Cut numbers increase by one. In each partition, every cut and slice starts where the previous one ended. A
--   replaced sequencer writes no cut after its successor, and batches follow the order of their cuts.
-- how: Each offset range is compared with the previous one in its partition, and each cut and batch with its
--   predecessor.
-- limits: A partition's first range has no predecessor, so its start offset is not checked.
-- subject: cuts
WITH parts AS (
  SELECT *, lag(end_offset) OVER (
    PARTITION BY kafka_topic, topic_id, partition ORDER BY cut, slice, begin_offset
  ) AS end_before
  FROM (
    SELECT cut, slice, kafka_topic, topic_id, partition, begin_offset, end_offset FROM taken
    UNION ALL
    SELECT 0, 0, kafka_topic, topic_id, partition, NULL, offset FROM baseline WHERE kind = 'cut end'
  )
),
numbers AS (
  SELECT cut, incarnation FROM (
    SELECT cut, max_by(incarnation, cuts_offset) AS incarnation,
      max(cuts_offset) < max(max(cuts_offset)) OVER (ORDER BY cut) AS is_revoked
    FROM cuts GROUP BY cut
  ) WHERE NOT is_revoked
  UNION ALL
  SELECT cut, incarnation FROM baseline WHERE kind = 'cut'
),
chain AS (
  SELECT here.cut, here.incarnation, before.cut AS cut_before, before.incarnation AS incarnation_before
  FROM numbers AS here LEFT JOIN numbers AS before ON before.cut = here.cut - 1
),
batch_chain AS (
  SELECT batch, cut, lag(batch) OVER chained AS batch_before, lag(cut) OVER chained AS cut_before
  FROM batches
  WINDOW chained AS (PARTITION BY stamps_partition ORDER BY batch)
)
SELECT cut, concat(kafka_topic, '[', partition, '] begins at ', begin_offset, ', and ended at ', end_before) AS fault
FROM parts WHERE begin_offset <> end_before OR end_offset <= begin_offset
UNION ALL
SELECT cut, 'the cut before is missing' FROM chain
WHERE cut_before IS NULL AND cut > (SELECT min(cut) FROM numbers)
UNION ALL
SELECT cut, concat('follows incarnation ', incarnation_before) FROM chain WHERE incarnation < incarnation_before
UNION ALL
SELECT DISTINCT cut, concat('batch ', batch, ' comes from it, and batch ', batch_before, ' from cut ', cut_before)
FROM batch_chain WHERE cut <= cut_before AND cut IN (SELECT cut FROM cuts)
ORDER BY cut, fault
