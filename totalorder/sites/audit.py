"""Audits across sites: SQL over the lineage tables of all sites, which proves one order among all their subscribers.

Each site's own audits cover its stamps and its receipts. These add what no single site can see. `coverage` decides
what they could not check.
"""

import time
from collections.abc import Collection, Mapping
from contextlib import closing
from functools import reduce

from pyspark.sql import DataFrame, SparkSession

from totalorder.errors import BrokerUnavailable, SettingsError
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sinks.audit.auditor import Audit, Auditor, Result, parse_audit
from totalorder.sinks.audit.query.engine import Row
from totalorder.sites.core.membership import Membership, RanksDiffer
from totalorder.sites.core.saved import KEY_PREFIX, decode_saved
from totalorder.sites.coverage import (
    COMMON_ORDER,
    GAPS,
    MERGED_ORDER,
    SLICE_TIMES,
    KafkaFacts,
    Missing,
    TableFacts,
    TablesEnd,
    unchecked,
    verdict_of,
)
from totalorder.sites.federation import Federation
from totalorder.sites.session.client import KafkaSiteClient
from totalorder.sites.status import name_in

TABLES = ("deliveries", "batches", "events", "cuts")
"""The tables that are read at each site, in the order that misses nothing while the lineage job writes."""

_VIEWS = {
    # The slice time of each event, and its time in the federation's order.
    "site_times": """
WITH valid AS (
  SELECT *, row_number() OVER (PARTITION BY site, cut ORDER BY cuts_offset DESC) AS age FROM site_cuts
),
parts AS (
  SELECT site, cut, part.*, get(slice_times, part.slice) AS slice_ms
  FROM (SELECT site, cut, slice_times, explode(`taken`) AS part FROM valid WHERE age = 1)
),
numbered AS (
  SELECT site, batch, max(cut) AS cut FROM site_batches GROUP BY site, batch
)
SELECT e.site, e.site_rank, e.g, e.topic, e.kafka_topic, e.topic_id, e.partition, e.offset, parts.slice_ms,
  coalesce(a.rejoined_ms, parts.slice_ms) AS time_ms, e.read_crc32 IS NOT NULL AS was_readable
FROM site_events AS e
JOIN numbered ON numbered.site = e.site AND numbered.batch = e.batch
JOIN parts ON parts.site = e.site AND parts.cut = numbered.cut AND parts.topic_id = e.topic_id
  AND parts.kafka_topic = e.kafka_topic AND parts.partition = e.partition
  AND e.offset >= parts.begin_offset AND e.offset < parts.end_offset
LEFT JOIN site_absences AS a ON a.site = e.site AND parts.slice_ms > a.sealed_ms AND parts.slice_ms < a.rejoined_ms
WHERE parts.slice_ms > 0
""",
    # The first delivery of each event to each subscriber, unless it was tagged out_of_order or replaced by a notice.
    "site_firsts": """
WITH named AS (
  SELECT *, nonce LIKE 'sites:%' OR nonce LIKE 'sites-late:%' AS is_federated FROM site_deliveries WHERE n > 0
),
firsts AS (
  SELECT CASE WHEN is_federated THEN subscriber ELSE concat(site, '/', subscriber) END AS subscriber, is_federated,
    site, site_rank, kafka_topic, topic_id, partition, offset, min(g) AS g,
    min(struct(generation, delivery_index, nonce)) AS at
  FROM named
  GROUP BY ALL
)
SELECT f.subscriber, f.is_federated, f.at, t.slice_ms, t.time_ms, f.site_rank, coalesce(t.g, f.g) AS g,
  concat(f.site, '/', f.kafka_topic, '[', f.partition, ']@', f.offset, ' (', f.topic_id, ')') AS event
FROM firsts AS f LEFT JOIN site_times AS t USING (site, kafka_topic, topic_id, partition, offset)
WHERE f.at.nonce NOT LIKE 'sites-late:%'
""",
    # The receipts of the federation's subscribers. `holes` counts the process's earlier indexes that have no receipt.
    "site_reported": """
SELECT *,
  delivery_index - dense_rank() OVER (PARTITION BY subscriber, generation, process ORDER BY delivery_index) AS holes
FROM (
  SELECT subscriber, generation, regexp_replace(nonce, '^[^:]*:', '') AS process, delivery_index, site, topic, n, g,
    kafka_topic, topic_id, partition, offset, unix_millis(delivered_time) AS delivered_ms
  FROM site_deliveries
  WHERE nonce LIKE 'sites:%' OR nonce LIKE 'sites-late:%'
)
""",
    # The events without a receipt, between a subscriber's first event of their topic and its last event of any.
    "site_missed": """
WITH topics AS (
  SELECT subscriber, site, topic, min(g) AS first_g, max(g) AS last_g FROM site_reported WHERE n > 0 GROUP BY ALL
),
reached AS (
  SELECT subscriber, max(struct(time_ms, site_rank, g)) AS place
  FROM site_firsts
  WHERE is_federated AND time_ms IS NOT NULL
  GROUP BY subscriber
),
due AS (
  SELECT topics.subscriber, t.*
  FROM topics JOIN site_times AS t ON t.site = topics.site AND t.topic = topics.topic AND t.g > first_g
  LEFT JOIN reached ON reached.subscriber = topics.subscriber
  WHERE t.g < last_g OR struct(t.time_ms, t.site_rank, t.g) < place
)
SELECT subscriber, site, topic, g, slice_ms, was_readable
FROM due LEFT ANTI JOIN site_reported USING (subscriber, site, kafka_topic, topic_id, partition, offset)
""",
}

