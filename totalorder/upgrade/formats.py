"""Decodes the formats of the first release: domain.json 3, state 2, stamps 2, grants 1, positions 1 and receipts 1.

Each differs from a later version in only a few fields. These functions rewrite those fields and pass the result to the
current decoder, so old data gets the same validation as new data.
"""

import hashlib
import json
import struct
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
import pyarrow as pa
import zstandard

from totalorder.errors import StateError, WireError
from totalorder.sequencer.packing import pack, readable, unpack
from totalorder.sequencer.state import EngineConfig, Shard, decode_shard
from totalorder.sequencer.wire.arrays import differences, to_planes
from totalorder.sequencer.wire.control import Answer, decode_answer
from totalorder.sequencer.wire.limits import MAX_ANSWER_BYTES, MAX_RAW_PART_BYTES, MAX_STATE_UNITS
from totalorder.sequencer.wire.position import SavedPosition, decode_saved
from totalorder.sequencer.wire.receipts import METADATA, Receipts
from totalorder.sequencer.wire.receipts_decoder import decode_receipts
from totalorder.sequencer.wire.safe_json import parse_json
from totalorder.sequencer.wire.stamps import DIGEST_BYTES, Source, StampedBatch, StampRows
from totalorder.sequencer.wire.stamps_codec import decode_part, unpacked

RECORD_VERSION, STATE_VERSION, STAMPS_VERSION, GRANTS_VERSION, POSITIONS_VERSION, RECEIPTS_VERSION = 3, 2, 2, 1, 1, 1
TopicIds = Mapping[str, str]
"""Kafka's id of each topic, by name. The first release stopped if a topic was recreated, so a name has only one."""
_HOT_FIELDS = {"batch", "g", "control_g", "digests", "owed", "rekey", "opening"}
_COLD_FIELDS = {"config", "kafka_topics", "sources", "topics", "subscriptions"}
_ROW_COLUMNS = 7
_MALFORMED = (
    *(zstandard.ZstdError, pa.ArrowException, struct.error, OSError, StopIteration),
    *(ValueError, KeyError, TypeError, AttributeError, IndexError, OverflowError, RecursionError),
)


@contextmanager
def _decoding(what: str) -> Iterator[None]:
    try:
        yield
    except _MALFORMED as error:
        raise WireError(
            f"Cannot read {what} of the earlier release: {error!r:.200}",
            remedy="Check whether another client writes to the domain's topics",
        ) from None


def _source(ids: TopicIds, topic: str, partition: int) -> Source:
    return Source(topic, ids[topic], partition)


# --- the checkpoint ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class OldRecord:
    """The contents of `domain.json`. `topic_ids` covers the event topics and the domain's own topics."""

    config: EngineConfig
    fixed: Mapping[str, Any]
    shards: int
    starts: Mapping[Source, int]
    topic_ids: TopicIds

    @classmethod
    def decode(cls, content: Mapping[str, Any], where: str) -> Self:
        """Parses the file's JSON content. Raises StateError if it is damaged."""
        try:
            fixed, ids = dict(content["fixed"]), dict(content["topic_ids"])
            shards = int(fixed.pop("shards"))
            return cls(
                config=EngineConfig(identity=content["identity"], incarnation=content["incarnation"], **fixed),
                fixed=fixed,
                shards=shards,
                starts={_source(ids, topic, part): int(offset) for topic, part, offset in content["starts"]},
                topic_ids=ids,
            )
        except _MALFORMED as error:
            raise StateError(
                f"Checkpoint file is damaged: {where} ({error!r:.200})", remedy="Restore the checkpoint from a backup"
            ) from None


def old_plan(text: str, ids: TopicIds) -> tuple[int, dict[Source, int]]:
    """Returns the time and the end offsets of a batch from its entry in Spark's offset log."""
    with readable("entry in Spark's offset log"):
        _, metadata, offsets, *_ = text.splitlines()
        ends = {
            _source(ids, topic, int(partition)): int(offset)
            for topic, partitions in json.loads(offsets).items()
            for partition, offset in partitions.items()
        }
        return int(json.loads(metadata)["batchTimestampMs"]), ends


