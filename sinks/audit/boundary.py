"""The queries about a window's boundaries: what to carry across one, and whether anything else crosses it.

The audits of a window find everything that a full audit finds, provided that all audits had passed up to its start, no
row before the start has changed since, and `crossings` is empty. `summary` computes the baseline of a later boundary
from a window and its baseline, so no query reads the earlier history.
"""

from dataclasses import dataclass

import pyarrow as pa

from totalorder.sinks.audit.verdicts import AuditRunner
from totalorder.sinks.audit.window import Boundary, baseline_of

_SOURCE = "kafka_topic, topic_id, partition"
_TURNS = """
SELECT count(*) AS n
FROM (SELECT valid_from_g AS g FROM sequencing_groups UNION ALL SELECT valid_to_g FROM sequencing_groups)
WHERE g <= (SELECT g FROM edge)"""


def _highest(kind: str, rows: str) -> str:
    """Returns the query for the highest offset of each event partition, among `rows` and the baseline."""
    return f"""
SELECT {_SOURCE}, max(offset) AS offset
FROM (SELECT {_SOURCE}, offset FROM baseline WHERE kind = '{kind}' UNION ALL {rows})
GROUP BY {_SOURCE}"""


def _reached(condition: str) -> str:
    """Returns the query for the last stretch in which each subscriber received an event, up to an SQL condition."""
    return f"""
SELECT subscriber, max(stretch) AS stretch
FROM (
  SELECT subscriber, stretch FROM baseline WHERE kind = 'stretch'
  UNION ALL
  SELECT subscriber, CAST(stretch AS BIGINT) FROM owed WHERE was_received AND {condition}
)
GROUP BY subscriber"""


SUMMARIES = {
    "start": "SELECT edge.batch, edge.g, began_late FROM edge CROSS JOIN complete",
    # The last event of each topic.
    "topic": """
SELECT topic, max(n) AS n, max(g) AS g
FROM (SELECT topic, n, g FROM baseline WHERE kind = 'topic' UNION ALL SELECT topic, n, g FROM events)
WHERE g <= (SELECT g FROM edge)
GROUP BY topic""",
    # Entries that cannot be checked until their topic has a known event.
    "entry": """
SELECT DISTINCT topic, n
FROM (
  SELECT topic, n FROM baseline WHERE kind = 'entry'
  UNION ALL
  SELECT counted, entry
  FROM (SELECT entries FROM events WHERE g <= (SELECT g FROM edge) AND (SELECT began_late FROM complete))
    LATERAL VIEW explode(entries) AS counted, entry
)
WHERE topic NOT IN (
  SELECT topic FROM baseline WHERE kind = 'topic' UNION SELECT topic FROM events WHERE g <= (SELECT g FROM edge)
)""",
    "record": _highest(
        "record",
        f"""SELECT {_SOURCE}, offset FROM events WHERE g <= (SELECT g FROM edge)
  UNION ALL SELECT {_SOURCE}, offset FROM deliveries WHERE g <= (SELECT g FROM edge)""",
    ),
    "batch end": _highest(
        "batch end",
        """SELECT part.kafka_topic, part.topic_id, part.partition, part.next_offset
  FROM (SELECT explode(next_offsets) AS part FROM batches WHERE batch <= (SELECT batch FROM edge))""",
    ),
    "cut end": _highest("cut end", f"SELECT {_SOURCE}, end_offset FROM taken WHERE cut <= (SELECT cut FROM edge)"),
    # The last cut.
    "cut": """
SELECT cut, incarnation
FROM (
  SELECT cut, incarnation FROM baseline WHERE kind = 'cut'
  UNION ALL
  SELECT cut, max_by(incarnation, cuts_offset) FROM cuts WHERE cut <= (SELECT cut FROM edge) GROUP BY cut
)
ORDER BY cut DESC LIMIT 1""",
    # The last response.
    "response": """
SELECT max(g) AS g
FROM (SELECT g FROM baseline WHERE kind = 'response' UNION ALL SELECT g FROM subscriptions)
WHERE g <= (SELECT g FROM edge)""",
    # The number of times that a topic has joined or left a sequencing group.
    "groups": _TURNS,
    # The processes that have sent receipts.
    "process": """
SELECT subscriber, nonce FROM baseline WHERE kind = 'process'
UNION
SELECT subscriber, nonce FROM deliveries WHERE g <= (SELECT g FROM edge)""",
    # The last first delivery of each subscriber, in its own order.
    "order": """
SELECT subscriber, last.generation, last.delivery_index
FROM (
  SELECT subscriber, max(at) AS last
  FROM (
    SELECT subscriber, at FROM first_deliveries WHERE event.g <= (SELECT g FROM edge)
    UNION ALL
    SELECT subscriber, struct(generation, delivery_index) FROM baseline WHERE kind = 'order'
  )
  GROUP BY subscriber
)""",
    # The first event of each grant that a later delivery could turn into a gap.
    "pending": """
SELECT subscriber, stretch, granted_g, min(g) AS g
FROM (
  SELECT subscriber, stretch, granted_g, g FROM baseline WHERE kind = 'pending'
  UNION ALL
  SELECT subscriber, CAST(stretch AS BIGINT), granted_g, owed.g
  FROM owed CROSS JOIN edge
  WHERE owed.g <= edge.g AND NOT was_received AND NOT was_reset
    AND CASE WHEN was_passed_over THEN notice_g > edge.g ELSE owed.g > last_received_g END
)
GROUP BY subscriber, stretch, granted_g""",
    "stretch": _reached("g <= (SELECT g FROM edge)"),
    # The last receipt in each partition of the receipts topic.
    "receipts": """
SELECT partition, max(offset) AS offset
FROM (
  SELECT partition, offset FROM baseline WHERE kind = 'receipts'
  UNION ALL
  SELECT receipts_partition, receipts_offset FROM deliveries WHERE g <= (SELECT g FROM edge)
)
GROUP BY partition""",
    # The first event of each replica, and the last one that it finished without a digest.
    "replica": """
SELECT service, subscriber, first_g AS g, first_n AS n, greatest(earlier_unsummed_g, last_g) AS unsummed_g
FROM replica_ids LEFT JOIN (
  SELECT subscriber, max(g) AS last_g FROM deliveries
  WHERE outcome IN ('acknowledged', 'parked') AND digest IS NULL AND g <= (SELECT g FROM edge)
  GROUP BY subscriber
) AS unsummed USING (subscriber)
WHERE first_g <= (SELECT g FROM edge)""",
    # The last event that each pair of replicas has in common.
    "pair": """
SELECT service, subscriber, other, max(g) AS g, max_by(drift, g) AS drift
FROM (
  SELECT service, subscriber, other, g, drift FROM baseline WHERE kind = 'pair'
  UNION ALL
  SELECT service, subscriber, other, g, drift FROM replica_pairs WHERE g <= (SELECT g FROM edge)
)
WHERE drift IS NOT NULL
GROUP BY service, subscriber, other""",
}
"""The query for each kind of baseline row. The view `edge` has the new boundary."""

