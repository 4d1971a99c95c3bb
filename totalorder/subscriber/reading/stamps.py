"""Merges each batch across all stamps partitions that are being read."""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np

from totalorder.errors import BatchesMissing, Contradiction
from totalorder.sequencer.wire.arrays import Ints
from totalorder.sequencer.wire.chain import Chain
from totalorder.sequencer.wire.loops import kernel
from totalorder.sequencer.wire.names import is_split
from totalorder.sequencer.wire.position import StampsMark
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.subscriber.delivery.effects import (
    Effect,
    PauseStamps,
    ReadStamps,
    RereadStamps,
    ResumeStamps,
    StopStamps,
)
from totalorder.subscriber.delivery.rows import FIELDS, TOPIC, G, N, Rows, among, are_next, topic_runs
from totalorder.subscriber.reading.topic_filter import TopicFilter

UNKNOWN = -1
"""The batch number of a mark in an empty log. The first batch that arrives is accepted as the next one."""


@dataclass(frozen=True, kw_only=True)
class CompleteBatch:
    """One batch, merged from all stamps partitions being read.

    `rows` holds the chosen topics' stamps in g order. Their event partitions are indexes into `sources`.
    """

    batch: int
    time_ms: int
    g: int
    control_g: int
    sources: tuple[Source, ...]
    ends: tuple[int, ...]
    rows: Rows


@dataclass(eq=False)
class _Partition:
    """A stamps partition."""

    number: int
    chain: Chain | None
    ahead: deque[StampedBatch]
    rows: int = 0
    """The number of rows in `ahead`."""
    paused: bool = False


