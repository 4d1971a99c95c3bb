-- view: owed
-- title: The events that each subscriber should have received
-- how: Events are joined to the grants that cover them, from after the grant's position up to and including that of the
--   subscriber's next change, and then to the deliveries. Losses before stamping are included with n = 0, for
--   subscribers to a topic with the Kafka topic's name. A stretch is a period that ends where pending events may be
--   discarded: at a takeover by a new process or an unsubscribe. last_received_g is the last position received in the
--   stretch. With min_subscriptions = 2 it is per topic, because only the order within a topic is then common to all.
--   was_passed_over means that the subscriber's next delivery after the event is a notice of expired stamps,
--   whose position is notice_g. is_discarded means that the event comes after the last one received in its stretch, and
--   that the subscriber has since unsubscribed or received an event of a later stretch. Until then it is_pending, because
--   a new process normally resumes where the previous one stopped. was_reset means that `subscriptions reset` skipped the
--   event, and that no process has reported it. Such an event is discarded too. is_outcome_unknown means that the
--   subscriber has passed the event, but its receipt was lost. It counts as received, although it may have been parked or
--   filtered out.
WITH changes AS (
  SELECT *,
    lead(g, 1, 9223372036854775807) OVER changed AS until_g,
    coalesce(reason = 'unsubscribed' OR nonce <> lag(nonce) OVER changed, false) AS begins_anew
  FROM subscriptions
  WHERE kind IN ('granted', 'ended')
  WINDOW changed AS (PARTITION BY subscriber ORDER BY g)
),
stretches AS (
  SELECT *, sum(int(begins_anew)) OVER (PARTITION BY subscriber ORDER BY g) AS stretch FROM changes
),
held AS (
  SELECT subscriber, explode(topics) AS topic, g AS granted_g, until_g, stretch, last_stretch, min_subscriptions,
    coalesce(g < unsubscribed_g, false) AS has_unsubscribed
  FROM (
    SELECT *, max(stretch) OVER (PARTITION BY subscriber) AS last_stretch,
      max(CASE WHEN reason = 'unsubscribed' THEN g END) OVER (PARTITION BY subscriber) AS unsubscribed_g
    FROM stretches
  )
  WHERE kind = 'granted'
),
owing AS (
  SELECT topic, n, g, kafka_topic, topic_id, partition, offset FROM events
  UNION ALL
  SELECT kafka_topic, CAST(0 AS BIGINT), g, kafka_topic, topic_id, part.partition, part.begin_offset
  FROM (SELECT kafka_topic, topic_id, g, explode(lost) AS part FROM subscriptions WHERE kind = 'skipped')
  WHERE g > (SELECT after_g FROM complete)
),
received AS (
  SELECT subscriber, kafka_topic, topic_id, partition, offset,
    bool_or(coalesce(outcome, '') <> 'skipped' OR coalesce(tag, '') = 'compacted') AS by_process,
    bool_or(coalesce(inferred, false)) AND NOT bool_or(coalesce(outcome IN ('acknowledged', 'parked', 'filtered', 'skipped'), false))
      AS is_outcome_unknown
  FROM deliveries
  GROUP BY subscriber, kafka_topic, topic_id, partition, offset
),
with_leaps AS (
  SELECT subscriber, g, kafka_topic = concat(domain, '.stamps') AS is_leap, g div block_size AS block
  FROM deliveries CROSS JOIN complete
  WHERE subscriber IN (SELECT subscriber FROM deliveries WHERE kafka_topic = concat(domain, '.stamps'))
),
blocks AS (
  SELECT subscriber, block, lag(last_g, 1, 0) OVER (PARTITION BY subscriber ORDER BY block) AS g_before_block
  FROM (SELECT subscriber, block, max(g) AS last_g FROM with_leaps GROUP BY subscriber, block)
),
leaps AS (
  SELECT subscriber, after_g, g
  FROM (
    SELECT subscriber, g, is_leap, coalesce(lag(g) OVER (PARTITION BY subscriber, block ORDER BY g), g_before_block) AS after_g
    FROM with_leaps JOIN blocks USING (subscriber, block)
  )
  WHERE is_leap
),
joined AS (
  SELECT held.*, owing.n, owing.g, owing.kafka_topic, owing.topic_id, owing.partition, owing.offset,
    coalesce(by_process, false) AS was_received, coalesce(NOT by_process, false) AS was_reset,
    coalesce(received.is_outcome_unknown, false) AS is_outcome_unknown,
    received.subscriber IS NULL AND leaps.g IS NOT NULL AS was_passed_over, leaps.g AS notice_g
  FROM held
  JOIN owing ON owing.topic = held.topic AND owing.g > held.granted_g AND owing.g <= held.until_g
    AND owing.g <= (SELECT through_g FROM complete)
  LEFT JOIN received ON received.subscriber = held.subscriber AND received.kafka_topic = owing.kafka_topic
    AND received.topic_id = owing.topic_id AND received.partition = owing.partition AND received.offset = owing.offset
  LEFT JOIN leaps ON leaps.subscriber = held.subscriber AND owing.g > leaps.after_g AND owing.g <= leaps.g
),
reached AS (
  SELECT subscriber, stretch, line, last_g, max(CASE WHEN last_g IS NOT NULL THEN stretch END) OVER (PARTITION BY subscriber)
    AS last_received_stretch
  FROM (
    SELECT subscriber, stretch, CASE WHEN min_subscriptions = 1 THEN '' ELSE topic END AS line,
      max(CASE WHEN was_received THEN g END) AS last_g
    FROM joined
    GROUP BY 1, 2, 3
  )
),
placed AS (
  SELECT /*+ BROADCAST(reached) */ joined.*, coalesce(last_g, 0) AS last_received_g,
    has_unsubscribed OR joined.stretch < coalesce(last_received_stretch, 0) AS has_moved_on
  FROM joined
  JOIN reached ON reached.subscriber = joined.subscriber AND reached.stretch = joined.stretch
    AND reached.line = CASE WHEN min_subscriptions = 1 THEN '' ELSE topic END
)
SELECT *,
  was_reset OR (NOT was_received AND NOT was_passed_over AND g > last_received_g AND has_moved_on) AS is_discarded,
  NOT was_received AND NOT was_passed_over AND NOT was_reset AND g > last_received_g AND NOT has_moved_on AS is_pending
FROM placed