_CROSSINGS = f"""
WITH edge AS (SELECT after_g AS g FROM complete),
records AS (SELECT {_SOURCE}, offset FROM baseline WHERE kind = 'record'),
named AS (
  SELECT {_SOURCE}, offset FROM events
  UNION ALL
  SELECT {_SOURCE}, offset FROM deliveries
  UNION ALL
  SELECT kafka_topic, topic_id, part.partition, part.begin_offset
  FROM (SELECT kafka_topic, topic_id, explode(lost) AS part FROM subscriptions WHERE g > (SELECT g FROM edge))
),
-- With min_subscriptions = 2, orders cross most boundaries. Only pairs count then, and old pairs are proven.
opening AS (
  SELECT subscriber, min(at) AS first
  FROM first_deliveries
  WHERE event.g >= {{fresh_g}} OR (SELECT max(min_subscriptions) FROM batches) = 1
  GROUP BY subscriber
)
SELECT concat('the order of subscriber ', subscriber) AS what, (SELECT g FROM edge) AS g
FROM opening JOIN baseline USING (subscriber)
WHERE kind = 'order' AND first <= struct(generation, delivery_index)
UNION ALL
SELECT concat('pending events of subscriber ', subscriber), min(g)
FROM baseline LEFT SEMI JOIN (SELECT subscriber, stretch FROM owed WHERE was_received) AS going_on
  USING (subscriber, stretch)
WHERE kind = 'pending'
GROUP BY subscriber
UNION ALL
SELECT DISTINCT concat('earlier records of ', kafka_topic, '[', partition, ']'), 0
FROM named JOIN records USING ({_SOURCE})
WHERE named.offset <= records.offset
UNION ALL
SELECT DISTINCT concat('the earlier cut ', batches.cut), 0
FROM batches JOIN baseline ON baseline.kind = 'cut' AND batches.cut BETWEEN 1 AND baseline.cut
WHERE batches.batch > (SELECT after_batch FROM complete)
UNION ALL
SELECT DISTINCT concat('earlier entries for topic ', topic), 0
FROM baseline JOIN (SELECT topic, min(n) AS first_n FROM events GROUP BY topic) AS firsts USING (topic)
WHERE kind = 'entry' AND n <> first_n - 1
UNION ALL
SELECT concat('deliveries of subscriber ', subscriber, ' before its first grant'), 0
FROM (
  SELECT subscriber, min(g) AS first_g, min_by(generation, g) AS first_generation
  FROM subscriptions WHERE kind IN ('granted', 'ended') GROUP BY subscriber
) AS known
WHERE first_g > (SELECT g FROM edge) AND first_generation = 1
  AND subscriber IN (SELECT subscriber FROM baseline WHERE kind = 'process')
UNION ALL
SELECT 'earlier sequencing groups', (SELECT g FROM edge)
FROM baseline
WHERE kind = 'groups' AND n <> ({_TURNS})
"""

