"""Converts cuts, stamps, grants and receipts records to lineage table rows, without using Kafka, Spark or a clock."""

import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from totalorder.errors import Contradiction, EventsLost, WireError
from totalorder.kafka.transport import Record, headers_of
from totalorder.sequencer.wire.control import Answer, Ended, Grant, Rejection, Renewed, Repeated, Retired, Skipped
from totalorder.sequencer.wire.cuts import Cut, CutsAssembler, is_key_cut
from totalorder.sequencer.wire.receipts import DIGESTS, LABELS, NO_DIGEST, OUTCOMES, Outcome, Receipts
from totalorder.sequencer.wire.receipts_decoder import decode_receipts
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.sequencer.wire.stamps_codec import StampsAssembler
from totalorder.sinks import chunking
from totalorder.sinks.schema import TABLES, TAKEN, Table

Ints = npt.NDArray[np.int64]
TIME = pa.timestamp("us", "UTC")
_TYPES = {
    "STRING": pa.string(),
    "INT": pa.int32(),
    "BIGINT": pa.int64(),
    "BOOLEAN": pa.bool_(),
    "BINARY": pa.binary(),
    "TIMESTAMP": TIME,
    "ARRAY<BIGINT>": pa.list_(pa.int64()),
    "ARRAY<STRING>": pa.list_(pa.string()),
    "MAP<STRING,BIGINT>": pa.map_(pa.string(), pa.int64()),
}


def _arrow_type(sql: str) -> pa.DataType:
    """Converts a column's SQL type: one of `_TYPES`, or an array of structs of those."""
    if sql in _TYPES:
        return _TYPES[sql]
    fields = (field.split(":") for field in sql.removeprefix("ARRAY<STRUCT<").removesuffix(">>").split(","))
    return pa.list_(pa.struct([(name, _TYPES[kind]) for name, kind in fields]))


def arrow_schema(table: Table) -> pa.Schema:
    """Returns a table's columns as an Arrow schema."""
    return pa.schema([(column.name, _arrow_type(column.type)) for column in table.columns])


SCHEMAS: Mapping[str, pa.Schema] = {name: arrow_schema(table) for name, table in TABLES.items()}
"""The Arrow schema of each table."""
_TAKEN = _arrow_type(TAKEN)
RECORD_KEY = ("kafka_topic", "topic_id", "partition", "offset")
"""The columns that locate an event in Kafka."""
_KINDS = {
    Grant: "granted",
    Ended: "ended",
    Rejection: "rejected",
    Renewed: "renewed",
    Repeated: "repeated",
    Retired: "retired",
    Skipped: "skipped",
}
_TAGS = [None, "redelivered", "lost", "lost again", "compacted", "out_of_order"]
_ROW_BYTES = 160
"""The approximate memory of a row of `events` or `deliveries`, excluding names."""
_ENTRY_BYTES = 16
_TAKEN_BYTES = 32
BEGIN_OTHER_TABLES = "Nothing was skipped. Keep these tables, and start new ones under another root"
_TWO_WRITERS = (
    "If Kafka was restored from a backup, run the job with a new root (--tables). Otherwise two sequencers write to "
    "this domain, or a checkpoint was replaced: stop one and start a new domain"
)


@dataclass(frozen=True, kw_only=True)
class LogRecord:
    """A record from one of the domain's internal topics. `time_ms` is the broker's timestamp."""

    partition: int
    offset: int
    time_ms: int
    value: bytes | None
    headers: Mapping[str, bytes]

    @staticmethod
    def of(record: Record) -> "LogRecord":
        """Converts a record of the Kafka client."""
        place = {"partition": record.partition, "offset": record.offset}
        return LogRecord(**place, time_ms=record.timestamp_ms, value=record.value, headers=headers_of(record))

    @property
    def fingerprint(self) -> tuple[int, int]:
        """What tells the record from another one at its offset, as after a restore."""
        return self.time_ms, zlib.crc32(self.value or b"")


# --- stamps -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class ChainEnd:
    """The last known batch of a stamps partition. `next_offset` is the offset after it."""

    batch: int
    digest: str
    g: int
    incarnation: int
    next_offset: int


