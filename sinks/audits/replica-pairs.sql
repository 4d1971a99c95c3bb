-- view: replica_pairs
-- title: Each event that two replicas of a service have both finished, and whether they differ there
-- how: differs_here means that their digests of the event differ, or that only one has parked it. drift is the
--   difference of their running sums of digests, modulo 2^32. It stays the same while they agree, wherever each sum
--   started. So if it has changed between the previous common event, at previous_g, and the start of this one, they
--   differ at an event in between, and differs_before is set. That is unknown if one of them has finished an event without
--   a digest since then, and with min_subscriptions = 2, where they may not follow g. Two replicas that start at the same
--   event, which is the first of its topic, have the drift 0 before it. Of repeated receipts, one with a digest counts
--   before others, then an acknowledged one, and then the latest. Both sequences are checked in blocks (complete.sql).
WITH placed AS (
  SELECT service, ids.subscriber, replica_of, g, kafka_topic, partition, offset, tag, outcome, error, code_version, digest,
    digest_sum, generation, delivery_index, earlier_unsummed_g, CASE WHEN first_n = 1 THEN first_g END AS origin_g,
    CASE WHEN digest IS NULL THEN g ELSE 0 END AS bare_g, g div block_size AS block
  FROM deliveries JOIN replica_ids AS ids ON ids.subscriber = deliveries.subscriber CROSS JOIN complete
  WHERE outcome IN ('acknowledged', 'parked')
),
blocks AS (
  SELECT service, subscriber, block, max(bare_g) OVER (
    PARTITION BY service, subscriber ORDER BY block ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
  ) AS bare_g_before_block
  FROM (SELECT service, subscriber, block, max(bare_g) AS bare_g FROM placed GROUP BY service, subscriber, block)
),
reported AS (
  SELECT *, greatest(earlier_unsummed_g, bare_g_before_block, max(bare_g) OVER through_here) AS unsummed_g,
    row_number() OVER repeats AS choice
  FROM placed JOIN blocks USING (service, subscriber, block)
  WINDOW through_here AS (PARTITION BY service, subscriber, block ORDER BY g),
    repeats AS (
      PARTITION BY service, subscriber, block, g
      ORDER BY digest IS NULL, replica_of IS NULL, outcome, generation DESC, delivery_index DESC
    )
),
finished AS (
  SELECT *, CASE WHEN error LIKE 'rejected:%' THEN concat('rejected (', substr(error, 10), ')') ELSE outcome END AS shown
  FROM reported
  WHERE choice = 1 AND replica_of = service AND coalesce(tag, '') NOT IN ('lost', 'lost again')
),
common AS (
  SELECT mine.service, mine.subscriber, theirs.subscriber AS other, mine.block, mine.g, mine.kafka_topic, mine.partition,
    mine.offset, mine.shown AS outcome, theirs.shown AS other_outcome, mine.code_version,
    theirs.code_version AS other_code_version,
    coalesce(mine.digest <> theirs.digest, mine.outcome <> theirs.outcome) AS differs_here,
    (mine.digest_sum - theirs.digest_sum + 4294967296) % 4294967296 AS drift,
    (mine.digest_sum - mine.digest - theirs.digest_sum + theirs.digest + 8589934592) % 4294967296 AS drift_before,
    greatest(mine.unsummed_g, theirs.unsummed_g) AS unsummed_g,
    CASE WHEN mine.origin_g = theirs.origin_g AND NOT counts_unknown THEN mine.origin_g - 1 END AS start_g
  FROM finished AS mine
  JOIN finished AS theirs ON theirs.service = mine.service AND theirs.g = mine.g AND theirs.subscriber > mine.subscriber
  CROSS JOIN complete
),
pair_blocks AS (
  SELECT service, subscriber, other, block,
    lag(ending) OVER (PARTITION BY service, subscriber, other ORDER BY block) AS before_block
  FROM (
    SELECT service, subscriber, other, block, max(struct(g, drift)) AS ending
    FROM common
    GROUP BY service, subscriber, other, block
  )
),
chained AS (
  SELECT *,
    coalesce(lag(struct(g, drift)) OVER (PARTITION BY service, subscriber, other, block ORDER BY g), before_block) AS previous
  FROM common JOIN pair_blocks USING (service, subscriber, other, block)
),
linked AS (
  SELECT chained.*, coalesce(previous.g, earlier.g, start_g) AS previous_g,
    CASE WHEN previous.g IS NULL THEN coalesce(earlier.drift, 0) ELSE previous.drift END AS previous_drift
  FROM chained
  LEFT JOIN (SELECT * FROM baseline WHERE kind = 'pair') AS earlier
    ON earlier.service = chained.service AND earlier.subscriber = chained.subscriber AND earlier.other = chained.other
)
SELECT service, subscriber, other, g, kafka_topic, partition, offset, outcome, other_outcome, code_version,
  other_code_version, drift, previous_g, differs_here,
  coalesce(
    drift_before <> previous_drift AND unsummed_g <= previous_g AND (SELECT max(min_subscriptions) FROM batches) = 1, false
  ) AS differs_before
FROM linked
