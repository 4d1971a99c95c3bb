"""Recomputes a batch's total order from data in Kafka: its cut, its records and the batch time in its stamps.

This needs neither the sequencer's state nor Spark's write-ahead log, so anyone can verify the job independently (see
docs/internals/protocol.md). `misplaced` reports where the stamps disagree with the recomputed order.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import numpy.typing as npt

from totalorder.errors import Contradiction
from totalorder.sequencer.order import pi_order, ranks_by_name
from totalorder.sequencer.wire.cuts import Cut
from totalorder.sequencer.wire.stamps import KafkaTopic, Source, StampedBatch

Ints = npt.NDArray[np.int64]
RecordId = tuple[Source, int]
"""The partition and offset of an event."""
_OTHERS = "Two sequencers write to this domain, or another program wrote these stamps. Check for another writer"


@dataclass(frozen=True, kw_only=True)
class BatchRecords:
    """All event records of a batch, as columns in any row order. `source` is an index into the cut's sources.

    τ is a running maximum, so missing records can change the computed order.
    """

    source: Ints
    offset: Ints
    timestamp_ms: Ints


def ranked(ranks: Mapping[KafkaTopic, int], stamped: StampedBatch) -> dict[KafkaTopic, int]:
    """Returns the ranks of the Kafka topics after a batch, given the ranks before it.

    A new domain has no ranks. New topics are ranked in byte order of name and id.
    """
    new = {source.kafka_topic for source in stamped.sources} - ranks.keys()
    return {**ranks, **{topic: len(ranks) + at for at, topic in enumerate(sorted(new))}}


def slices_at(cut: Cut, source_index: Ints, offset: Ints) -> Ints:
    """Returns the slice number of each record, or -1 for a record outside the batch."""
    found = np.full(len(offset), -1, dtype=np.int64)
    indexes, ends, numbers = (
        column[cut._by_source] for column in (cut.source_index, cut.begin + cut.count, cut.slice_of)
    )
    for one in np.unique(source_index).tolist():
        rows = np.flatnonzero((source_index == one) & (offset >= cut.begins[one]) & (offset < cut.ends[one]))
        first, last = np.searchsorted(indexes, [one, one + 1])
        found[rows] = numbers[first:last][np.searchsorted(ends[first:last], offset[rows], side="right")]
    return found


def order_of(cut: Cut, records: BatchRecords, *, time_ms: int, ranks: Mapping[KafkaTopic, int]) -> Ints:
    """Returns the row numbers of a batch's records in total order.

    `time_ms` is the batch time, and `ranks` are the ranks after the batch. Only a version 1 cut is ordered by them.

    Raises Contradiction for a record outside the cut or a topic without a rank. The caller must omit records of topics
    that were already retired, which `Retired` responses on the grants topic identify.
    """
    slices = slices_at(cut, records.source, records.offset)
    outside = np.flatnonzero(slices < 0)
    if len(outside):
        raise _outside(cut, _record_id(cut, records, int(outside[0])))
    used = {cut.sources[at].kafka_topic for at in np.unique(records.source).tolist()}
    if unknown := sorted(used - ranks.keys()):
        raise Contradiction(
            f"Topic is missing from the stamps: cut {cut.cut} has records of {unknown[0].name}", remedy=_OTHERS
        )
    rank_of = {topic: at for at, topic in enumerate(cut.topic_order)}
    topics = [source.kafka_topic for source in cut.sources]
    rank = ranks_by_name(topics) if cut.by_slice else np.array([ranks.get(topic, -1) for topic in topics])
    return pi_order(
        slice_=slices,
        rank=rank[records.source],
        precedence=np.array([rank_of.get(source.topic, len(rank_of)) for source in cut.sources])[records.source],
        partition=np.array([source.partition for source in cut.sources])[records.source],
        offset=records.offset,
        timestamp_ms=records.timestamp_ms,
        time_ms=None if cut.by_slice else time_ms,
    )


def misplaced(
    cut: Cut, records: BatchRecords, batch: Sequence[StampedBatch], ranks: Mapping[KafkaTopic, int]
) -> tuple[RecordId, RecordId] | None:
    """Returns two events that the stamps order the wrong way round, or None if the whole batch is in total order.

    `batch` holds the batch from every stamps partition. Raises Contradiction if a stamp is outside the cut, refers to a
    missing record or belongs to another cut.
    """
    stamped = dict(_stamps(batch))
    if {one.cut for one in batch} != {cut.cut} or len({one.batch for one in batch}) != 1:
        raise Contradiction(f"Stamps do not belong to cut {cut.cut}", remedy=_OTHERS)
    order = order_of(cut, records, time_ms=batch[0].time_ms, ranks=ranks)
    record_ids = [_record_id(cut, records, row) for row in order.tolist()]
    if strange := sorted(stamped.keys() - set(record_ids)):
        raise _outside(cut, strange[0])
    in_pi = [record_id for record_id in record_ids if record_id in stamped]
    for first, second in pairwise(in_pi):
        if stamped[first] > stamped[second]:
            return first, second
    return None


def _record_id(cut: Cut, records: BatchRecords, row: int) -> RecordId:
    return cut.sources[int(records.source[row])], int(records.offset[row])


def _stamps(batch: Iterable[StampedBatch]) -> Iterable[tuple[RecordId, int]]:
    for one in batch:
        rows = zip(one.rows.source.tolist(), one.rows.offset.tolist(), one.rows.g.tolist(), strict=True)
        for source, offset, g in rows:
            yield (one.sources[source], offset), g


def _outside(cut: Cut, record_id: RecordId) -> Contradiction:
    (topic, _, partition), offset = record_id
    return Contradiction(
        f"Record is outside the cut: {topic}[{partition}]@{offset} is not in cut {cut.cut}", remedy=_OTHERS
    )
