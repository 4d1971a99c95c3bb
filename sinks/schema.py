"""Defines the lineage tables: names, columns, types, comments and layout. `tables.py` creates them.

`python -m totalorder.sinks.schema` prints docs/reference/lineage-schema.md. Comments are stored only when a table is
created. An existing table is checked by its column names and types, so changing a comment does not affect it.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from types import MappingProxyType

from totalorder.errors import StateError

VERSION = 5
"""The schema version of the tables. It rises when a table or a column is added, removed or changed."""
VERSION_PROPERTY, DOMAIN_PROPERTY = "totalorder.schema_version", "totalorder.domain"
RETENTION = "totalorder-retention"
"""The `userMetadata` of the commits with which retention deletes rows."""


def check_version(path: str, version: str | None) -> None:
    """Raises StateError if a table records a later schema version. Earlier ones are known by their columns."""
    if version is not None and version not in map(str, range(VERSION + 1)):
        raise StateError(
            f"Unsupported table format: {path} has schema version {version}, but this release reads {VERSION}",
            remedy="Use the release that wrote it, or a later one",
        )


@dataclass(frozen=True, kw_only=True)
class Column:
    """A table column. `type` is a Spark SQL type."""

    name: str
    type: str
    comment: str
    nullable: bool = False


@dataclass(frozen=True, kw_only=True)
class Table:
    """A table definition. Rows are clustered by `layout`, and `key` is unique.

    `arrival` lists the columns in which duplicates of a row may differ: the offset and time of its Kafka record, and
    the data that was still readable at that time. All other columns must be equal.

    Delta keeps file-skipping statistics for `layout`, and for `searched` or else `key`.

    `added` lists the last columns, which are nullable and which a table of an earlier release may lack. The lineage job
    adds them when it starts, and queries see them as null until then.
    """

    columns: tuple[Column, ...]
    comment: str
    key: tuple[str, ...]
    layout: tuple[str, ...]
    arrival: tuple[str, ...] = ()
    searched: tuple[str, ...] = ()
    added: tuple[str, ...] = ()

    def to_add(self, found: Collection[str]) -> tuple[Column, ...]:
        """Returns the `added` columns that a stored table with these column names lacks."""
        return tuple(column for column in self.columns if column.name in self.added and column.name not in found)

    @property
    def names(self) -> tuple[str, ...]:
        """Names of the columns, in order."""
        return tuple(column.name for column in self.columns)

    @property
    def properties(self) -> dict[str, str]:
        """The Delta properties that follow from the definition."""
        # Collect statistics only for file skipping. For all columns, they would cost more than the write itself.
        statistics = ",".join(dict.fromkeys((*self.layout, *(self.searched or self.key))))
        return {"delta.dataSkippingStatsColumns": statistics, VERSION_PROPERTY: str(VERSION)}

    @property
    def compared(self) -> tuple[str, ...]:
        """The names of the columns that must be equal in duplicates of a row."""
        return tuple(name for name in self.names if name not in self.arrival)


def _columns(*rows: tuple[str, str, str]) -> tuple[Column, ...]:
    """Returns the `domain` column followed by the given ones. A "?" after a type makes the column nullable."""
    named = (("domain", "STRING", "The ordering domain. It is the same for all rows under one root."), *rows)
    return tuple(
        Column(name=name, type=kind.rstrip("?"), comment=comment, nullable=kind.endswith("?"))
        for name, kind, comment in named
    )


TAKEN = (
    "ARRAY<STRUCT<slice:INT,kafka_topic:STRING,topic_id:STRING,partition:INT,begin_offset:BIGINT,end_offset:BIGINT>>"
)
"""The type of a cut's offset ranges."""
NEXT_OFFSETS = "ARRAY<STRUCT<kafka_topic:STRING,topic_id:STRING,partition:INT,next_offset:BIGINT>>"
"""The type of a batch's end offsets."""
LOST = "ARRAY<STRUCT<partition:INT,begin_offset:BIGINT,end_offset:BIGINT>>"
"""The type of a Kafka topic's lost offset ranges."""
HEADERS = "ARRAY<STRUCT<key:STRING,value:BINARY>>"
"""The type of a record's headers, as in Spark's Kafka source."""
_INCARNATION = (
    "Incarnation of the sequencer that wrote it. It increases when a sequencer takes over without its "
    "predecessor's checkpoint."
)
_BATCH = "Number of the sequencer's batch, counted from 1 at the start of the domain."
_TOPIC_ID = "Kafka's id for that topic. A recreated topic has a new id."
REPLICA_COLUMNS = ("replica_of", "code_version", "digest", "digest_sum")
"""The columns of `deliveries` that releases up to 0.10.0 drop from a receipt."""
_BATCH_TIME = "The batch time, from the sequencer's clock."

