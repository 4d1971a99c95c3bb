-- view: taken
-- title: The offset ranges of each cut, by slice
-- how: There is one row for each range of each valid cut. If several cuts have the same number, the last is valid, and
--   the earlier ones were planned but never ran. Neither did a cut that precedes the valid one of a lower number.
WITH last AS (
  SELECT cut, max(max(cuts_offset)) OVER (ORDER BY cut) AS cuts_offset FROM cuts GROUP BY cut
)
SELECT counting.cut, part.slice, part.kafka_topic, part.topic_id, part.partition, part.begin_offset, part.end_offset
FROM (
  SELECT cuts.cut, explode(taken) AS part
  FROM cuts LEFT SEMI JOIN last ON last.cut = cuts.cut AND last.cuts_offset = cuts.cuts_offset
) AS counting