@dataclass(frozen=True, kw_only=True)
class LoggedBatch:
    """A batch and its location in its stamps partition: the offset of its first part and the one after its last."""

    stamped: StampedBatch
    time_ms: int
    offset: int
    next_offset: int
    repeated: bool = False
    """Whether a batch with this number was seen before. The caller must still compare their content."""
    row_bytes: int = 0
    """The approximate memory of the rows that `stamped` lacks. Unless it is 0, the digest is still to be verified."""

    @property
    def bytes(self) -> int:
        """The approximate memory of its rows in `events` and `batches`."""
        ends = sum(_ENTRY_BYTES + _name_bytes(source) for source in self.stamped.sources)
        return _ROW_BYTES + ends + int(_event_bytes(self.stamped).sum())

    def part(self, start: int, end: int) -> "LoggedBatch":
        """Returns the batch with only the events from row `start` to `end` (exclusive)."""
        return replace(self, stamped=replace(self.stamped, rows=self.stamped.rows.part(start, end)))


class StampsReader:
    """Reads the headings of one stamps partition in log order, from the end of a known chain or the log's start."""

    def __init__(self, *, domain: str, partition: int, end: ChainEnd | None = None) -> None:
        self._name = f"{domain}.stamps[{partition}]"
        # Headings from which nothing was left out can be verified here.
        self._assembler = StampsAssembler(domain=domain, partition=partition, needs=lambda _: not self._row_bytes)
        self._end = end
        self._row_bytes = 0

    def add(self, record: LogRecord, row_bytes: int) -> LoggedBatch | None:
        """Adds the next record and returns the batch that it completes, unless a replaced job wrote that batch.

        Raises WireError for a malformed record, EventsLost if earlier batches are missing, and Contradiction if the
        batch does not continue the chain.
        """
        self._row_bytes += row_bytes
        stamped = self._assembler.add(record.value, record.headers, offset=record.offset)
        row_bytes = self._row_bytes
        if not self._assembler.waiting:
            self._row_bytes = 0
        if stamped is None or (self._end is not None and stamped.incarnation < self._end.incarnation):
            return None

        repeated = self._end is not None and stamped.batch <= self._end.batch
        logged = LoggedBatch(
            stamped=stamped,
            time_ms=record.time_ms,
            offset=self._assembler.began_at,
            next_offset=record.offset + 1,
            repeated=repeated,
            row_bytes=row_bytes,
        )
        if not repeated:
            self._follow(logged)
        return logged

    def _follow(self, logged: LoggedBatch) -> None:
        stamped, end = logged.stamped, self._end
        if end is not None and stamped.batch > end.batch + 1:
            raise EventsLost(
                f"Stamps are missing: {self._name} goes from batch {end.batch} to {stamped.batch}, and Kafka has "
                "deleted the batches in between",
                remedy=BEGIN_OTHER_TABLES,
            )
        if end is not None and (stamped.previous_digest != end.digest or stamped.g < end.g):
            raise Contradiction(
                f"Broken digest chain: batch {stamped.batch} of {self._name} does not continue batch {end.batch} "
                f"({end.digest[:12]})",
                remedy=_TWO_WRITERS,
            )
        self._end = ChainEnd(
            batch=stamped.batch,
            digest=stamped.digest,
            g=stamped.g,
            incarnation=stamped.incarnation,
            next_offset=logged.next_offset,
        )


def in_parts(batches: Iterable[LoggedBatch]) -> Iterator[list[LoggedBatch]]:
    """Groups and splits batches into chunks whose event rows fit in memory."""
    parts = (logged.part(start, end) for logged in batches for start, end in _runs(logged.stamped))
    return chunking.chunks(parts, lambda part: part.bytes, chunking.AT_ONCE_BYTES)


def _runs(stamped: StampedBatch) -> Iterator[tuple[int, int]]:
    return chunking.runs(_event_bytes(stamped), chunking.AT_ONCE_BYTES)


def _event_bytes(stamped: StampedBatch) -> Ints:
    """Returns the approximate memory of each event's row."""
    sources = np.array([_name_bytes(source) for source in stamped.sources], dtype=np.int64)
    entries = np.cumsum(np.concatenate([[0], _of_topics(stamped, "entry_topic", _text_bytes) + _ENTRY_BYTES]))
    own = _of_topics(stamped, "topic", _text_bytes) + sources[stamped.rows.source]
    sizes: Ints = _ROW_BYTES + own + np.diff(entries[stamped.rows.entry_start])
    return sizes


def _text_bytes(text: str) -> int:
    return len(text.encode())


