"""A *run*: the events of consecutive slices, which are ordered in one sort."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from totalorder.kafka.block import EMPTY, Ints, RecordBlock
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.fetch.topic_names import topics_of
from totalorder.subscriber.live.ordering import run_kernel
from totalorder.subscriber.live.ordering.keys import OFFSET, TAU, TIME, UNKNOWN, unknown_keys
from totalorder.subscriber.live.ordering.slices import QueuedSlice
from totalorder.subscriber.live_position import Key

Blocks = Mapping[Source, list[RecordBlock]]
"""Records of several partitions, each in log order."""
Row = tuple[tuple[Any, ...], Source, int, int, Key]
"""An event's fields from `topic` to `timestamp_ms`, its partition and offset, the crc32 of its value, and its key."""
_ROWS = 8
"""How many rows are built at a time. The events after the first are usually taken as a block."""
_NO_EVENTS = EventColumns(EMPTY, EMPTY.offsets, (), EMPTY.offsets, ())
_NO_KEYS = unknown_keys(0)


class Run:
    """A queue of events with their keys. `left` is the number of those that are not taken."""

    __slots__ = ("_events", "_keys", "_rows", "left")

    def __init__(self, events: EventColumns = _NO_EVENTS, keys: Ints = _NO_KEYS) -> None:
        self._events = events
        self._keys = keys
        self.left = len(keys)
        self._rows: Iterator[Row] = iter(())

    def time_ms(self, index: int = 0) -> int:
        """Return the slice time of an event, counting from the next."""
        return self._keys.item(index - self.left, TIME)

    def count_through(self, time_ms: int) -> int:
        """Return the number of events with a slice time up to this."""
        if not self.left or self.time_ms(self.left - 1) <= time_ms:
            return self.left
        return int(self._keys[-self.left :, TIME].searchsorted(time_ms, side="right"))

    def count_reaching(self, size: int, max_events: int) -> int:
        """See RecordBlock. It counts at most `max_events` events."""
        if len(self._events.records.data) < size:
            return min(self.left, max_events)
        return self._events.records[-self.left :][:max_events].count_reaching(size)

    def peek(self, count: int) -> tuple[EventColumns, Ints]:
        """Return the next events and their keys."""
        if count >= self.left == len(self._keys):
            return self._events, self._keys
        rows = slice(start := len(self._keys) - self.left, start + count)
        return self._events[rows], self._keys[rows]

    def drop(self, count: int) -> None:
        """Remove the next events."""
        self.left, self._rows = self.left - count, iter(())

    def take_row(self) -> Row:
        """Remove and return the next event."""
        if (row := next(self._rows, None)) is None:
            events, keys = self.peek(_ROWS)
            fields = zip(*events.fields(), strict=True)
            offsets = events.records.offsets.tolist()
            crcs = events.records.crcs.tolist()
            self._rows = zip(fields, events.each_source(), offsets, crcs, map(tuple, keys.tolist()), strict=True)
            row = next(self._rows)
        self.left -= 1
        return row

    def above(self, floor_of: Callable[[Source], int]) -> "Run":
        """Return the run without the events that lie below their partition's floor."""
        if not self.left:
            return self
        events, keys = self.peek(self.left)
        is_below = events.are_below({source: floor_of(source) for source in events.sources})
        return Run(events[~is_below], keys[~is_below]) if is_below.any() else self


def ordered_run(
    slices: Sequence[QueuedSlice],
    blocks: Blocks,
    selects: Callable[[str], bool],
    least_taus: Mapping[Source, int],
    services: str,
) -> Run:
    """Order the records of slices with one layout. `blocks` has all committed records of some of their partitions.

    The key is (slice time, τ, topic rank, partition, offset), where τ is the highest timestamp up to the record within
    its partition and slice. Records of other topics than those selected take part, because their timestamps count too.
    For a later part of one slice, `least_taus` stands for the earlier records.
    """
    layout = slices[0].layout
    ranked = sorted((layout.ranks[source.topic_id], source.partition, source) for source in blocks if blocks[source])
    if not ranked:
        return Run()

    ranges: dict[Source, list[tuple[int, int]]] = {source: [] for _, _, source in ranked}
    for each in slices:
        for source, end in each.ends.items():
            if source in ranges:
                ranges[source].append((end, each.time_ms))
    records = RecordBlock.joined([block for source in ranges for block in blocks[source]])
    parts = [(rank, partition, sum(map(len, blocks[source])), ranges[source]) for rank, partition, source in ranked]

    index = np.empty(records.count, np.int64)
    keys = np.empty((records.count, OFFSET + 1), np.int64)
    is_sorted = run_kernel.fill_keys(records.table.data, parts, index.data, keys.data)

    if least_taus:
        least = np.array([least_taus.get(source, UNKNOWN) for source in ranges])
        keys[:, TAU] = np.maximum(keys[:, TAU], least[index])
        is_sorted = False

    events, is_selected = _columns(records, index, list(ranges), layout.topic_by, selects, services)
    if is_sorted and is_selected is None:
        return Run(events, keys)

    order = np.lexsort((keys[:, TAU], keys[:, TIME]))  # It is stable, so ties stay by rank, partition and offset.
    order = order if is_selected is None else order[is_selected[order]]
    return Run(events[order], keys.take(order, axis=0))


def unordered_run(blocks: Blocks, topic_by: str, selects: Callable[[str], bool], services: str) -> Run:
    """Return the selected events partition by partition, without keys."""
    if not (sources := [source for source in blocks if blocks[source]]):
        return Run()
    records = RecordBlock.joined([block for source in sources for block in blocks[source]])
    index = np.arange(len(sources)).repeat([sum(map(len, blocks[source])) for source in sources])
    events, is_selected = _columns(records, index, sources, topic_by, selects, services)
    events = events if is_selected is None else events[is_selected]
    return Run(events, unknown_keys(len(events)))


def _columns(
    records: RecordBlock,
    source: Ints,
    sources: list[Source],
    topic_by: str,
    selects: Callable[[str], bool],
    services: str,
) -> tuple[EventColumns, npt.NDArray[np.bool_] | None]:
    """Return the records as events. Also return which are selected, unless topics are Kafka topics."""
    if (topics := topics_of(sources[0], records, topic_by, services="")) is None:
        return EventColumns(records, source, sources, source, [each.topic for each in sources]), None

    # The block joins several partitions, so `topics_of` cannot recognize the records of `<domain>.services`.
    is_services = np.array([each.topic == services for each in sources])
    for row in np.flatnonzero(is_services[source]).tolist():
        topics[row] = services

    names = [name for name in dict.fromkeys(topics) if name is not None and selects(name)]
    ids: dict[str | None, int] = {name: number for number, name in enumerate(names)}
    topic = np.array([ids.get(name, -1) for name in topics])
    return EventColumns(records, source, sources, topic, names), topic >= 0
