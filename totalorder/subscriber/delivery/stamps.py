"""Tracks the stamps partitions: where each is read, how far stamps are complete, and each batch's pending rows."""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from totalorder.sequencer.wire.arrays import Ints
from totalorder.sequencer.wire.control import Grant
from totalorder.sequencer.wire.loops import kernel
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.position import StampsMark
from totalorder.sequencer.wire.stamps import KafkaTopic, Source, StampedBatch, StampRows
from totalorder.subscriber.delivery.effects import Effect, PauseStamps, ReadStamps, ResumeStamps, StopStamps
from totalorder.subscriber.delivery.partition import BatchMark, StampsPartition
from totalorder.subscriber.delivery.rows import FIELDS, TOPIC, Rows, counts, renumber, topic_runs
from totalorder.subscriber.delivery.topic_set_change import (
    PatternScope,
    TopicSetChange,
    before_split,
    needed_partitions,
)
from totalorder.subscriber.delivery.topic_sets import TopicSets


class Stamps:
    """All stamps partitions that the subscription has read. Read effects are appended to `effects`."""

    def __init__(self, domain: str, sets: TopicSets, effects: list[Effect], *, max_waiting: int) -> None:
        self._domain = domain
        self._sets = sets
        self._effects = effects
        self._max_waiting = max_waiting

        self.parts: dict[int, StampsPartition] = {}
        self.of_set: list[StampsPartition] = []
        """The partitions that hold the active set's stamps."""

        self._marks: dict[int, tuple[StampsPartition, BatchMark]] = {}
        """The marks of batches with unacknowledged rows, by mark number."""
        self._marked = 0
        self._former: dict[int, dict[int, StampsPartition]] = {}
        """`parts` before each split, by the partition count at the time. The acknowledged position may still be there.
        """
        self.repeated_before = 0
        """The number of duplicate batches that previous machines ignored."""
        self.after_gap: Mapping[int, StampsMark] = {}
        """Where the stamps continue after a skipped gap. A later grant's own offsets may lie in that gap."""

    def begin(self, number: int, mark: StampsMark) -> None:
        """Read a partition from `mark`, unless it is already being read."""
        part = self.parts.get(number)
        if part is None:
            self.parts[number] = StampsPartition(self._domain, number, mark)
        elif part.reading:
            return
        else:
            part.read_again(mark)
        self._effects.append(ReadStamps(partition=number, offset=mark.offset))

    def join(self, switch: TopicSetChange) -> None:
        """Read the partitions that an upcoming set needs. For a set after a split, `_split` calls this again."""
        if isinstance(switch.answer, Grant) and switch.stamps_partitions <= self._sets.stamps_partitions:
            for number in sorted(needed_partitions(self._sets.stamps_partitions, switch.topics, switch.scope)):
                mark = StampsMark.of(switch.answer, number)
                first = self.after_gap.get(number)
                if first is not None and first.batch <= mark.batch:
                    mark = replace(mark, offset=max(mark.offset, first.offset))
                self.begin(number, mark)

    def forget_dropped(self, needed: set[int]) -> None:
        """Stop reading partitions that no set needs."""
        for number in self.parts.keys() - needed:
            if self.parts[number].reading:
                self.parts[number].stop()
                self._effects.append(StopStamps(partition=number))

    def forget_retired(self, topics: set[KafkaTopic]) -> None:
        """Drop the frontiers of retired topics, subscribed or not, because they get no more stamps."""
        for part in self.parts.values():
            for source in [source for source in part.frontier if source.kafka_topic in topics]:
                del part.frontier[source]

    def set_changed(self) -> None:
        """Update `of_set` after a set change."""
        self.of_set = [self.parts[number] for number in self._sets.partitions]

    def release(self, answers_g: int, number_of: Callable[[Source], int]) -> Iterator[tuple[int, int, Rows]]:
        """Yield the partition, batch number and pending rows (in g order) of each batch whose responses are known.

        `number_of` returns an event partition's number.
        """
        for part in self.parts.values():
            moved = False
            while released := part.release(answers_g, self._sets.stamps_partitions):
                batch, mark = released
                rows = self._pending_rows(batch, number_of)
                if len(rows):
                    self._mark(part, mark, rows)
                yield part.partition, batch.batch, rows
                part.complete(batch)
                for other in self.parts.values():
                    other.learn(batch)
                moved = True
            if moved or part.split_into:
                self.regulate(part)

    def _mark(self, part: StampsPartition, mark: BatchMark, rows: Rows) -> None:
        self._marked += 1
        self._marks[self._marked] = part, mark
        rows.mark[:] = self._marked
        mark.outstanding = len(rows)
        part.waiting += len(rows)

    def _pending_rows(self, batch: StampedBatch, number_of: Callable[[Source], int]) -> Rows:
        rows = batch.rows
        if not len(rows):
            return Rows.empty()
        parts = []
        before = -1.0
        runs = topic_runs(rows.topic)
        for interval in self._sets.intervals():
            self._sets.admit(batch, interval)
            wanted = [(topic, start, end) for topic, start, end in runs if topic in interval.topics]
            if len(new := self._new_rows(rows, wanted, before, interval.through)):
                parts.append(_rows_at(rows, new, batch.names.keys() & interval.topics.keys()))
            before = interval.through

        pending = Rows.joined(parts)
        if len(pending):
            pending.source[:] = renumber(pending.source, lambda index: number_of(batch.sources[index]))
        return pending

    def _new_rows(self, rows: StampRows, runs: list[tuple[int, int, int]], before: float, through: float) -> Ints:
        """Return, in g order, the indexes of the runs' rows that lie in an interval and are not duplicates."""
        new = [rows.g[:0]]
        for topic, start, end in runs:
            at = np.arange(start, end)
            n = rows.n[start:end]
            g = rows.g[start:end]
            if before >= 0 or through < math.inf:
                within = (g > before) & (g <= through)
                at = at[within]
                n = n[within]
                g = g[within]
            new.append(at[self._sets.count(topic, n, g)])
        found = np.concatenate(new)
        return found[rows.g[found].argsort(kind="stable")]

    # --- splits (docs/adr/0030) ---------------------------------------------------------------------------------------

    def follow_split(self) -> bool:
        """Follow a split once all partitions being read have reached it. Returns whether any has reached one."""
        sets = self._sets
        reading = [part for part in self.parts.values() if part.reading]
        arrived = [part for part in reading if part.split_into]
        for part in arrived:
            part.complete_g = self.known_g  # it has no more rows before the split, however far the others are
        if arrived and len(arrived) == len(reading):
            self._split(min(part.split_into for part in arrived))
        ahead = sets.switches[0].stamps_partitions if sets.switches else 1
        if ahead > sets.stamps_partitions and not sets.topics:  # no set needs the stamps before that change
            self._split(ahead)
        return bool(arrived)

    def _split(self, partitions: int) -> None:
        sets = self._sets
        before = self._sets.stamps_partitions
        needed = needed_partitions(partitions, sets.topics, sets.scope, before_split(before, sets.switches))
        parents = {number: self.parts[number % before] for number in sorted(needed)}
        marks = {number: parent.after_split(number) for number, parent in parents.items()}
        self.forget_dropped(set())
        self._former[before], self.parts, sets.stamps_partitions = self.parts, {}, partitions
        for number, parent in parents.items():
            self.begin(number, marks[number])
            self.parts[number].complete_g = parent.complete_g
            self.parts[number].frontier = dict(parent.frontier)
        for switch in sets.switches:
            self.join(switch)
        self.set_changed()

    def resume(
        self, topics: Mapping[int, str], scope: PatternScope | None, switches: Sequence[TopicSetChange]
    ) -> tuple[int, dict[int, StampsMark]]:
        """Return the partition count and marks from which a later process resumes, for this set and later changes.

        They refer to the layout after the last split before which everything is acknowledged.
        """
        found = None
        for count, parts in (self._former | {self._sets.stamps_partitions: self.parts}).items():
            needed = needed_partitions(count, topics, scope, before_split(count, switches))
            if needed <= parts.keys():
                found = count, {number: parts[number].resume_mark() for number in needed}
            if count in self._former and not all(part.is_acknowledged for part in parts.values()):
                break
        assert found is not None, "the stamps of the acknowledged position must have been read"
        return found

    @property
    def repeated(self) -> int:
        """The number of duplicate batches ignored."""
        parts = (part for parts in (*self._former.values(), self.parts) for part in parts.values())
        return self.repeated_before + sum(part.repeated for part in parts)

    # --- progress -----------------------------------------------------------------------------------------------------

    @property
    def complete_g(self) -> int:
        """The order of the active set is known up to this g."""
        return min((part.complete_g for part in self.of_set), default=2**63 - 1)

    @property
    def known_g(self) -> int:
        """No stamp after this g is known."""
        return max((part.complete_g for part in self.parts.values()), default=0)

    @property
    def read_batch(self) -> int:
        """All partitions being read are complete up to this batch."""
        return min((part.complete_batch for part in self.parts.values() if part.reading), default=0)

    @property
    def read_g(self) -> int:
        """All partitions being read are complete up to this g."""
        return min((part.complete_g for part in self.parts.values() if part.reading), default=0)

    @property
    def frontiers(self) -> list[dict[Source, int]]:
        """For each partition being read, the event offsets up to which its stamps are known."""
        return [part.frontier for part in self.parts.values() if part.reading]

    def holding(self, topic: int) -> StampsPartition:
        """Return the partition with the stamps of a topic id."""
        return self.parts[stamps_partition(self._sets.names[topic], self._sets.stamps_partitions)]

    # --- delivery -----------------------------------------------------------------------------------------------------

    def deliver(self, marks: Ints) -> None:
        """Record the delivery of rows with these marks."""
        for number, count in counts(marks):
            part, _ = self._marks[number]
            part.waiting -= count
            assert part.waiting >= 0, f"{part.name} delivered more rows than it released"
            self.regulate(part)

    def acknowledge(self, marks: Ints) -> None:
        """Record the acknowledgement of rows with these marks."""
        for number, count in counts(marks):
            _, mark = self._marks[number]
            mark.outstanding -= count
            assert mark.outstanding >= 0, f"more rows of batch {mark.batch} are acknowledged than it has"
            if not mark.outstanding:
                del self._marks[number]

    def check_whole(self, undelivered: Ints, unacknowledged: Ints) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py), given the marks of both kinds of rows."""
        waiting: Counter[StampsPartition] = Counter()
        for number, count in counts(undelivered):
            waiting[self._marks[number][0]] += count
        for part in self.parts.values():
            part.check_whole(self._max_waiting)
            message = f"{waiting[part]} rows of {part.name} are queued, but {part.waiting} are counted"
            assert waiting[part] == part.waiting, message
        outstanding = {number: mark.outstanding for number, (_, mark) in self._marks.items()}
        assert dict(counts(unacknowledged)) == outstanding, "the batches' counts of unacknowledged rows are wrong"
        of_set = {part.partition for part in self.of_set}
        assert of_set == self._sets.partitions, "the set has stamps in other partitions"
        assert all(part.reading for part in self.of_set), "a stamps partition of the active set is not read"

    def regulate(self, part: StampsPartition) -> None:
        """Pause a partition that is full or past a split, and resume one that is half empty."""
        is_beyond = part.split_into and len(part.held) > 1  # then all others can reach the split too
        load = self._max_waiting if is_beyond else part.waiting + part.held_rows
        if load >= self._max_waiting and not part.paused and part.reading:
            part.paused = True
            self._effects.append(PauseStamps(partition=part.partition))
        elif load <= self._max_waiting // 2 and part.paused:
            part.paused = False
            self._effects.append(ResumeStamps(partition=part.partition))


def _rows_at(rows: StampRows, at: Ints, topics: set[int]) -> Rows:
    """Return some rows, with their entries for the other `topics` as gates. `source` still indexes the batch."""
    table = np.zeros((FIELDS, len(at)), np.int64)
    for line, column in zip(table, (rows.topic, rows.n, rows.g, rows.source, rows.offset, rows.crc), strict=False):
        column.take(at, out=line, mode="clip")  # this mode needs no buffer

    starts = np.empty(len(at) + 1, np.int64)
    gates = kernel.take_gates(rows.entry_start, rows.entry_topic, rows.entry_n, at, starts)
    kernel.keep_gates(table[TOPIC], starts, gates, np.array(sorted(topics), np.int64))
    return Rows(table, starts, gates if starts[-1] == gates.shape[1] else gates[:, : starts[-1]].copy())