def _name_bytes(source: Source) -> int:
    return len(source.topic) + len(source.topic_id)


def event_rows(batches: Sequence[LoggedBatch]) -> pa.Table:
    """Returns rows for `events`. The columns that come from the event records are null."""
    names, of_kafka = _Codes(), _Codes()
    parts = [_batch_columns(logged, names, of_kafka) for logged in batches]
    columns = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    given = {name: pa.array(columns[name]) for name in ("offset", "n", "g", "keyframe")} | {
        "topic": names.texts(columns["topic"]),
        "kafka_topic": of_kafka.texts(columns["kafka_topic"]),
        "topic_id": of_kafka.texts(columns["topic_id"]),
        "partition": pa.array(columns["partition"], pa.int32()),
        "crc32": pa.array(columns["crc"]),
        "entries": _entries([logged.stamped for logged in batches], names),
    }
    given |= _of_batch(batches)
    return _table("events", batches[0].stamped.domain, len(columns["g"]), given)


def _of_batch(batches: Sequence[LoggedBatch]) -> dict[str, pa.Array]:
    """Returns the batch-level columns, repeated for each event."""
    per_batch = _arrays(
        "events",
        {
            "batch": [logged.stamped.batch for logged in batches],
            "incarnation": [logged.stamped.incarnation for logged in batches],
            "batch_time": [logged.stamped.time_ms * 1000 for logged in batches],
            "stamped_time": [logged.time_ms * 1000 for logged in batches],
            "stamps_partition": [logged.stamped.partition for logged in batches],
            "stamps_offset": [logged.offset for logged in batches],
        },
    )
    batch = pa.array(np.repeat(np.arange(len(batches)), [len(logged.stamped.rows) for logged in batches]))
    return {name: values.take(batch) for name, values in per_batch.items()}


def _entries(batches: Sequence[StampedBatch], names: "_Codes") -> pa.Array:
    counts = [len(stamped.rows.entry_topic) for stamped in batches]
    shifts = np.cumsum([0, *counts])
    starts = [stamped.rows.entry_start[:-1] + shift for stamped, shift in zip(batches, shifts[:-1], strict=True)]
    topic = np.concatenate([_of_topics(stamped, "entry_topic", names.code) for stamped in batches])
    n = np.concatenate([stamped.rows.entry_n for stamped in batches])
    offsets = pa.array(np.concatenate([*starts, shifts[-1:]]), pa.int32())
    return pa.MapArray.from_arrays(offsets, names.texts(topic), pa.array(n))


def _batch_columns(logged: LoggedBatch, names: "_Codes", of_kafka: "_Codes") -> dict[str, npt.NDArray[Any]]:
    rows = logged.stamped.rows
    return {
        "topic": _of_topics(logged.stamped, "topic", names.code),
        **{name: values[rows.source] for name, values in _of_sources(logged.stamped.sources, of_kafka).items()},
        "offset": rows.offset,
        "n": rows.n,
        "g": rows.g,
        "crc": rows.crc,
        "keyframe": rows.keyframe,
    }


def _of_sources(sources: Sequence[Source], of_kafka: "_Codes") -> dict[str, Ints]:
    """Returns the PLACE columns of each event partition, with names and ids as dictionary codes."""
    return {
        "kafka_topic": np.array([of_kafka.code(source.topic) for source in sources], np.int64),
        "topic_id": np.array([of_kafka.code(source.topic_id) for source in sources], np.int64),
        "partition": np.array([source.partition for source in sources], np.int64),
    }


def _of_topics(stamped: StampedBatch, column: str, number: Callable[[str], int]) -> Ints:
    """Maps a column of topic ids to numbers, calling `number` once per topic name."""
    ids = np.array(sorted(stamped.names), dtype=np.int64)
    numbers: Ints = np.array([number(stamped.names[topic]) for topic in ids.tolist()], dtype=np.int64)
    used: Ints = getattr(stamped.rows, column)
    return numbers[np.searchsorted(ids, used)]


class _Codes:
    """A dictionary encoder that builds string columns without a Python step for each row."""

    def __init__(self) -> None:
        self._codes: dict[str, int] = {}

    def code(self, text: str) -> int:
        return self._codes.setdefault(text, len(self._codes))

    def texts(self, codes: Ints, nulls: npt.NDArray[np.bool_] | None = None) -> pa.Array:
        known = pa.array(list(self._codes), pa.string())
        return pa.DictionaryArray.from_arrays(pa.array(codes, pa.int32(), mask=nulls), known).dictionary_decode()