TABLES: Mapping[str, Table] = MappingProxyType(
    {
        "events": Table(
            comment="One row for each stamped event, with its location in Kafka and its stamp.",
            key=("g",),
            layout=("topic", "g"),
            arrival=("event_time", "stamped_time", "read_crc32", "payload", "stamps_offset", "key", "headers"),
            added=("key", "headers"),
            searched=("batch", "kafka_topic", "partition", "offset"),
            columns=_columns(
                ("topic", "STRING", "The event's pub/sub topic."),
                ("kafka_topic", "STRING", "The Kafka topic that holds the event."),
                ("topic_id", "STRING", _TOPIC_ID),
                ("partition", "INT", "The event's Kafka partition."),
                ("offset", "BIGINT", "The event's Kafka offset."),
                ("n", "BIGINT", "Topic sequence number, counted from 1 within the pub/sub topic."),
                (
                    "g",
                    "BIGINT",
                    "Global sequence number: the position in the total order. Control records use positions too.",
                ),
                ("batch", "BIGINT", _BATCH),
                ("incarnation", "INT", _INCARNATION),
                (
                    "event_time",
                    "TIMESTAMP?",
                    "Timestamp of the Kafka record. Null if the record could no longer be read.",
                ),
                ("batch_time", "TIMESTAMP", _BATCH_TIME),
                ("stamped_time", "TIMESTAMP", "Broker timestamp of the last part of the stamps record."),
                ("crc32", "BIGINT", "CRC-32 of the value, computed by the sequencer. 0 for a null value."),
                (
                    "read_crc32",
                    "BIGINT?",
                    "CRC-32 of the value, computed by the lineage job. Null if Kafka had deleted the record.",
                ),
                (
                    "keyframe",
                    "BOOLEAN",
                    "Whether `entries` covers the whole sequencing group, or only the topics that advanced.",
                ),
                (
                    "entries",
                    "MAP<STRING,BIGINT>",
                    ("Maps a topic to its number of events before g. Omits topics unchanged since event n - 1."),
                ),
                ("payload", "BINARY?", "The event's value, if the `payload` setting is on."),
                ("stamps_partition", "INT", "Partition of the stamps topic that holds the stamp."),
                ("stamps_offset", "BIGINT", "Offset of the first part of the stamps record."),
                ("key", "BINARY?", "The event's key, if the `keys` setting is on."),
                (
                    "headers",
                    f"{HEADERS}?",
                    "The event's headers in order, if the `headers` setting is on. Empty if the event has none.",
                ),
            ),
        ),
        "batches": Table(
            comment="One row for each batch in each stamps partition, with the frontier and the digest chain. A "
            "batch is added only after all its events are in `events`.",
            key=("stamps_partition", "batch"),
            layout=("stamps_partition", "batch"),
            arrival=("stamped_time", "stamps_offset", "next_stamps_offset"),
            columns=_columns(
                ("stamps_partition", "INT", "The partition of the stamps topic."),
                ("partitions", "INT", "Number of stamps partitions."),
                ("incarnation", "INT", _INCARNATION),
                ("batch", "BIGINT", _BATCH),
                ("batch_time", "TIMESTAMP", _BATCH_TIME),
                ("cut", "BIGINT", "Number of the batch's cut. See `cuts`."),
                ("stamped_time", "TIMESTAMP", "Broker timestamp of the last part of the record."),
                (
                    "min_subscriptions",
                    "INT",
                    "Shared subscriptions needed to put two topics in one sequencing group: 1 or 2.",
                ),
                ("g", "BIGINT", "The batch's last position in the total order."),
                ("control_g", "BIGINT", "Position of the last response on the grants topic up to g, or 0 if none."),
                ("events", "BIGINT", "Number of the batch's events in this partition."),
                (
                    "next_offsets",
                    NEXT_OFFSETS,
                    "The offset after the last record read, for each event partition that the batch advances.",
                ),
                ("previous_digest", "STRING", "Digest of the previous batch in this partition."),
                ("digest", "STRING", "BLAKE2b hash (16 bytes, hex) of previous_digest and the batch's input."),
                ("stamps_offset", "BIGINT", "Offset of the first part of the record."),
                ("next_stamps_offset", "BIGINT", "Offset after the last part. The job resumes from the highest one."),
            ),
        ),
        "cuts": Table(
            comment="The offset ranges of each batch, divided into slices. Events of an earlier slice come first in "
            "the total order. A cut that was planned but never ran is followed by another with the same "
            "number, and the row with the highest cuts_offset is the valid one.",
            key=("cut", "cuts_offset"),
            layout=("cut",),
            arrival=("cut_time",),
            added=("slice_times",),
            columns=_columns(
                ("cut", "BIGINT", "Number of the cut, counted from 1 at the start of the domain."),
                ("incarnation", "INT", _INCARNATION),
                (
                    "slices",
                    "INT",
                    "Number of slices: one per offset sample, and one for the records after the last sample.",
                ),
                (
                    "taken",
                    TAKEN,
                    "The offset range of each slice in each partition with new records. topic_id is Kafka's id.",
                ),
                (
                    "topic_order",
                    "ARRAY<STRING>",
                    "Tie-break order of Kafka topics for equal timestamps within a slice.",
                ),
                ("is_key", "BOOLEAN", "Whether this is a key cut, at which a reader can start."),
                ("cut_time", "TIMESTAMP", "Broker timestamp of the record."),
                ("cuts_offset", "BIGINT", "Offset of the record on the cuts topic that made this cut valid."),
                (
                    "slice_times",
                    "ARRAY<BIGINT>?",
                    "The time of each slice in the slice log, in ms. Null for a version 1 cut.",
                ),
            ),
        ),
        "subscriptions": Table(
            comment="One row for each response to a control record and for each expiry: subscription changes, "
            "retired Kafka topics and losses. Kafka compacts the grants topic, so a lineage job that starts "
            "late misses earlier responses.",
            key=("g",),
            layout=("subscriber", "g"),
            arrival=("answered_time", "grants_offset"),
            columns=_columns(
                ("subscriber", "STRING", "The requester's id. Empty for a rejected record without a readable id."),
                ("generation", "BIGINT?", "Increases with each subscription change. Null if retired or skipped."),
                ("nonce", "STRING", "The requesting process. Empty for a rejected record without a readable nonce."),
                ("kind", "STRING", '"granted", "ended", "rejected", "renewed", "repeated", "retired" or "skipped".'),
                (
                    "reason",
                    "STRING?",
                    'If ended, "unsubscribed" or "expired". If rejected, the reason. Otherwise null.',
                ),
                ("g", "BIGINT", "Position in the total order. The change applies to all later events."),
                ("control_offset", "BIGINT", "Offset of the request on the control topic, or -1 for an expiry."),
                ("topics", "ARRAY<STRING>?", "For a grant: the subscribed topics from g on."),
                ("former", "ARRAY<STRING>?", "For a grant: the topics of the previous generation, up to g."),
                ("continuous", "BOOLEAN?", "For a grant: whether the previous generation was live until g."),
                ("clock", "MAP<STRING,BIGINT>?", "For a grant or an end: each topic's number of events up to g."),
                ("lease_s", "BIGINT?", "For a grant: seconds without renewal until it expires. 0 means never."),
                (
                    "min_subscriptions",
                    "INT?",
                    "For a grant: shared subscriptions needed to put two topics in one group.",
                ),
                (
                    "kafka_topic",
                    "STRING?",
                    (
                        "The Kafka topic that was retired (nothing in it is stamped after g) or whose offsets were "
                        "skipped."
                    ),
                ),
                ("topic_id", "STRING?", "Kafka's id for that topic."),
                (
                    "lost",
                    f"{LOST}?",
                    "That topic's offsets that were never stamped. Skipped offsets were deleted by Kafka first.",
                ),
                ("batch", "BIGINT", _BATCH),
                ("incarnation", "INT", _INCARNATION),
                ("answered_time", "TIMESTAMP", "Broker timestamp of the record on the grants topic."),
                ("grants_offset", "BIGINT", "Offset of the record on the grants topic."),
            ),
        ),
        "sequencing_groups": Table(
            comment="The members of each topic's sequencing group at each position, derived from `subscriptions`.",
            key=("topic", "member", "valid_from_g"),
            layout=("topic", "member"),
            columns=_columns(
                ("topic", "STRING", "The topic that the group belongs to."),
                ("member", "STRING", "Another topic that shares enough live subscriptions with it."),
                ("valid_from_g", "BIGINT", "Position at which the member joined. It is a member for g > valid_from_g."),
                ("valid_to_g", "BIGINT?", "Position at which the member left. Null if it is still a member."),
            ),
        ),
        "deliveries": Table(
            comment="The deliveries that each subscriber reported in its receipts, in its own delivery order.",
            key=("subscriber", "nonce", "delivery_index"),
            layout=("subscriber", "g"),
            searched=("delivery_index",),
            arrival=("receipt_time", "receipts_partition", "receipts_offset"),
            added=("outcome", "attempts", "error", "inferred", "out_of_order", "before_grant", *REPLICA_COLUMNS),
            columns=_columns(
                ("subscriber", "STRING", "The subscriber's id."),
                (
                    "generation",
                    "BIGINT",
                    "Generation at delivery. Sort by (generation, delivery_index) for delivery order.",
                ),
                ("nonce", "STRING", "The process that delivered the event."),
                ("delivery_index", "BIGINT", "Place in the order of the process, counted from 1. It can have gaps."),
                ("topic", "STRING", "The event's pub/sub topic. For a loss before stamping, the Kafka topic."),
                ("kafka_topic", "STRING", "The Kafka topic that holds the event."),
                ("topic_id", "STRING", _TOPIC_ID),
                ("partition", "INT", "The event's Kafka partition."),
                ("offset", "BIGINT", "The event's Kafka offset. For a loss before stamping, the first lost offset."),
                (
                    "n",
                    "BIGINT",
                    (
                        "Topic sequence number, as reported by the subscriber. 0 for a loss before stamping, which "
                        '`subscriptions` lists as "skipped" at the same g.'
                    ),
                ),
                ("g", "BIGINT", "Global sequence number, as reported by the subscriber."),
                (
                    "tag",
                    "STRING?",
                    (
                        '"redelivered" if the event may have been delivered before a crash. "lost" if the '
                        'application got a loss notice because Kafka had deleted the event, and "lost again" if '
                        'that notice may be a repeat. "compacted" if the event was skipped, without a delivery or a '
                        "notice, because log compaction had removed it. "
                        '"out_of_order" if later events had passed it and no other tag applies. Otherwise null.'
                    ),
                ),
                (
                    "delivered_time",
                    "TIMESTAMP",
                    (
                        "When the application got the event, from the subscriber's clock. Not so in an inferred row. "
                        "Where `inferred` is null, it can be the later time at which a live subscriber read the stamp."
                    ),
                ),
                ("receipt_time", "TIMESTAMP", "Broker timestamp of the receipt."),
                ("receipts_partition", "INT", "Partition of the receipts topic that holds the receipt."),
                ("receipts_offset", "BIGINT", "Offset of the receipt in that partition."),
                (
                    "outcome",
                    "STRING?",
                    (
                        '"acknowledged" or "parked". If the process ended before that: "failed", "unacknowledged", or '
                        '"unstarted" if the handler had not started. The application did not get an event that is '
                        '"filtered" (by `where`) or "skipped" (compacted, or by a reset). Null if unknown.'
                    ),
                ),
                ("attempts", "INT?", "Times that this process gave it to the application. Null if unknown."),
                ("error", "STRING?", "Class of the last exception that the handler raised for the event."),
                (
                    "inferred",
                    "BOOLEAN?",
                    (
                        "Whether the receipt was lost, and this process only found that an earlier one had passed the "
                        "event. The outcome is then unknown: it may have been parked or filtered out. This and the "
                        "next two columns are null if the subscriber or the lineage job was older than 0.7.0."
                    ),
                ),
                (
                    "out_of_order",
                    "BOOLEAN?",
                    "Whether the subscriber let later events pass, as `max_wait_ms` allows. It may have any tag.",
                ),
                (
                    "before_grant",
                    "BOOLEAN?",
                    'Whether the event precedes the grant of its topic, as with `initial="earliest"`.',
                ),
                ("replica_of", "STRING?", "The service of which the subscriber is a replica."),
                ("code_version", "STRING?", "The `code_version` of the process."),
                (
                    "digest",
                    "BIGINT?",
                    "A Service's 32-bit digest of the event's outcome, result and changed values. Otherwise null.",
                ),
                (
                    "digest_sum",
                    "BIGINT?",
                    "The replica's running sum of digests through this event, modulo 2^32. Its start is arbitrary.",
                ),
            ),
        ),
    }
)
PROOFS_NAME = "proofs"
PROOFS = Table(
    comment="One row for each audit in each incremental run. The first run creates this table.",
    key=("audit", "audited_time"),
    layout=(),
    columns=_columns(
        ("audit", "STRING", "The audit's name."),
        ("audited_time", "TIMESTAMP", "The start of the run."),
        ("verdict", "STRING", '"holds", "violated", "acknowledged", "empty" or "information".'),
        ("after_g", "BIGINT", "The run checked the positions after this one. Earlier runs checked the others."),
        ("proven_g", "BIGINT", "The position up to which the audit has passed. It is after_g if it found a violation."),
        ("violations", "BIGINT", "Number of violations that the run found, counted up to 1,000."),
        ("rows_examined", "BIGINT", "Number of rows that the audit read."),
    )[1:],
)
"""The record of the incremental audits. It is not in TABLES, because the lineage job does not depend on it."""


def markdown() -> str:
    """Returns the page docs/reference/lineage-schema.md."""
    return "\n".join([_HEAD, *(_section(name, table) for name, table in {**TABLES, PROOFS_NAME: PROOFS}.items())])


_HEAD = f"""# Lineage tables

*Generated from `sinks/schema.py` by `make reference`.*

[Lineage](../operations/lineage.md) explains how the tables are written and maintained. Each table is a directory under
one root. Times are in UTC with millisecond precision. Only columns marked "(null)" can be null. The
table property `{VERSION_PROPERTY}` has the schema version, which is {VERSION}.
"""


def _section(name: str, table: Table) -> str:
    key, layout = (", ".join(f"`{column}`" for column in columns) for columns in (table.key, table.layout))
    rows = [
        f"| `{column.name}` | {column.type}{' (null)' if column.nullable else ''} | {column.comment} |"
        for column in table.columns
    ]
    head = [f"## {name}", "", table.comment, f"Key: {key}." + (f" Clustered by {layout}." if layout else ""), ""]
    return "\n".join([*head, "| column | type | meaning |", "|---|---|---|", *rows, ""])


if __name__ == "__main__":
    print(markdown(), end="")