def old_state(hot: bytes, cold: bytes, ids: TopicIds) -> Shard:
    """Decodes a shard's two values from the state store. Raises StateError if they are damaged or do not match."""
    if hot[:DIGEST_BYTES] != hashlib.blake2b(cold, digest_size=DIGEST_BYTES).digest():
        raise StateError(
            "Corrupt state: its hot and cold parts belong to different batches",
            remedy="Restore the checkpoint from a backup",
        )
    counters = unpack(b"TOhs", STATE_VERSION, hot[DIGEST_BYTES:], "hot state", _HOT_FIELDS, MAX_STATE_UNITS)
    header, arrays = unpack(b"TOcs", STATE_VERSION, cold, "cold state", _COLD_FIELDS, MAX_STATE_UNITS)
    with readable("cold state"):
        header |= {"kafka_topics": [[name, ids[name]] for name in header["kafka_topics"]], "retired": []}
    return decode_shard(pack(b"TOhs", 3, *counters), pack(b"TOcs", 3, header, arrays))


# --- stamps -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class OldBatch:
    """A batch of one stamps partition.

    Attributes:
        stamped: The stamps, with their old digests. Its sources are only those that its rows refer to.
        frontier: The next offset of every event partition that the domain had read by the end of the batch.
    """

    stamped: StampedBatch
    frontier: Mapping[Source, int]


def old_batch(values: Sequence[bytes | None], ids: TopicIds) -> OldBatch:
    """Decodes and joins the parts of a batch. Raises WireError if they do not match their digest."""
    with _decoding("a stamps record"):
        first, *others = (_old_part(value or b"", ids) for value in values)
        parts = [part.stamped for part in (first, *others)]
        names = {topic: name for part in parts for topic, name in part.names.items()}
        whole = replace(first, stamped=replace(first.stamped, names=names, rows=_joined([each.rows for each in parts])))
        if _old_digest(whole) != whole.stamped.digest:
            raise ValueError(f"batch {whole.stamped.batch} does not match its digest")
        return whole


def _old_part(value: bytes, ids: TopicIds) -> OldBatch:
    """Version 4 moved the sources from the head to three leading columns, and added the cut number."""
    head, planes = unpacked(value, _bytes_of_columns)
    frontier = {_source(ids, topic, partition): offset for topic, partition, offset in head["next_offsets"]}
    sources = [_source(ids, topic, partition) for topic, partition in head["sources"]]
    topics = {topic: index for index, topic in enumerate(dict.fromkeys(source.kafka_topic for source in sources))}
    columns = (
        differences(np.array([topics[source.kafka_topic] for source in sources], dtype=np.int64), 0),
        differences(np.array([source.partition for source in sources], dtype=np.int64), 0),
        np.array([frontier[source] for source in sources], dtype=np.int64),
    )
    head |= {"cut": head["batch"], "kafka_topics": list(topics), "sources": len(sources)}
    text = json.dumps(head | {"widths": [8, 8, 8, *head["widths"]], "next_offsets": None}).encode()
    raw = b"".join([struct.pack("<I", len(text)), text, *(to_planes(column, 8) for column in columns), planes])
    return OldBatch(stamped=decode_part(zstandard.compress(raw, 1)), frontier=frontier)


def _bytes_of_columns(head: Mapping[str, Any]) -> int:
    widths = head["widths"]
    return int(head["rows"] * sum(widths[:_ROW_COLUMNS]) + head["entries"] * sum(widths[_ROW_COLUMNS:]))


def _joined(parts: Sequence[StampRows]) -> StampRows:
    if len(parts) == 1:
        return parts[0]
    columns = {name: np.concatenate([getattr(rows, name) for rows in parts]) for name in vars(parts[0])}
    entries = np.concatenate([np.diff(rows.entry_start) for rows in parts])
    return StampRows(**columns | {"entry_start": np.append(0, np.cumsum(entries))})


