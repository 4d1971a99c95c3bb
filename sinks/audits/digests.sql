-- title: The digests form one chain in each stamps partition
-- proves: Each batch was built on the previous batch in the table. No batch was replaced later, and no two sequencers
--   wrote alternately.
-- how: previous_digest is compared with the digest of the previous batch.
-- limits: Only the chain is checked, because SQL lacks the hash function that covers a batch's content. The lineage job
--   recomputes the digest of every batch that it reads. The newest batch has no successor to confirm its digest yet.
WITH chained AS (
  SELECT stamps_partition, batch, previous_digest, digest,
    lag(batch) OVER chain AS batch_before,
    lag(digest) OVER chain AS digest_before
  FROM batches
  WINDOW chain AS (PARTITION BY stamps_partition ORDER BY batch)
)
SELECT stamps_partition, batch, batch_before, previous_digest, digest_before
FROM chained
WHERE previous_digest <> digest_before
ORDER BY stamps_partition, batch
