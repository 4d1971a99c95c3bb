-- title: The total order follows the slices of each batch
-- proves: Within a batch, no event of a later slice has a lower g than an event of an earlier slice. A slice holds the
--   records that arrived between two offset samples. An event published after another was acknowledged, by more than a
--   sample's interval and duration, is in a later slice and therefore comes after it.
-- how: Events are joined by offset to the ranges of their batch's cut. Each slice's lowest g must be higher than every
--   g in the batch's earlier slices. batches.sql checks the order between batches.
-- limits: Batches whose cut is not in the tables are not checked.
-- subject: cuts
WITH numbered AS (
  SELECT batch, max(cut) AS cut FROM batches GROUP BY batch
),
spans AS (
  SELECT events.batch, numbered.cut, taken.slice, min(events.g) AS first_g, max(events.g) AS last_g
  FROM events
    JOIN numbered ON numbered.batch = events.batch
    JOIN taken ON taken.cut = numbered.cut AND taken.kafka_topic = events.kafka_topic
      AND taken.topic_id = events.topic_id AND taken.partition = events.partition
      AND events.offset >= taken.begin_offset AND events.offset < taken.end_offset
  GROUP BY events.batch, numbered.cut, taken.slice
),
compared AS (
  SELECT *, max(last_g) OVER (
    PARTITION BY batch ORDER BY slice ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
  ) AS g_before
  FROM spans
)
SELECT batch, cut, slice, first_g, g_before
FROM compared
WHERE first_g < g_before
ORDER BY batch, slice