def _old_digest(old: OldBatch) -> str:
    stamped, rows = old.stamped, old.stamped.rows
    scalars = ("domain", "partition", "partitions", "incarnation", "batch", "time_ms", "min_subscriptions", "g")
    head = {name: getattr(stamped, name) for name in (*scalars, "control_g")} | {
        "next_offsets": sorted([source.topic, source.partition, end] for source, end in old.frontier.items()),
        "names": sorted(stamped.names.items()),
        "sources": [[source.topic, source.partition] for source in stamped.sources],
        "previous": stamped.previous_digest,
        "sizes": [len(rows), len(rows.entry_topic)],
    }
    digest = hashlib.blake2b(json.dumps(head, separators=(",", ":")).encode(), digest_size=DIGEST_BYTES)
    for column in (rows.topic, rows.n, rows.g, rows.source, rows.offset, rows.crc):
        digest.update(column.astype("<i8").tobytes())
    digest.update(rows.keyframe.astype(np.uint8).tobytes())
    for column in (rows.entry_start, rows.entry_topic, rows.entry_n):
        digest.update(column.astype("<i8").tobytes())
    return digest.hexdigest()


# --- responses, positions and receipts --------------------------------------------------------------------------------


def version_of(value: bytes) -> object:
    """Returns the version of a response or saved position, or None if the value is neither."""
    try:
        return parse_json(value, MAX_ANSWER_BYTES)["v"]
    except _MALFORMED:
        return None


def old_response(value: bytes, ids: TopicIds) -> Answer:
    """Decodes a record of the grants topic. Its stamps offsets are unchanged. Raises WireError."""
    with _decoding("a response"):
        return decode_answer(json.dumps(_response(json.loads(value), ids)).encode())


def _response(content: dict[str, Any], ids: TopicIds) -> dict[str, Any]:
    if content["kind"] == "grant":
        content["next_offsets"] = _with_ids(content["next_offsets"], ids)
    return content | {"v": 2}


def _with_ids(offsets: Sequence[Sequence[Any]], ids: TopicIds) -> list[list[object]]:
    return [[*_source(ids, topic, partition), offset] for topic, partition, offset in offsets]


def old_position(value: bytes, ids: TopicIds, last_g: int) -> SavedPosition:
    """Decodes a saved position. Its stamps offsets are unchanged, and an unknown batch is 0. Raises WireError.

    A process that did not close cleanly recorded no limit on what it had delivered. Its limit becomes `last_g`.
    """
    with _decoding("a saved position"):
        content = json.loads(value)
        content |= {
            "v": 3,
            "sources": _with_ids(content["sources"], ids),
            "pending": [_response(response, ids) for response in content["pending"]],
            "delivered_through": last_g if content["delivered_through"] is None else content["delivered_through"],
        }
        return decode_saved(json.dumps(content).encode())


def old_receipts(value: bytes, ids: TopicIds) -> Receipts:
    """Decodes a receipts record. Version 2 only added topic ids to the sources. Raises WireError."""
    with _decoding("a receipts record"):
        with pa.CompressedInputStream(pa.BufferReader(value), "zstd") as stream:
            raw = stream.read(MAX_RAW_PART_BYTES)
        # The schema message has the directory. The rows after it are untrusted, so the current decoder reads them.
        reader = pa.BufferReader(raw)
        schema = pa.ipc.read_schema(reader)
        directory = parse_json(schema.metadata[METADATA], MAX_RAW_PART_BYTES)
        directory["sources"] = [_source(ids, topic, partition) for topic, partition in directory["sources"]]
        head = schema.with_metadata({METADATA: json.dumps(directory).encode()}).serialize().to_pybytes()
        rewritten = zstandard.compress(head + raw[reader.tell() :], 1)
        return decode_receipts(rewritten, {"kind": b"receipts", "version": b"2"})
