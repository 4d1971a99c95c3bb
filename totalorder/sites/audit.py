"""Audits across sites: SQL over the lineage tables of all sites, which proves one order among all their subscribers.

Each site's own audits cover its stamps and its receipts. These add what no single site can see.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from functools import reduce

from pyspark.sql import DataFrame, SparkSession

from totalorder.errors import BrokerUnavailable, SettingsError
from totalorder.sinks.audit.auditor import Audit, Auditor, Result, parse_audit
from totalorder.sites.core.membership import Absence, Membership
from totalorder.sites.federation import Federation
from totalorder.sites.session.client import KafkaSiteClient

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
SELECT e.site, e.site_rank, e.g, e.kafka_topic, e.topic_id, e.partition, e.offset, parts.slice_ms,
  coalesce(a.rejoined_ms, parts.slice_ms) AS time_ms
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
SELECT f.subscriber, f.is_federated, f.at, t.time_ms, f.site_rank, coalesce(t.g, f.g) AS g,
  concat(f.site, '/', f.kafka_topic, '[', f.partition, ']@', f.offset, ' (', f.topic_id, ')') AS event
FROM firsts AS f LEFT JOIN site_times AS t USING (site, kafka_topic, topic_id, partition, offset)
WHERE f.at.nonce NOT LIKE 'sites-late:%'
""",
}

AUDITS = (
    parse_audit(
        "sites-slice-times",
        """-- title: Slice times follow each site's own order
-- proves: The federation's order, restricted to one site, is that site's order.
-- subject: events
SELECT site, g, slice_ms, previous_ms
FROM (SELECT *, lag(slice_ms) OVER (PARTITION BY site ORDER BY g) AS previous_ms FROM site_times)
WHERE slice_ms < previous_ms
ORDER BY site, g""",
    ),
    parse_audit(
        "sites-merged-order",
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
        "sites-common-order",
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
)
_NEEDS_SEALS = "sites-merged-order"


def lineage_roots(federation: Federation) -> dict[str, str]:
    """Return the root of each site's tables. Raises SettingsError if the federation file lacks one."""
    for site in federation.sites:
        if not site.lineage:
            raise SettingsError(
                f"Missing setting: site {site.name!r} has no lineage",
                remedy="Set it to the root that `totalorder lineage` writes to at that site",
            )
    return {site.name: site.lineage for site in federation.sites if site.lineage}


def read_absences(federation: Federation) -> dict[str, tuple[Absence, ...]] | None:
    """Return the seals of each site as the reachable sites list them, or None if no site is reachable."""
    membership = Membership(federation.name, federation.ranks)
    for site in federation.sites:
        try:
            with closing(KafkaSiteClient(site)) as client:
                membership.add(client.membership()[1])
        except (BrokerUnavailable, SettingsError) as error:
            if error.what.startswith("Ranks differ"):
                raise
    return {site: membership.absences(site) for site in federation.ranks} if membership.members else None


class FederationAuditor:
    """Runs the audits on the tables of each site. Without `absences`, one that needs the seals only informs."""

    def __init__(
        self,
        spark: SparkSession,
        ranks: Mapping[str, int],
        tables: Mapping[str, Mapping[str, DataFrame]],
        absences: Mapping[str, Sequence[Absence]] | None,
    ) -> None:
        self._knows_seals = absences is not None
        for name in TABLES:
            frames = (
                own[name].selectExpr(f"'{site}' AS site", f"{ranks[site]} AS site_rank", "*")
                for site, own in tables.items()
            )
            reduce(lambda one, other: one.unionByName(other), frames).createOrReplaceTempView(f"site_{name}")
        rows = [(site, *absence) for site, own in (absences or {}).items() for absence in own]
        values = ", ".join(f"('{site}', {gone}L, {back}L)" for site, gone, back in [("", 0, 0), *rows])
        views = {"site_absences": f"SELECT * FROM VALUES {values} AS t(site, sealed_ms, rejoined_ms)", **_VIEWS}  # noqa: S608
        for name, sql in views.items():
            spark.sql(sql).cache().createOrReplaceTempView(name)
        self._auditor = Auditor.of_views(spark, sql=[audit.sql for audit in AUDITS])
        counts = (
            "SELECT (SELECT count(*) FROM site_times), count(*), count_if(is_federated AND time_ms IS NOT NULL), "
            "count_if(is_federated AND time_ms IS NULL) FROM site_firsts"
        )
        ((events, deliveries, merged, unplaced),) = self._auditor.query(counts)[1]
        self.unplaced: int = unplaced
        """The number of deliveries of a federation whose events the tables do not have yet."""
        self._examined = dict(zip((audit.name for audit in AUDITS), (events, merged, deliveries), strict=True))

    def ask(self, audit: Audit, *, max_rows: int = 10) -> Result:
        """Run one of `AUDITS`."""
        began, examined = time.monotonic(), self._examined[audit.name]
        columns, rows = self._auditor.query(audit.sql, max_rows=max_rows + 1, where=f"the audit {audit.name}")
        is_judged = self._knows_seals or audit.name != _NEEDS_SEALS
        return Result(
            audit=audit,
            title=audit.title,
            verdict=("violated" if is_judged else "information") if rows else "holds" if examined else "empty",
            rows_examined=examined,
            seconds=time.monotonic() - began,
            columns=columns,
            rows=tuple(rows[:max_rows]),
            more=len(rows) > max_rows,
        )


def open_tables(spark: SparkSession, root: str) -> dict[str, DataFrame]:
    """Return one site's tables, checked as for its own audits."""
    Auditor(spark, root, sql=TABLES)
    return {name: spark.table(name) for name in TABLES}
