"""Sorts a batch, and counts its events for the topic managers (see "The three steps" in docs/internals/protocol.md).

This needs no state, so the batches of one trigger are tallied in parallel. The topic managers receive only the tally.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.errors import StateError
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.order import SliceFalls, pi_order, ranks_by_name
from totalorder.sequencer.wire.arrays import Ints, numbered, present
from totalorder.sequencer.wire.control import BadRequest, Claim, Retire, claim_in, may_be_kind, parse_request
from totalorder.sequencer.wire.signing import Signatures
from totalorder.sequencer.wire.stamps import DIGEST_BYTES, KafkaTopic

MAX_NAMED_UNROUTABLE = 20
"""How many unroutable events of a batch are named by topic, partition and offset. All of them are counted."""
_NOTHING = np.zeros(0, dtype=np.int64)
_NO_OFFSET = np.iinfo(np.int64).max


class Run(NamedTuple):
    """The counts of the events between two requests.

    `count` is the number of events of each `topic`, and `last` the index of its last event in the run. `end` is the
    offset after the last event of each `source`. Both refer to the tables of the tally.
    """

    size: int
    topic: Ints
    count: Ints  # type: ignore[assignment]
    last: Ints
    source: Ints
    end: Ints


_EMPTY = Run(0, _NOTHING, _NOTHING, _NOTHING, _NOTHING, _NOTHING)


class Unroutable(NamedTuple):
    """The events that name no pub/sub topic: their number, the first few, and the offset after each source's last."""

    size: int
    named: tuple[tuple[str, int, int], ...]
    source: Ints
    end: Ints


@dataclass(frozen=True, kw_only=True)
class Tally:
    """What the topic managers need to know of a batch. Its size depends on its topics and requests, not its events.

    Attributes:
        cut: The number of the batch's cut.
        kafka_topics: The event topics, except those that were left out as retired.
        sources: Two rows with each event partition's index into `kafka_topics`, and its number.
        first: The lowest offset of each event partition.
        topics: The pub/sub topics of the events that get a position.
        requests: The offset and value of each request, in order.
        runs: The runs before, between and after the requests.
        claims: The claims by control offset. They only coordinate sequencers, and get no position.
        unroutable: The events that get no position because they name no pub/sub topic.
        late: The number of events that get no position because their Kafka topic is retired.
        digest: The hash of the events that get a position, in order. It depends on nothing that their stamps omit.
    """

    cut: int
    kafka_topics: tuple[KafkaTopic, ...]
    sources: Ints
    first: Ints
    topics: tuple[str, ...]
    requests: tuple[tuple[int, bytes], ...]
    runs: tuple[Run, ...]
    claims: Mapping[int, Claim]
    unroutable: Unroutable
    late: int
    digest: bytes

    @property
    def is_batch(self) -> bool:
        """Whether the cut has anything but claims and the events of topics that were retired before it."""
        return bool(self.requests) or len(self.first) > 0


@dataclass(frozen=True, kw_only=True)
class Events:
    """The events that get a position, in total order. `topic` and `source` are indexes into the tally's tables."""

    topic: npt.NDArray[Any]
    source: npt.NDArray[Any]
    offset: Ints
    crc: npt.NDArray[np.uint32]
    digest: bytes


