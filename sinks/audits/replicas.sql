-- title: No two replicas of a service differ
-- proves: Two subscribers with the same replica_of had the same outcome, result and changed values for each event through
--   the last one that both reported. Without digests, it proves only that neither parked an event that the other
--   acknowledged.
-- how: Lists the first difference of each pair in replica-pairs.sql. If the running sums show one among events whose
--   receipts are missing, the row has the next event that both reported, and says so.
-- limits: A digest has 32 bits. It does not show a change that was made outside the service. Receipts that are missing
--   next to events without digests can hide a difference. replicas-compared.sql shows how much was compared.
-- subject: replica_pairs
WITH differences AS (
  SELECT *, row_number() OVER (PARTITION BY service, subscriber, other ORDER BY g) AS place
  FROM replica_pairs
  WHERE differs_here OR differs_before
)
SELECT service, g, kafka_topic, partition, offset,
  CASE WHEN differs_before THEN concat('before this event and after g ', previous_g, ', where receipts are missing')
    ELSE 'at this event' END AS first_difference,
  subscriber, outcome, code_version, other, other_outcome, other_code_version
FROM differences
WHERE place = 1
ORDER BY service, g, subscriber, other