def event_ranges(events: pa.Table) -> dict[Source, tuple[int, int]]:
    """Returns the offset range, with an exclusive end, that `events` covers in each event partition."""
    keys = list(RECORD_KEY[:-1])
    found = events.group_by(keys).aggregate([("offset", "min"), ("offset", "max")]).to_pylist()
    return {Source(*(row[key] for key in keys)): (row["offset_min"], row["offset_max"] + 1) for row in found}


def event_times(times_ms: Ints) -> pa.Array:
    """Converts records' timestamps to a column. One that overflows 64 bits in microseconds is null."""
    max_ms = np.iinfo(np.int64).max // 1000
    return pa.array(times_ms * 1000, mask=(times_ms > max_ms) | (times_ms < -max_ms)).cast(TIME)


def batch_rows(batches: Sequence[LoggedBatch], events: Sequence[int | None]) -> pa.Table:
    """Returns rows for `batches`, with these numbers of events."""
    stamped = [logged.stamped for logged in batches]
    given: dict[str, list[Any]] = {
        "stamps_partition": [one.partition for one in stamped],
        "events": list(events),
        "batch_time": [one.time_ms * 1000 for one in stamped],
        "stamped_time": [logged.time_ms * 1000 for logged in batches],
        "next_offsets": [
            [
                {"kafka_topic": topic, "topic_id": topic_id, "partition": part, "next_offset": offset}
                for (topic, topic_id, part), offset in sorted(one.next_offsets.items())
            ]
            for one in stamped
        ],
        "stamps_offset": [logged.offset for logged in batches],
        "next_stamps_offset": [logged.next_offset for logged in batches],
    }
    same = (
        "partitions",
        "incarnation",
        "batch",
        "cut",
        "min_subscriptions",
        "g",
        "control_g",
        "previous_digest",
        "digest",
    )
    given |= {name: [getattr(one, name) for one in stamped] for name in same}
    return _table("batches", stamped[0].domain, len(batches), _arrays("batches", given))


# --- cuts -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class LoggedCut:
    """A cut that became valid with the record at `offset`."""

    cut: Cut
    is_key: bool
    time_ms: int
    offset: int

    @property
    def bytes(self) -> int:
        """The approximate memory of its row in `cuts`."""
        names = np.array([_name_bytes(source) for source in self.cut.sources], dtype=np.int64)
        taken = int(names[self.cut.source_index].sum()) + _TAKEN_BYTES * len(self.cut.source_index)
        return _ROW_BYTES + taken + sum(map(len, self.cut.topic_order))


class CutsReader:
    """Reads cuts in log order, starting at a key cut."""

    def __init__(self, *, domain: str) -> None:
        self._assembler = CutsAssembler(domain=domain)

    def add(self, record: LogRecord) -> Iterator[LoggedCut]:
        """Adds the next record and yields the cuts that become valid. Raises the errors of `CutsAssembler.add`."""
        for cut in self._assembler.add(record.value, record.headers):
            is_key = is_key_cut(record.headers) and str(cut.cut).encode() == record.headers["cut"]
            yield LoggedCut(cut=cut, is_key=is_key, time_ms=record.time_ms, offset=record.offset)


def cut_rows(cuts: Sequence[LoggedCut]) -> pa.Table:
    """Returns rows for `cuts`."""
    given: dict[str, list[Any]] = {
        "cut": [logged.cut.cut for logged in cuts],
        "incarnation": [logged.cut.incarnation for logged in cuts],
        "slices": [len(logged.cut.slice_start) - 1 for logged in cuts],
        "topic_order": [list(logged.cut.topic_order) for logged in cuts],
        "is_key": [logged.is_key for logged in cuts],
        "cut_time": [logged.time_ms * 1000 for logged in cuts],
        "cuts_offset": [logged.offset for logged in cuts],
    }
    columns = _arrays("cuts", given) | {"taken": _taken([logged.cut for logged in cuts])}
    columns["slice_times"] = pa.array([logged.cut.times for logged in cuts], _TYPES["ARRAY<BIGINT>"])
    return _table("cuts", cuts[0].cut.domain, len(cuts), columns)


