-- title: Batches are complete and consecutive
-- proves: Batch numbers increase by one in every stamps partition, and all partitions agree about each batch. All of a
--   batch's events are present. Offsets only advance and g never decreases (a batch whose events name no topic uses no
--   position). A replaced sequencer writes nothing after its successor.
-- how: Each batch is compared with the previous one in its partition, with its copies in other partitions, and with its
--   events. Its end offset in each event partition is compared with the last earlier batch that advanced that
--   partition. Data shared by all stamps partitions is checked once, so the work grows with the number of partitions
--   that advance.
-- limits: If lineage started late, the first known end offset of an event partition has nothing to be compared with.
-- subject: batches
WITH counted AS (
  SELECT stamps_partition, batch, incarnation, count(*) AS events, min(g) AS first_g, max(g) AS last_g
  FROM events GROUP BY stamps_partition, batch, incarnation
),
said AS (
  SELECT *,
    to_json(struct(partitions, incarnation, batch_time, cut, min_subscriptions, g, control_g,
      sort_array(next_offsets))) AS saying
  FROM batches
),
told AS (
  SELECT batch, next_offsets, ends.kafka_topic, ends.topic_id, ends.partition, ends.next_offset
  FROM (
    SELECT batch, next_offsets, explode(next_offsets) AS ends FROM (SELECT DISTINCT batch, next_offsets FROM batches)
  )
  UNION ALL
  SELECT 0, NULL, kafka_topic, topic_id, partition, offset FROM baseline WHERE kind = 'batch end'
),
moved AS (
  SELECT batch, next_offsets, next_offset, max(next_offset) OVER (
    PARTITION BY kafka_topic, topic_id, partition
    ORDER BY batch RANGE BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
  ) AS offset_before
  FROM told
),
stuck AS (
  SELECT DISTINCT batch, next_offsets FROM moved WHERE next_offset <= offset_before
),
compared AS (
  SELECT said.stamps_partition, said.batch, said.incarnation, said.g, said.control_g, said.partitions, said.events,
    lag(said.batch) OVER chain AS batch_before,
    lag(said.incarnation) OVER chain AS incarnation_before,
    lag(said.g) OVER chain AS g_before,
    stuck.batch IS NOT NULL AS is_stuck,
    min(saying) OVER (PARTITION BY said.batch) <> max(saying) OVER (PARTITION BY said.batch) AS disagrees,
    count(*) OVER (PARTITION BY said.batch) AS told_by,
    through_g
  FROM said CROSS JOIN complete
    LEFT JOIN stuck ON stuck.batch = said.batch AND stuck.next_offsets = said.next_offsets
  WINDOW chain AS (PARTITION BY said.stamps_partition ORDER BY said.batch)
),
faults AS (
  SELECT compared.stamps_partition, compared.batch, compared.incarnation, filter(array(
    CASE WHEN compared.batch <> batch_before + 1 THEN concat('follows batch ', batch_before) END,
    CASE WHEN compared.incarnation < incarnation_before THEN concat('follows incarnation ', incarnation_before) END,
    CASE WHEN compared.g < g_before THEN concat('ends at g ', compared.g, ', the batch before at ', g_before) END,
    CASE WHEN is_stuck THEN 'does not advance in the log' END,
    CASE WHEN disagrees THEN 'stamps partitions disagree on it' END,
    CASE WHEN compared.control_g > compared.g THEN 'ends before its last response' END,
    CASE WHEN told_by <> partitions AND compared.g <= through_g
      THEN concat('in ', told_by, ' of ', partitions, ' stamps partitions') END,
    CASE WHEN compared.events <> coalesce(counted.events, 0)
      THEN concat(coalesce(counted.events, 0), ' of ', compared.events, ' events') END,
    CASE WHEN counted.first_g <= g_before OR counted.last_g > compared.g THEN 'holds events of other batches' END
  ), fault -> fault IS NOT NULL) AS found
  FROM compared LEFT JOIN counted ON counted.stamps_partition = compared.stamps_partition
    AND counted.batch = compared.batch AND counted.incarnation = compared.incarnation
)
SELECT stamps_partition, batch, incarnation, array_join(found, '; ') AS fault
FROM faults
WHERE size(found) > 0 AND batch NOT IN (SELECT after_batch FROM complete WHERE after_batch > 0)
UNION ALL
SELECT counted.stamps_partition, counted.batch, counted.incarnation, 'events of a batch that is not there'
FROM counted LEFT ANTI JOIN batches ON batches.stamps_partition = counted.stamps_partition
  AND batches.batch = counted.batch AND batches.incarnation = counted.incarnation
WHERE counted.batch <= (SELECT max(batch) FROM batches)
ORDER BY batch, stamps_partition