# A subscriber that is delivering will soon report its pending events, so the next window should start before them.
_SETTLED = """
WITH heard AS (SELECT subscriber, max(receipt_time) AS time FROM deliveries GROUP BY subscriber),
newest AS (SELECT greatest((SELECT max(time) FROM heard), (SELECT max(stamped_time) FROM batches)) AS time)
SELECT min(g) - 1 FROM owed WHERE is_pending
  AND subscriber IN (SELECT subscriber FROM heard WHERE time > (SELECT time FROM newest) - INTERVAL 1 MINUTE)"""
_AWAITED = f"""
WITH pending AS (
  SELECT subscriber, stretch, g FROM owed WHERE is_pending
  UNION ALL
  SELECT subscriber, stretch, g FROM baseline WHERE kind = 'pending'
),
reached AS ({_reached("true")}),
unsubscribed AS (SELECT subscriber, max(g) AS g FROM subscriptions WHERE reason = 'unsubscribed' GROUP BY subscriber)
SELECT pending.subscriber, pending.g
FROM pending LEFT JOIN reached ON reached.subscriber = pending.subscriber
  LEFT JOIN unsubscribed ON unsubscribed.subscriber = pending.subscriber
WHERE pending.stretch >= coalesce(reached.stretch, 0) AND pending.g > coalesce(unsubscribed.g, 0)
  AND pending.subscriber IN (
    SELECT subscriber FROM deliveries UNION SELECT subscriber FROM baseline WHERE kind = 'process'
  )
ORDER BY g, subscriber LIMIT 1"""
QUERIES = (*SUMMARIES.values(), _CROSSINGS, _SETTLED, _AWAITED)
"""The queries of this module, so that an auditor can be opened for them."""


@dataclass(frozen=True, kw_only=True)
class Crossing:
    """Something in a window that must be compared with rows before it, at position `g` or earlier."""

    what: str
    g: int


def crossings(auditor: AuditRunner, fresh_g: int) -> list[Crossing]:
    """Returns what the baseline cannot vouch for. Deliveries before `fresh_g` have passed the audits together."""
    if not auditor.window.after.batch:
        return []
    _, rows = auditor.query(_CROSSINGS.format(fresh_g=fresh_g), where="the check of the window's start")
    return [Crossing(what=what, g=g) for what, g in sorted(rows)]


def summary(auditor: AuditRunner, at: Boundary) -> pa.Table:
    """Returns the baseline of a boundary in the auditor's window."""
    edge = f"WITH edge AS (SELECT {at.batch} AS batch, {at.g} AS g, {at.cut} AS cut) "
    rows = []
    for kind, sql in SUMMARIES.items():
        columns, found = auditor.query(edge + sql, where="the summary of the window")
        rows += [dict(zip(columns, row, strict=True), kind=kind) for row in found]
    return baseline_of(rows)


def last_boundary(auditor: AuditRunner, condition: str) -> Boundary | None:
    """Returns the end of the last batch that satisfies an SQL condition and is in all stamps partitions."""
    _, rows = auditor.query(
        f"SELECT batch, max(g), max(cut) FROM batches WHERE {condition} GROUP BY batch "
        "HAVING count(*) = max(partitions) ORDER BY batch DESC LIMIT 1"
    )
    return next((Boundary(batch=batch, g=g, cut=cut) for batch, g, cut in rows), None)


def settled(auditor: AuditRunner) -> Boundary | None:
    """Returns the last boundary before which no more rows are expected soon. The choice affects only the cost."""
    through_g, _ = auditor.known()
    ((before_pending,),) = auditor.query(_SETTLED)[1]
    return last_boundary(auditor, f"g <= {through_g if before_pending is None else before_pending}")


def awaited(auditor: AuditRunner) -> tuple[str, int] | None:
    """Returns the subscriber and position of the first event for which a receipt may still come."""
    return next(((subscriber, g) for subscriber, g in auditor.query(_AWAITED)[1]), None)