def _taken(cuts: Sequence[Cut]) -> pa.Array:
    of_kafka, starts = _Codes(), np.cumsum([0, *(len(cut.source_index) for cut in cuts)])
    of_cuts = [_of_sources(cut.sources, of_kafka) for cut in cuts]

    def each(values: Callable[[Cut], Ints]) -> Ints:
        return np.concatenate([values(cut) for cut in cuts])

    def named(name: str) -> Ints:
        return np.concatenate([found[name][cut.source_index] for found, cut in zip(of_cuts, cuts, strict=True)])

    columns = {
        "slice": pa.array(each(lambda cut: cut.slice_of), pa.int32()),
        "kafka_topic": of_kafka.texts(named("kafka_topic")),
        "topic_id": of_kafka.texts(named("topic_id")),
        "partition": pa.array(named("partition"), pa.int32()),
        "begin_offset": pa.array(each(lambda cut: cut.begin)),
        "end_offset": pa.array(each(lambda cut: cut.begin + cut.count)),
    }
    parts = pa.StructArray.from_arrays(list(columns.values()), fields=list(_TAKEN.value_type))
    return pa.ListArray.from_arrays(pa.array(starts, pa.int32()), parts, type=_TAKEN)


# --- grants -----------------------------------------------------------------------------------------------------------


def subscription_rows(domain: str, answers: Sequence[tuple[LogRecord, Answer]]) -> pa.Table:
    """Returns rows for `subscriptions`."""
    columns: dict[str, list[Any]] = {name: [] for name in TABLES["subscriptions"].names if name != "domain"}
    for record, answer in answers:
        clock, lost = getattr(answer, "clock", None), getattr(answer, "lost", None)
        row = {
            "subscriber": answer.id,
            "kind": _KINDS[type(answer)],
            "control_offset": answer.offset,
            "clock": sorted(clock.items()) if clock is not None else None,
            "kafka_topic": getattr(answer, "topic", None),
            "lost": _lost(lost) if lost is not None else None,
            "answered_time": record.time_ms * 1000,
            "grants_offset": record.offset,
        }
        for name, column in columns.items():
            column.append(row[name] if name in row else getattr(answer, name, None))
    return _table("subscriptions", domain, len(answers), _arrays("subscriptions", columns))


def _lost(lost: Mapping[int, tuple[int, int]]) -> list[dict[str, int]]:
    return [
        {"partition": partition, "begin_offset": begin, "end_offset": end}
        for partition, (begin, end) in sorted(lost.items())
    ]


# --- receipts ---------------------------------------------------------------------------------------------------------


def decode_receipt(domain: str, record: LogRecord) -> Receipts:
    """Decodes a receipts record. Raises WireError if it is malformed or belongs to another domain."""
    receipts = decode_receipts(record.value, record.headers)
    if receipts.domain != domain:
        raise WireError(f"it belongs to domain {receipts.domain}")
    return receipts


def has_federation_notice(receipts: Receipts) -> bool:
    """Returns whether a federation's subscriber reports a loss that is not a stamped event."""
    return receipts.nonce.startswith("sites") and not receipts.n.all()


def receipts_bytes(receipts: Receipts) -> int:
    """Returns the approximate memory of the receipts' rows in `deliveries`."""
    row = _ROW_BYTES + len(receipts.domain) + len(receipts.id) + len(receipts.nonce)
    row += sum(_text_bytes(getattr(receipts, name) or "") for name in LABELS)
    topics = np.array([_text_bytes(name) for name in receipts.topics])
    sources = np.array([_name_bytes(source) for source in receipts.sources])
    errors = np.array([_text_bytes(name) for name in receipts.errors])
    names = topics[receipts.topic].sum() + sources[receipts.source].sum() + errors[receipts.error].sum()
    return len(receipts) * row + int(names)