class Batches:
    """Takes each stamps partition's batches in log order and returns them merged.

    `marks` give the batch after which each partition is read; nothing wanted lies in or before it. Only rows of chosen
    topics after g `after` are kept. Read effects are appended to `effects`, and `contradicts` builds the error for
    inconsistent stamps.
    """

    def __init__(
        self,
        domain: str,
        partitions: int,
        choice: TopicFilter,
        marks: Mapping[int, StampsMark],
        *,
        after: int,
        effects: list[Effect],
        contradicts: Callable[[str], Contradiction],
        max_waiting: int,
    ) -> None:
        self._domain = domain
        self._choice = choice
        self._effects = effects
        self.partitions = partitions
        """The partition count at the batches being read. A split increases it."""
        self._contradicts = contradicts
        self._max_waiting = max_waiting
        self._after = after
        self.g = 0
        """The end of the last batch returned."""
        self._last_batch = max((mark.batch for mark in marks.values()), default=0)
        self._marks: dict[int, StampsMark] = {}
        self.restarts: dict[int, int] = {}
        """For each partition whose mark was misleading or UNKNOWN, the batch after which it continues.

        Such a partition is read from its start. The batch is the mark's, or a later one if that was deleted.
        """
        self.names: dict[int, str] = {}
        """The names of all chosen topics seen so far, by id."""
        self._ids: dict[str, int] = {}
        self._next_n: dict[int, int] = {}
        self._parts: dict[int, _Partition] = {}
        for number, mark in marks.items():
            self._begin(number, mark)

    def _begin(self, number: int, mark: StampsMark) -> None:
        chain = None if mark.batch == UNKNOWN else Chain(self._domain, number, batch=mark.batch, digest=mark.digest)
        self._marks[number] = mark
        self._parts[number] = _Partition(number, chain, deque())
        self._effects.append(ReadStamps(partition=number, offset=mark.offset, from_batch=mark.batch))

    # --- input --------------------------------------------------------------------------------------------------------

    def admit(self, batch: StampedBatch) -> None:
        """Add the next complete batch of a partition."""
        part = self._parts.get(batch.partition)
        if part is None:
            return
        if batch.domain != self._domain or not is_split(batch.partitions, self.partitions):
            raise self._contradicts(
                f"batch {batch.batch} was written with domain, stamps_partitions = {batch.domain, batch.partitions}, "
                f"expected {self._domain, self.partitions}"
            )

        if part.chain is None:
            self.restarts[part.number] = batch.batch - 1
            part.chain = Chain(self._domain, part.number, batch=batch.batch - 1, digest="")
            self._last_batch = max(self._last_batch, batch.batch - 1)

        try:
            if not part.chain.admit(batch):
                return
        except BatchesMissing:
            # A stale duplicate from a replaced job may have misled the search for the start.
            if part.number not in self.restarts:
                self._rewind(part)
            elif batch.g <= self._after:  # nothing wanted lies in or before this batch
                self._pass(part, batch)
            else:
                raise
            return

        part.ahead.append(batch)
        part.rows += len(batch.rows)

    def _rewind(self, part: _Partition) -> None:
        self.restarts[part.number] = self._marks[part.number].batch
        self._effects.append(RereadStamps(partition=part.number))
        part.paused = False

    def _pass(self, part: _Partition, batch: StampedBatch) -> None:
        """Continue after this batch in all partitions."""
        assert part.chain is not None
        part.chain.resume_after(batch.batch, batch.digest)
        self.restarts[part.number] = batch.batch
        self._last_batch = max(self._last_batch, batch.batch)
        self._next_n.clear()  # topic sequence numbers advanced in the skipped batches

    # --- output -------------------------------------------------------------------------------------------------------

    def take(self, answers_g: int) -> CompleteBatch | None:
        """Return the next batch once all partitions have it and all responses up to its end are known."""
        for part in self._parts.values():
            while part.ahead and part.ahead[0].batch <= self._last_batch:
                self._pop(part)

        fronts = [part.ahead[0] for part in self._parts.values() if part.ahead]
        if len(fronts) < max(1, len(self._parts)) or fronts[0].control_g > answers_g:
            return None
        self._check_same(fronts)

        if fronts[0].partitions > self.partitions:
            self._split(fronts[0])
            return self.take(answers_g)

        for part in self._parts.values():
            self._pop(part)
        rows = self._in_order([self._chosen(batch) for batch in fronts])
        assert fronts[0].batch > self._last_batch, f"batch {fronts[0].batch} is returned after batch {self._last_batch}"

        first = fronts[0]
        before = self.g
        self._last_batch = fronts[0].batch
        if len(rows) and not before < int(rows.g[0]) <= int(rows.g[-1]) <= first.g:
            raise self._contradicts(
                f"batch {first.batch} covers g after {before} through {first.g}, but has a stamp outside that range"
            )
        self.g = first.g

        rows = rows.part(int(np.searchsorted(rows.g, self._after, side="right")), len(rows))
        return CompleteBatch(
            batch=first.batch,
            time_ms=first.time_ms,
            g=first.g,
            control_g=first.control_g,
            sources=first.sources,
            ends=first.ends,
            rows=rows,
        )

    def _split(self, batch: StampedBatch) -> None:
        """Follow a split that starts at this batch, which is the first in each new partition (docs/adr/0030)."""
        self.partitions = batch.partitions
        needed = set(self._choice.partitions(self.partitions))
        for number in sorted(self._parts.keys() - needed):
            del self._parts[number]
            self._effects.append(StopStamps(partition=number))
        for number in sorted(needed - self._parts.keys()):
            self._begin(number, StampsMark(offset=0, batch=batch.batch - 1))

    def _pop(self, part: _Partition) -> None:
        part.rows -= len(part.ahead.popleft().rows)
        assert part.rows >= 0, f"stamps partition {part.number} released more rows than it held"

    def _check_same(self, fronts: list[StampedBatch]) -> None:
        frames = [
            (one.batch, one.partitions, one.time_ms, one.cut, one.g, one.control_g, one.sources, one.ends)
            for one in fronts
        ]
        for one, frame in zip(fronts, frames, strict=True):
            if frame != frames[0]:
                raise self._contradicts(
                    f"stamps partitions {fronts[0].partition} and {one.partition} disagree on a batch or its "
                    f"offsets: batch {fronts[0].batch} ends at g {fronts[0].g} in the first, batch {one.batch} at g "
                    f"{one.g} in the second"
                )

    def _chosen(self, batch: StampedBatch) -> list[Ints]:
        """Return the columns of chosen topics, and check that their sequence numbers are consecutive."""
        ids = self._choice.ids(batch.names)
        for topic in ids:
            name = batch.names[topic]
            if self.names.setdefault(topic, name) != name or self._ids.setdefault(name, topic) != topic:
                raise self._contradicts(f"batch {batch.batch} has a different id for topic {name!r}: {topic}")
        rows = batch.rows
        columns = [rows.topic, rows.n, rows.g, rows.source, rows.offset, rows.crc]
        if len(ids) < len(batch.names):
            at = np.flatnonzero(among(rows.topic, ids))
            columns = [column[at] for column in columns]
        for topic, start, end in topic_runs(columns[TOPIC]):
            self._count_on(topic, columns[N][start:end], batch)
        return columns

    def _count_on(self, topic: int, n: Ints, batch: StampedBatch) -> None:
        expected = self._next_n.get(topic, int(n[0]))
        if not are_next(n, expected):
            wrong = np.flatnonzero(n != expected + np.arange(len(n)))
            raise self._contradicts(
                f"event {n[wrong[0]]} of {self.names[topic]!r} in batch {batch.batch} follows "
                f"{expected + int(wrong[0]) - 1}"
            )
        self._next_n[topic] = int(n[-1]) + 1

    def _in_order(self, parts: list[list[Ints]]) -> Rows:
        order = np.concatenate([columns[G] for columns in parts]).argsort(kind="stable")
        rows = Rows(
            np.zeros((FIELDS, len(order)), np.int64), np.zeros(len(order) + 1, np.int64), np.zeros((2, 0), np.int64)
        )
        for line, pieces in zip(rows.table, zip(*parts, strict=True), strict=False):
            np.concatenate(pieces).take(order, out=line, mode="clip")  # this mode needs no buffer
        if kernel.count_rising(rows.g, -1) < len(rows):
            raise self._contradicts(f"one position is stamped twice, between g {rows.g[0]} and {rows.g[-1]}")
        return rows

    # --- flow control -------------------------------------------------------------------------------------------------

    @property
    def held(self) -> int:
        """The number of rows in batches that are not complete yet."""
        return sum(part.rows for part in self._parts.values())

    @property
    def paused(self) -> set[int]:
        """The partitions paused because their buffer is full."""
        return {part.number for part in self._parts.values() if part.paused}

    def regulate(self, waiting: int) -> None:
        """Pause full partitions and resume half-empty ones. `waiting` rows are queued for their events."""
        for part in self._parts.values():
            load = waiting + part.rows
            # Never pause the partition that the others are waiting for.
            if load >= self._max_waiting and not part.paused and (part.ahead or waiting):
                part.paused = True
                self._effects.append(PauseStamps(partition=part.number))
            elif part.paused and load <= self._max_waiting // 2:
                part.paused = False
                self._effects.append(ResumeStamps(partition=part.number))

    def check_whole(self, waiting: int) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py). `waiting` rows are queued for their events."""
        for part in self._parts.values():
            numbers = [batch.batch for batch in part.ahead]
            assert numbers == sorted(set(numbers)), f"stamps partition {part.number} holds batches out of order"
            rows = sum(len(batch.rows) for batch in part.ahead)
            assert rows == part.rows, f"stamps partition {part.number} holds {rows} rows but counts {part.rows}"
            load = waiting + part.rows
            assert not part.paused or load > self._max_waiting // 2, f"{part.number} is paused with only {load} rows"
        assert self._ids == {name: topic for topic, name in self.names.items()}, "topic names and ids disagree"

    def stop(self) -> None:
        """Stop reading all stamps partitions."""
        for number in self._parts:
            self._effects.append(StopStamps(partition=number))
        self._parts.clear()