AUDITS = (
    parse_audit(
        SLICE_TIMES,
        """-- title: Slice times follow each site's own order
-- proves: The federation's order, restricted to one site, is that site's order.
-- subject: events
SELECT site, g, slice_ms, previous_ms
FROM (SELECT *, lag(slice_ms) OVER (PARTITION BY site ORDER BY g) AS previous_ms FROM site_times)
WHERE slice_ms < previous_ms
ORDER BY site, g""",
    ),
    parse_audit(
        MERGED_ORDER,
        """-- title: Subscribers of several sites follow the federation's order
-- proves: Each one received its untagged events by time, rank of the site and order within the site.
-- subject: deliveries
WITH steps AS (
  SELECT subscriber, at, event, struct(time_ms, site_rank, g) AS place, lag(event) OVER own AS received_before,
    lag(struct(time_ms, site_rank, g)) OVER own AS previous
  FROM site_firsts
  WHERE is_federated AND time_ms IS NOT NULL
  WINDOW own AS (PARTITION BY subscriber ORDER BY at)
)
SELECT subscriber, event, place.time_ms, received_before, previous.time_ms AS its_time_ms
FROM steps
WHERE place < previous
ORDER BY subscriber, at""",
    ),
    parse_audit(
        COMMON_ORDER,
        """-- title: One order is common to the subscribers of all sites
-- proves: A single order fits the deliveries of all subscribers, whether they read one site or several. As in
--   common-order.sql, only the delivery indexes are trusted. The times just narrow the search for a cycle.
-- subject: deliveries
WITH placed AS (
  SELECT subscriber, at, event,
    struct(coalesce(time_ms, 0) AS time_ms, site_rank, min(g) OVER (PARTITION BY event) AS g, event) AS place
  FROM site_firsts
),
steps AS (
  SELECT place, lag(place) OVER (PARTITION BY subscriber ORDER BY at) AS previous FROM placed
),
searched AS (
  SELECT min(place) AS low, max(previous) AS high FROM steps WHERE place < previous
),
suspects AS (
  SELECT subscriber, at, event FROM placed CROSS JOIN searched WHERE place BETWEEN low AND high
)
SELECT * FROM find_circle(TABLE(suspects) WITH SINGLE PARTITION ORDER BY (subscriber, at))""",
    ),
    parse_audit(
        GAPS,
        """-- title: No process of the federation skipped an event
-- proves: Between two events of a topic, a process received every other one. Its delivery indexes count the events of
--   all sites, loss notices and what its filter drops, so a gap is certain if no index between the two is missing.
-- subject: deliveries
WITH steps AS (
  SELECT subscriber, generation, site, topic, lag(g) OVER own AS after_g, g AS before_g,
    n - lag(n) OVER own - 1 AS skipped, holes - lag(holes) OVER own AS holes
  FROM site_reported
  WHERE n > 0 AND regexp_replace(subscriber, '@[^@]*$', '') NOT IN (SELECT id FROM site_gaps_allowed)
  WINDOW own AS (PARTITION BY subscriber, generation, process, site, topic ORDER BY delivery_index)
)
SELECT subscriber, generation, site, topic, count(*) AS events, min(g) AS first_g, max(g) AS last_g
FROM steps JOIN site_missed USING (subscriber, site, topic)
WHERE skipped > 0 AND holes = 0 AND g > after_g AND g < before_g AND was_readable
GROUP BY subscriber, generation, site, topic, before_g
ORDER BY subscriber, site, first_g""",
    ),
)

