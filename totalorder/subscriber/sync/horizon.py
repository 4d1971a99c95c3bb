"""Decides whether delivery has passed a set of end offsets. It has no clock and does no I/O."""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from totalorder.sequencer.wire.stamps import KafkaTopic, Source

Offsets = dict[Source, int]
ORDER = Source("", "", -1)
"""Stands for the total order, whose offsets are global sequence numbers."""
_MAX_QUEUED = 256
"""Beyond this, the newest entries of a queue are merged. That delays a target, but never ends it early."""


class Gap(NamedTuple):
    """Offsets of a partition that hold no pending event once the order has reached `g`."""

    begin: int
    end: int
    g: int


@dataclass(slots=True)
class _Step:
    """Offsets that are passed when a g, or a delivery number, is reached."""

    at: int
    ends: Offsets


class Horizon:
    """For each event partition, the offsets below which every event of a subscriber is delivered, and acknowledged.

    The offsets come from batches and slices, not from deliveries, so they also pass records that are never delivered.
    Batches do not pass the transaction markers and aborted records at a partition's end. Those need a `gap`.
    """

    def __init__(self) -> None:
        self.delivered: Offsets = {}
        self.acknowledged: Offsets = {}
        self.is_used = False
        """Until it is set, all batches are merged, so that a subscriber that never waits keeps only one."""
        self.known_g = 0
        """The end of the newest batch."""
        self._batch = 0
        self._batches: deque[_Step] = deque()
        self._marks: deque[_Step] = deque()
        """The parts of `delivered` that are not in `acknowledged`, by delivery number."""
        self._gaps: dict[Source, Gap] = {}
        self._retired: dict[KafkaTopic, int] = {}

    def is_new(self, batch: int) -> bool:
        """Return whether `stamped` needs this batch. Every stamps partition repeats the same offsets."""
        return batch > self._batch

    def stamped(self, batch: int, g: int, ends: Offsets) -> None:
        """Note that a new batch ends at `g` and at these offsets. It takes over `ends`."""
        self._batch = batch
        self.known_g = g
        _append(self._batches, _Step(g, ends), _MAX_QUEUED if self.is_used else 1)

    def started(self, g: int, offsets: Mapping[Source, int]) -> None:
        """Note that no event after `g` lies below these offsets, as a grant shows."""
        self._gaps.update((source, Gap(0, end, g)) for source, end in offsets.items())

    def retired(self, topic: KafkaTopic, g: int) -> None:
        """Note that a topic has no events after `g`."""
        self._retired[topic] = g

    def next_offset(self, source: Source) -> int:
        """Return the first offset of a partition that is neither delivered nor in a gap."""
        offset = self.delivered.get(source, 0)
        gap = self._gaps.get(source)
        return gap.end if gap is not None and gap.begin <= offset < gap.end else offset

    def gap(self, source: Source, begin: int, end: int) -> None:
        """Note that Kafka has no committed record from `begin`, which was the `next_offset`, up to `end`.

        Kafka may have deleted stamped events there, so the gap counts only after the batches that are known now.
        """
        former = self._gaps.get(source)
        if former is not None and former.end == begin:
            self._gaps[source] = Gap(former.begin, end, max(former.g, self.known_g))
        elif self.delivered.get(source, 0) >= begin:
            self._gaps[source] = Gap(begin, end, self.known_g)

    def deliver(self, g: int, sequence: int, live: Mapping[Source, int]) -> None:
        """Note that the deliveries through number `sequence` include all events through `g` and below `live`."""
        ends = {ORDER: g}
        while self._batches and self._batches[0].at <= g:
            ends |= self._batches.popleft().ends
        delivered = self.delivered
        new = {source: end for source, end in ends.items() if end > delivered.get(source, 0)}
        new |= {source: end for source, end in live.items() if end > new.get(source, delivered.get(source, 0))}
        if new:
            delivered |= new
            _append(self._marks, _Step(sequence, new), _MAX_QUEUED)

    @property
    def has_unacknowledged(self) -> bool:
        """Whether `acknowledged` lags `delivered`."""
        return bool(self._marks)

    def acknowledge(self, sequence: int) -> bool:
        """Note that all deliveries through number `sequence` are acknowledged. Return whether any offset advances."""
        before = len(self._marks)
        while self._marks and self._marks[0].at <= sequence:
            self.acknowledged |= self._marks.popleft().ends
        return len(self._marks) < before

    def rest(self, target: Mapping[Source, int], passed: Mapping[Source, int]) -> Offsets:
        """Return the part of a target that is still pending. `passed` is `delivered` or `acknowledged`."""
        rest = {}
        g = target.get(ORDER, 0)

        for source, end in target.items():
            if source == ORDER or end <= (offset := passed.get(source, 0)):
                continue
            if (retired_g := self._retired.get(source.kafka_topic)) is not None:
                g = max(g, retired_g)
            elif (gap := self._gaps.get(source)) is None or not gap.begin < end <= gap.end:
                rest[source] = end
            else:
                g = max(g, gap.g)
                if gap.begin > offset:
                    rest[source] = gap.begin

        if g > passed.get(ORDER, 0):
            rest[ORDER] = g
        return rest


def _append(queue: deque[_Step], step: _Step, limit: int) -> None:
    if queue and (len(queue) >= limit or queue[-1].at >= step.at):
        queue[-1].at = max(queue[-1].at, step.at)
        queue[-1].ends |= step.ends
    else:
        queue.append(step)