def delivery_rows(receipts: Sequence[tuple[LogRecord, Receipts]]) -> pa.Table:
    """Returns rows for `deliveries`."""
    texts, given = _Codes(), [one for _, one in receipts]
    of_kafka = [_of_sources(one.sources, texts) for one in given]
    sizes = [len(one) for one in given]

    def joined(name: str) -> Ints:
        return np.concatenate([getattr(one, name) for one in given])

    def each(values: Iterable[int]) -> Ints:
        return np.repeat(np.fromiter(values, np.int64, len(given)), sizes)

    def of_source(name: str) -> Ints:
        return np.concatenate([found[name][one.source] for found, one in zip(of_kafka, given, strict=True)])

    topic = np.concatenate([np.array([texts.code(name) for name in one.topics], np.int64)[one.topic] for one in given])
    subscriber, nonce = (each(texts.code(getattr(one, name)) for one in given) for name in ("id", "nonce"))
    # An inferred row is marked as redelivered only for the audits of earlier releases.
    tag = (joined("redelivered") & ~joined("inferred")) + 2 * joined("lost").astype(np.int64)
    tag[np.flatnonzero(joined("compacted"))] = _TAGS.index("compacted")
    tag[np.flatnonzero(joined("out_of_order") & (tag == 0))] = _TAGS.index("out_of_order")

    columns = {name: pa.array(joined(name)) for name in ("generation", "offset", "n", "g")} | {
        "subscriber": texts.texts(subscriber),
        "nonce": texts.texts(nonce),
        "delivery_index": pa.array(joined("index")),
        "topic": texts.texts(topic),
        "kafka_topic": texts.texts(of_source("kafka_topic")),
        "topic_id": texts.texts(of_source("topic_id")),
        "partition": pa.array(of_source("partition"), pa.int32()),
        "tag": pa.array(_TAGS).take(pa.array(tag)),
        "delivered_time": pa.array(joined("delivered_ms") * 1000).cast(TIME),
        "receipt_time": pa.array(each(record.time_ms * 1000 for record, _ in receipts)).cast(TIME),
        "receipts_partition": pa.array(each(record.partition for record, _ in receipts), pa.int32()),
        "receipts_offset": pa.array(each(record.offset for record, _ in receipts)),
    }
    return _table("deliveries", given[0].domain, sum(sizes), columns | _outcomes(given) | _replica_columns(given))


def _outcomes(receipts: Sequence[Receipts]) -> dict[str, pa.Array]:
    """Returns the columns that subscribers before 0.7.0 do not report. They are null for those."""

    def joined(name: str) -> Ints:
        return np.concatenate([getattr(one, name) for one in receipts])

    is_old = np.repeat([not one.has_outcomes for one in receipts], [len(one) for one in receipts])
    flags = {name: pa.array(joined(name), mask=is_old) for name in ("inferred", "out_of_order", "before_grant")}

    names, outcome = _Codes(), joined("outcome")
    error = np.concatenate([np.array([names.code(name) for name in one.errors])[one.error] for one in receipts])
    return flags | {
        "outcome": pa.array(OUTCOMES).take(pa.array(outcome)),
        "attempts": pa.array(joined("attempts"), pa.int32(), mask=outcome == Outcome.UNKNOWN),
        "error": names.texts(error, nulls=joined("error") == 0),
    }


def has_replica_columns(receipts: Receipts) -> bool:
    """Returns whether a record's rows have any of the columns by which replicas are compared."""
    return bool(_replica_columns([receipts]))


def _replica_columns(receipts: Sequence[Receipts]) -> dict[str, pa.Array]:
    """Returns the columns by which replicas are compared, as far as any receipt has them."""
    columns, sizes = {}, [len(one) for one in receipts]
    for name in LABELS:
        if any(labels := [getattr(one, name) for one in receipts]):
            columns[name] = pa.array(labels, pa.string()).take(pa.array(np.repeat(np.arange(len(sizes)), sizes)))

    for name in DIGESTS if any(len(one.digest) for one in receipts) else ():
        parts = [getattr(one, name) if len(one.digest) else np.full(len(one), NO_DIGEST) for one in receipts]
        values = np.concatenate(parts)
        columns[name] = pa.array(values, mask=values == NO_DIGEST)
    return columns


# --- rows -------------------------------------------------------------------------------------------------------------


def _arrays(table: str, columns: Mapping[str, Sequence[Any]]) -> dict[str, pa.Array]:
    return {name: pa.array(values, SCHEMAS[table].field(name).type) for name, values in columns.items()}


def _table(table: str, domain: str, size: int, columns: Mapping[str, pa.Array]) -> pa.Table:
    """Builds a table with its columns in schema order. Missing columns are null."""
    schema = SCHEMAS[table]
    given = {"domain": pa.repeat(pa.scalar(domain), size), **columns}
    return pa.table([given[f.name] if f.name in given else pa.nulls(size, f.type) for f in schema], schema=schema)