_ENDS = """
SELECT site, slice_ms, coalesce(offsets, 0)
FROM (SELECT site, max(slice_ms) AS slice_ms FROM site_times GROUP BY site)
FULL JOIN (
  SELECT site, sum(reached) AS offsets
  FROM (SELECT site, max(next_stamps_offset) AS reached FROM site_batches GROUP BY site, stamps_partition)
  GROUP BY site
) USING (site)
"""
_COUNTS = """
SELECT (SELECT count(*) FROM site_times), count_if(is_federated AND time_ms IS NOT NULL), count(*),
  (SELECT count(*) FROM site_reported), coalesce(max(CASE WHEN is_federated THEN slice_ms END), 0)
FROM site_firsts
"""
_IDS = "SELECT DISTINCT regexp_replace(subscriber, ':[0-9]+$', '') FROM site_reported"
_MISSING = """
WITH is_whole AS (
  SELECT coalesce(max(first_batch), 1) = 1 AS is_whole
  FROM (SELECT min(batch) AS first_batch FROM site_batches GROUP BY site)
),
-- If the tables lack earlier batches, they lack the first receipts of a process too.
holes AS (
  SELECT subscriber, generation, process, delivered_ms,
    holes - CASE WHEN is_whole THEN 0 ELSE min(holes) OVER (PARTITION BY subscriber, generation, process) END AS holes
  FROM site_reported CROSS JOIN is_whole
),
processes AS (
  SELECT subscriber, max(holes) AS holes, min(delivered_ms) AS since_ms
  FROM holes WHERE holes > 0 GROUP BY subscriber, generation, process
)
SELECT 'receipts', subscriber, sum(holes), min(since_ms) FROM processes GROUP BY subscriber
UNION ALL
SELECT 'unplaced', subscriber, count(DISTINCT site, kafka_topic, topic_id, partition, offset), min(delivered_ms)
FROM site_reported LEFT ANTI JOIN site_times USING (site, kafka_topic, topic_id, partition, offset)
WHERE n > 0
GROUP BY subscriber
UNION ALL
SELECT 'unreported', subscriber, count(*), min(slice_ms) FROM site_missed GROUP BY subscriber
"""


def read_kafka(federation: Federation) -> KafkaFacts:
    """Return what the reachable sites show. Call it before the tables are opened."""
    membership = Membership(federation.name, federation.ranks)
    stamps_offsets, ids = {}, set[str]()
    for site in federation.sites:
        try:
            with closing(KafkaSiteClient(site)) as client:
                membership.add(client.membership()[1])
                stamps_offsets[site.name] = _stamps_offsets(client)
                ids |= _receiving_ids(client, federation.name)
        except RanksDiffer:
            raise
        except BrokerUnavailable, SettingsError:
            continue
    absences = {site: membership.absences(site) for site in membership.members}
    return KafkaFacts(absences=absences or None, stamps_offsets=stamps_offsets, ids=frozenset(ids))


def _stamps_offsets(client: KafkaSiteClient) -> int:
    topic = DomainTopics(domain=client.site.domain).stamps
    partitions = [Partition(topic, number) for number in range(client.transport.partitions(topic))]
    return sum(client.transport.end_offsets(partitions).values())


def _receiving_ids(client: KafkaSiteClient, federation: str) -> set[str]:
    """Return the ids whose positions show that they have received an event."""
    found = set()
    for key, value in client.read_all(f"{KEY_PREFIX}{federation}/".encode()).items():
        if (name := name_in(key)) is None or (progress := decode_saved(value).progress) is None:
            continue
        if any(cursor.last_ms for cursor in progress.position.cursors):
            found.add(f"{name.id}@{federation}")
    return found