def tally(
    batch: Batch,
    control: str,
    *,
    signatures: Signatures | None = None,
    retired: Collection[KafkaTopic] = (),
    ranks: Mapping[KafkaTopic, int] | None = None,
) -> tuple[Tally, Events]:
    """Sorts and counts a batch. The result does not depend on the order of its rows.

    Args:
        batch: The records of one cut.
        control: The name of the control topic.
        signatures: The keys that requests must be signed with, if any.
        retired: The Kafka topics that were retired before the batch, as far as the caller knows them.
        ranks: The ranks in the state before the batch. Only a version 1 cut needs them.

    Raises:
        StateError: The slices contradict the offsets.
    """
    claimed = {row: claim for row, value in batch.control.items() if (claim := claim_in(value)) is not None}
    claims = {int(batch.offset[row]): claim for row, claim in claimed.items()}
    batch = batch.without(list(claimed))
    late = np.flatnonzero(_of_topics(batch, retired)).tolist() if retired else []
    batch = batch.without(late)

    order = _in_pi(batch, control, ranks or {}) if len(batch.offset) else _NOTHING
    is_control = np.zeros(len(order), dtype=np.bool_)
    is_control[list(batch.control)] = True
    at_requests = np.flatnonzero(is_control[order]) if batch.control else _NOTHING
    is_late = _late_in_batch(batch, order, at_requests, signatures) & ~is_control
    has_position = (batch.topic >= 0) & ~is_late
    at_events = np.flatnonzero(has_position[order])
    rows = order[at_events]

    kafka_topics = tuple(sorted(one for one in batch.kafka_topics if one.name != control and one not in retired))
    sources, source_of, stamped = _sources(batch, kafka_topics, ~is_control, has_position)
    topics, topic = _topics(batch.topics, batch.topic[rows])
    source, offset = source_of[batch.source[rows]], batch.offset[rows]
    bounds = [0, *at_events.searchsorted(at_requests).tolist(), len(rows)]
    sizes = len(topics), sources.shape[1]
    runs = tuple(_run(topic[a:b], source[a:b], offset[a:b], *sizes) for a, b in pairwise(bounds))

    first = np.full(len(batch.sources), _NO_OFFSET)
    np.minimum.at(first, batch.source, batch.offset)
    used = np.flatnonzero(source_of >= 0)
    columns = _narrow(topic, len(topics)), _narrow(source, stamped), offset, batch.crc[rows].astype("<u4")
    digest = _digest(topics, kafka_topics, sources[:, :stamped], bounds, columns)
    counted = Tally(
        cut=batch.cut,
        kafka_topics=kafka_topics,
        sources=sources,
        first=first[used[source_of[used].argsort()]],
        topics=topics,
        requests=tuple((int(batch.offset[row]), batch.control[row]) for row in order[at_requests].tolist()),
        runs=runs,
        claims=claims,
        unroutable=_unroutable(batch, np.flatnonzero(~(has_position | is_control | is_late)), source_of),
        late=len(late) + int(np.count_nonzero(is_late)),
        digest=digest,
    )
    return counted, Events(topic=columns[0], source=columns[1], offset=offset, crc=columns[3], digest=digest)


def _of_topics(batch: Batch, topics: Collection[KafkaTopic]) -> npt.NDArray[np.bool_]:
    """Returns a flag for each row: whether it belongs to one of these Kafka topics."""
    return np.array([source.kafka_topic in topics for source in batch.sources], np.bool_)[batch.source]


def _in_pi(batch: Batch, control: str, known: Mapping[KafkaTopic, int]) -> Ints:
    """Returns the rows in total order."""
    topics, (code, partitions) = batch.kafka_topics, batch.source_table
    ranks = ranks_by_name(topics)
    if not batch.by_slice:  # A version 1 cut ranks the topics by when the domain first saw them.
        ranks = np.array([known.get(topic, len(known) + rank) for topic, rank in zip(topics, ranks, strict=True)])
    listed = {name: at for at, name in enumerate(batch.topic_order)} | {control: -1}
    precedences = np.array([listed.get(topic.name, len(batch.topic_order)) for topic in topics], np.int64)
    try:
        return pi_order(
            slice_=batch.slice,
            rank=ranks[code][batch.source],
            precedence=precedences[code][batch.source],
            partition=partitions[batch.source],
            offset=batch.offset,
            timestamp_ms=batch.timestamp_ms,
            time_ms=None if batch.by_slice else batch.time_ms,
        )
    except SliceFalls as fall:
        topic, partition, offset = _coordinates(batch, fall.row)
        raise StateError(
            f"Slices are out of order: offset {offset} of {topic}[{partition}] is in slice "
            f"{batch.slice[fall.row]} of cut {batch.cut}, but an earlier offset is in a later slice",
            remedy="This is a bug in totalorder. Please report it and include that cut's record from the cuts topic",
        ) from None


def _late_in_batch(
    batch: Batch, order: Ints, at_requests: Ints, signatures: Signatures | None
) -> npt.NDArray[np.bool_]:
    """Returns a flag for each row of a topic that the batch retires, if it follows the request or is unroutable."""
    is_late = np.zeros(len(order), dtype=np.bool_)
    for at in at_requests.tolist():
        if (topic := _retired_by(batch.control[int(order[at])], signatures)) is not None:
            is_affected = batch.topic < 0
            is_affected[order[at:]] = True
            is_late |= is_affected & _of_topics(batch, [topic])
    return is_late


