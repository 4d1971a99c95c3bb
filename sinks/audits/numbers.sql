-- title: The events of each topic are numbered without a gap
-- proves: Within each topic, n counts 1, 2, 3 … in g order, and no Kafka record is stamped twice.
-- how: Each topic's events are sorted by g and compared with their predecessors. If lineage started after batch 1, a
--   topic's first known number can have any value.
-- subject: events
WITH numbered AS (
  SELECT topic, g, n, batch, kafka_topic, topic_id, partition, offset,
    coalesce(lag(n) OVER (PARTITION BY topic ORDER BY g, n), last_n) AS n_before,
    count(*) OVER (PARTITION BY kafka_topic, topic_id, partition, offset) AS times_stamped
  FROM events LEFT JOIN (SELECT topic, n AS last_n FROM baseline WHERE kind = 'topic') AS earlier USING (topic)
)
SELECT *
FROM numbered
WHERE times_stamped > 1
  OR n <> coalesce(n_before + 1, CASE WHEN (SELECT counts_unknown FROM complete) THEN n ELSE 1 END)
ORDER BY topic, g