class FederationAuditor:
    """Runs the audits on the tables of each site.

    Args:
        spark: The session, in which it creates views.
        ranks: The rank of each site.
        tables: The result of `open_tables` for each site that has tables.
        kafka: The result of `read_kafka`. Without the seals, the audit that needs them only informs.
        unreadable: Why the other sites have no tables.
        allow_gaps: Valid ids that may leave out events. Their gaps are only listed as unchecked.

    Attributes:
        facts: What the tables hold.
        unchecked: What the audits cannot check.
    """

    def __init__(
        self,
        spark: SparkSession,
        ranks: Mapping[str, int],
        tables: Mapping[str, Mapping[str, DataFrame]],
        kafka: KafkaFacts,
        unreadable: Mapping[str, str] = {},
        allow_gaps: Collection[str] = (),
    ) -> None:
        self._knows_seals = kafka.absences is not None
        _create_views(spark, ranks, tables, kafka, allow_gaps)
        self._auditor = Auditor.of_views(spark, sql=[audit.sql for audit in AUDITS])

        ((*counts, delivered_ms),) = self._rows(_COUNTS)
        self._examined = dict(zip((audit.name for audit in AUDITS), counts, strict=True))
        ends = {site: TablesEnd(*end) for site, *end in self._rows(_ENDS)}
        self.facts = TableFacts(
            ends={site: ends.get(site, TablesEnd(None, 0)) for site in tables},
            unreadable=unreadable,
            delivered_ms=delivered_ms,
            ids=frozenset(name for (name,) in self._rows(_IDS)),
            missing=[Missing(*row) for row in self._rows(_MISSING)],
        )
        self.unchecked = unchecked(kafka, self.facts)

    def _rows(self, sql: str) -> list[Row]:
        return self._auditor.query(sql)[1]

    def ask(self, audit: Audit, *, max_rows: int = 10) -> Result:
        """Run one of `AUDITS`."""
        began, examined = time.monotonic(), self._examined[audit.name]
        columns, rows = self._auditor.query(audit.sql, max_rows=max_rows + 1, where=f"the audit {audit.name}")
        verdict = verdict_of(audit.name, has_rows=bool(rows), examined=examined, omissions=self.unchecked)
        if rows and audit.name == MERGED_ORDER and not self._knows_seals:
            verdict = "information"
        return Result(
            audit=audit,
            title=audit.title,
            verdict=verdict,
            rows_examined=examined,
            seconds=time.monotonic() - began,
            columns=columns,
            rows=tuple(rows[:max_rows]),
            more=len(rows) > max_rows,
        )


def _create_views(
    spark: SparkSession,
    ranks: Mapping[str, int],
    tables: Mapping[str, Mapping[str, DataFrame]],
    kafka: KafkaFacts,
    allow_gaps: Collection[str],
) -> None:
    for name in TABLES:
        frames = (
            own[name].selectExpr(f"'{site}' AS site", f"{ranks[site]} AS site_rank", "*")
            for site, own in tables.items()
        )
        reduce(lambda one, other: one.unionByName(other), frames).createOrReplaceTempView(f"site_{name}")

    rows = [(site, *absence) for site, own in (kafka.absences or {}).items() for absence in own]
    absences = ", ".join(f"('{site}', {gone}L, {back}L)" for site, gone, back in [("", 0, 0), *rows])
    ids = ", ".join(f"('{id_}')" for id_ in ["", *allow_gaps])
    given = {
        "site_absences": f"SELECT * FROM VALUES {absences} AS t(site, sealed_ms, rejoined_ms)",  # noqa: S608
        "site_gaps_allowed": f"SELECT * FROM VALUES {ids} AS t(id)",  # noqa: S608
    }
    for name, sql in (given | _VIEWS).items():
        spark.sql(sql).cache().createOrReplaceTempView(name)


def open_tables(spark: SparkSession, root: str) -> dict[str, DataFrame]:
    """Return one site's tables, checked as for its own audits."""
    Auditor(spark, root, sql=TABLES)
    return {name: spark.table(name) for name in TABLES}