def _retired_by(value: bytes, signatures: Signatures | None) -> KafkaTopic | None:
    """Returns the Kafka topic that a control record retires, or None if it is not a valid retire request."""
    if not may_be_kind(b"retire", value):
        return None
    try:
        request = parse_request(value, signatures)
    except BadRequest:
        return None
    return KafkaTopic(request.topic, request.topic_id) if isinstance(request, Retire) else None


def _sources(
    batch: Batch,
    kafka_topics: Sequence[KafkaTopic],
    is_event: npt.NDArray[np.bool_],
    has_position: npt.NDArray[np.bool_],
) -> tuple[Ints, Ints, int]:
    """Returns `Tally.sources`, each of the batch's sources' index in it or -1, and how many have stamps.

    Those with stamps come first, so that their indexes do not depend on the others.
    """
    code_of = {topic: code for code, topic in enumerate(kafka_topics)}
    codes = np.array([code_of.get(topic, -1) for topic in batch.kafka_topics], np.int64)
    table = np.array([codes[batch.source_table[0]], batch.source_table[1]])
    is_unstamped = np.ones(len(batch.sources), dtype=np.bool_)
    is_unstamped[batch.source[has_position]] = False
    used = present(batch.source[is_event], size=len(batch.sources))
    used = used[np.lexsort((table[1, used], table[0, used], is_unstamped[used]))]
    index = np.full(len(batch.sources), -1)
    index[used] = np.arange(len(used))
    return table[:, used], index, int(np.count_nonzero(~is_unstamped))


def _topics(names: Sequence[str], column: Ints) -> tuple[tuple[str, ...], Ints]:
    """Returns the sorted names that a column uses, and the column as indexes into them."""
    used = sorted(present(column, size=len(names)).tolist(), key=names.__getitem__)
    index = np.zeros(len(names), dtype=np.int64)
    index[used] = np.arange(len(used))
    return tuple(map(names.__getitem__, used)), index[column]


def _run(topic: Ints, source: Ints, offset: Ints, topics: int, sources: int) -> Run:
    if not len(topic):
        return _EMPTY
    distinct, index = numbered(topic, size=topics)
    last = np.zeros(len(distinct), dtype=np.int64)
    np.maximum.at(last, index, np.arange(len(topic)))
    return Run(len(topic), distinct, np.bincount(index), last, *_ends(source, offset, sources))


def _ends(source: Ints, offset: Ints, sources: int) -> tuple[Ints, Ints]:
    """Returns the distinct sources, and the offset after the last record of each."""
    distinct, index = numbered(source, size=sources)
    last = np.zeros(len(distinct), dtype=np.int64)
    np.maximum.at(last, index, offset)
    return distinct, last + 1


def _unroutable(batch: Batch, rows: Ints, source_of: Ints) -> Unroutable:
    if not len(rows):
        return Unroutable(0, (), _NOTHING, _NOTHING)
    code, partitions = batch.source_table[:, batch.source[rows]]
    first = rows[np.lexsort((batch.offset[rows], partitions, ranks_by_name(batch.kafka_topics)[code]))]
    named = tuple(_coordinates(batch, row) for row in first[:MAX_NAMED_UNROUTABLE].tolist())
    return Unroutable(len(rows), named, *_ends(source_of[batch.source[rows]], batch.offset[rows], len(source_of)))


def _coordinates(batch: Batch, row: int) -> tuple[str, int, int]:
    topic, _, partition = batch.sources[int(batch.source[row])]
    return topic, partition, int(batch.offset[row])


def _narrow(column: Ints, size: int) -> npt.NDArray[Any]:
    return column.astype("<u1" if size <= 1 << 8 else "<u2" if size <= 1 << 16 else "<u4")


def _digest(
    topics: Sequence[str],
    kafka_topics: Sequence[KafkaTopic],
    sources: Ints,
    bounds: Sequence[int],
    columns: Sequence[npt.NDArray[Any]],
) -> bytes:
    used, code = numbered(sources[0], size=len(kafka_topics))
    head = [topics, [kafka_topics[at] for at in used.tolist()], code.tolist(), sources[1].tolist(), bounds]
    digest = blake2b(json.dumps(head, separators=(",", ":")).encode(), digest_size=DIGEST_BYTES)
    for column in columns:
        digest.update(column.astype(column.dtype.newbyteorder("<"), copy=False).data)
    return digest.digest()
