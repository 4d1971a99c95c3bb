"""Buffers the offset samples that no batch has taken yet. Each sample stores only the partitions that advanced."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from totalorder.streaming.checkpoint.offset_log import MAX_ADVANCES, MAX_LOOKS, BatchEnd, laid_out, places_of
from totalorder.streaming.source.reading.chunk import Ints

_NEVER = 2**62
"""An offset that no partition reaches."""


@dataclass(frozen=True, kw_only=True)
class PendingSamples:
    """The samples after the end of a batch, in columnar form, oldest first, and clipped to the offsets after that end.

    Attributes:
        topics: The partition count of each topic, by topic number in ascending order. A place is an index into the
            resulting list of all partitions.
        begins: The offset at which the next batch starts, by place.
        sizes: The number of advances in each sample, which is at least one.
        places: The partition of each advance, ascending within a sample.
        ends: The partition's end offset after each advance.
        counts: The number of offsets that each advance adds.
    """

    topics: dict[int, int]
    begins: Ints
    sizes: Ints
    places: Ints
    ends: Ints
    counts: Ints

    @cached_property
    def sources(self) -> list[tuple[int, int]]:
        """(topic number, partition) of each place."""
        return places_of(self.topics)

    def without(self, numbers: Collection[int]) -> "PendingSamples":
        """Returns a copy without the advances of these topics. The places of all partitions stay the same."""
        if not numbers:
            return self
        number_of = np.repeat(list(self.topics), list(self.topics.values()))
        kept = ~np.isin(number_of[self.places], list(numbers))
        look = np.repeat(np.arange(len(self.sizes)), self.sizes)[kept]
        sizes = np.bincount(look)
        return replace(
            self, sizes=sizes[sizes > 0], places=self.places[kept], ends=self.ends[kept], counts=self.counts[kept]
        )

    def ends_after(self, looks: int) -> Ints:
        """Returns the end offsets, by place, after the given number of samples."""
        advances = int(self.sizes[:looks].sum())
        result = self.begins.copy()
        np.maximum.at(result, self.places[:advances], self.ends[:advances])
        return result


@dataclass(frozen=True, kw_only=True)
class _Sample:
    """A buffered sample: the partitions that advanced (by buffer index, ascending) and their end offsets.

    `after_ms` is the start time of the previous sample, or None if there was none. `ended_ms` is the end time of this
    sample. A merged sample keeps the `after_ms` of its first part.
    """

    places: Ints
    ends: Ints
    after_ms: float | None
    ended_ms: float

    @property
    def period_ms(self) -> float:
        """Events in this or an adjacent slice keep their real-time order if they are further apart than this."""
        return 0.0 if self.after_ms is None else self.ended_ms - self.after_ms

    def merged(self, later: "_Sample") -> "_Sample":
        """Merges this sample with the next one."""
        places = np.concatenate((later.places, self.places))
        kept, first = np.unique(places, return_index=True)
        ends = np.concatenate((later.ends, self.ends))[first]
        return _Sample(places=kept, ends=ends, after_ms=self.after_ms, ended_ms=later.ended_ms)

    def behind(self, base: Ints) -> "_Sample | None":
        """Returns the part of the sample after the offsets `base`, or None if nothing is left."""
        open_ = self.ends > base[self.places]
        if open_.all():
            return self
        if not open_.any():
            return None
        return _Sample(places=self.places[open_], ends=self.ends[open_], after_ms=self.after_ms, ended_ms=self.ended_ms)


class SampleBuffer:
    """Holds the samples that no batch has taken, and merges them when there are too many. It is not thread-safe.

    Partitions, identified by (topic number, partition), are indexed in the order in which they are added. Each starts
    at its start offset, as if all earlier samples had seen it there. After a restart, call `taken` first to set how far
    the batches have got. A sample in which nothing advanced is not stored, but it shortens the next sample's period.

    When the buffer is full, it merges the samples in pairs. It then merges new samples at the same ratio until it is
    half empty. Slices therefore grow evenly, and `longest_period_ms` reports their size.

    The guarantee: an event that is published more than `longest_period_ms` after another was acknowledged is in a later
    slice. This holds from the first sample that covers both partitions. The records that this first sample finds are a
    backlog and are ordered by timestamp.
    """

    def __init__(self, *, max_looks: int = MAX_LOOKS, max_advances: int = MAX_ADVANCES) -> None:
        self._max_looks = max_looks
        self._max_advances = max_advances
        self._topics: dict[int, int] = {}
        self._retired: set[int] = set()
        self._numbers = self._partitions = self._starts = self._base = self._last = _none()
        self._looks: list[_Sample] = []
        self._advances = 0
        self._stride = 1
        self._newest = 0
        self._began_ms: float | None = None

    @property
    def sources(self) -> list[tuple[int, int]]:
        """The (topic number, partition) pairs, including retired ones, in the order that `add` expects."""
        return list(zip(self._numbers.tolist(), self._partitions.tolist(), strict=True))

    @property
    def width(self) -> int:
        """The number of partitions, including retired ones."""
        return len(self._numbers)

    @property
    def longest_period_ms(self) -> float:
        """The longest period of any buffered sample."""
        return max((look.period_ms for look in self._looks), default=0.0)

    def __len__(self) -> int:
        return len(self._looks)

    def know(self, sources: Sequence[tuple[int, int]], starts: Sequence[int]) -> None:
        """Adds partitions with their start offsets. The partitions of a topic must be added in order."""
        for number, partition in sources:
            assert number not in self._retired, f"topic number {number} was retired"
            assert partition == self._topics.get(number, 0), f"partition {partition} of topic {number} is out of order"
            self._topics[number] = partition + 1
        self._numbers = np.append(self._numbers, [number for number, _ in sources]).astype(np.int64)
        self._partitions = np.append(self._partitions, [partition for _, partition in sources]).astype(np.int64)
        more = np.array(starts, dtype=np.int64)
        assert len(more) == len(sources), f"got {len(more)} start offsets for {len(sources)} partitions"
        self._starts, self._base, self._last = (
            np.concatenate((known, more)) for known in (self._starts, self._base, self._last)
        )

    def seen(self, number: int) -> dict[int, int]:
        """Returns the last seen end offset, or else the start offset, of each partition of an active topic."""
        places = np.flatnonzero(self._numbers == number)
        return dict(zip(self._partitions[places].tolist(), self._last[places].tolist(), strict=True))

    def retire(self, number: int) -> None:
        """Drops the topic's pending advances and leaves it out of all batches that are planned from now on."""
        self._retired.add(number)
        over = self._numbers == number
        self._base[over] = self._last[over] = _NEVER
        self._forget_taken()

    def add(self, ends: Ints, *, began_ms: float, ended_ms: float) -> bool:
        """Adds a sample of the first `len(ends)` partitions, taken between two readings of a monotonic clock.

        An end offset of -1 means no response. Neither that nor a lower end offset than before counts as an advance.
        Returns False if no partition advanced.
        """
        after_ms, self._began_ms = self._began_ms, began_ms
        last = self._last[: len(ends)]
        places = np.flatnonzero(ends > last)
        if not len(places):
            return False
        last[places] = ends[places]
        self._keep(_Sample(places=places, ends=ends[places], after_ms=after_ms, ended_ms=ended_ms))
        return True

    def _keep(self, look: _Sample) -> None:
        if self._looks and self._newest < self._stride:
            before = self._looks.pop()
            self._advances -= len(before.places)
            look = before.merged(look)
            self._newest += 1
        else:
            self._newest = 1
        self._looks.append(look)
        self._advances += len(look.places)
        while self._is_full():
            self._thin_out()

    def _is_full(self, share: float = 1.0) -> bool:
        room = max(self._max_advances, int(np.count_nonzero(self._base < _NEVER)))
        return len(self._looks) > share * self._max_looks or self._advances > share * room

    def _thin_out(self) -> None:
        """Merges the samples in pairs. An unpaired last sample stays as it is until more arrive."""
        odd = self._looks[len(self._looks) // 2 * 2 :]
        pairs = zip(self._looks[::2], self._looks[1::2], strict=False)
        self._looks = [one.merged(other) for one, other in pairs] + odd
        self._advances = sum(len(look.places) for look in self._looks)
        self._newest += 0 if odd else self._stride
        self._stride *= 2

    def taken(self, end: BatchEnd) -> float:
        """Drops the offsets before `end`, which a batch has taken. Returns the longest period of those samples (ms)."""
        place = self._places(end.shape)
        known = np.flatnonzero(place >= 0)
        self._base[known] = np.maximum(self._base[known], end.flat[place[known]])
        self._last = np.maximum(self._last, self._base)
        period_ms = self._forget_taken()
        if not self._is_full(share=0.5):
            self._stride = 1
        return period_ms

    def _forget_taken(self) -> float:
        """Clips the samples to the offsets after the base. Returns the longest period of a clipped sample (ms)."""
        rests = [(look, look.behind(self._base)) for look in self._looks]
        self._looks = [rest for _, rest in rests if rest is not None]
        self._advances = sum(len(look.places) for look in self._looks)
        return max((look.period_ms for look, rest in rests if rest is not look), default=0.0)

    def since(self, begin: BatchEnd) -> PendingSamples:
        """Returns the samples after `begin`. A partition that is not in `begin` starts at its start offset.

        Offsets after `begin` that were already marked as taken are returned as one sample, before the others.
        """
        shape = self._shape(begin)
        place_of = self._places(shape)
        begins = laid_out(begin.ends, shape, self._starts_by_place(place_of, shape))
        columns = [(np.arange(len(self._base)), self._base), *((look.places, look.ends) for look in self._looks)]
        look = np.repeat(np.arange(len(columns)), [len(places) for places, _ in columns])
        place = place_of[np.concatenate([places for places, _ in columns])]
        ends = np.concatenate([ends for _, ends in columns])
        waits = np.flatnonzero(place >= 0)
        waits = waits[ends[waits] > begins[place[waits]]]
        waits = waits[np.lexsort((place[waits], look[waits]))]
        look, place, ends = look[waits], place[waits], ends[waits]
        sizes = np.bincount(look)
        counts = _counts(begins, place, ends)
        return PendingSamples(
            topics=shape, begins=begins, sizes=sizes[sizes > 0], places=place, ends=ends, counts=counts
        )

    def _shape(self, begin: BatchEnd) -> dict[int, int]:
        """Returns the partition count of each active topic that is in the buffer or in `begin`."""
        numbers = (begin.shape.keys() | self._topics.keys()) - self._retired
        return {number: max(begin.shape.get(number, 0), self._topics.get(number, 0)) for number in sorted(numbers)}

    def _places(self, shape: dict[int, int]) -> Ints:
        """Returns the place in `shape` of each of the buffer's partitions, or -1 if it is not there."""
        if not shape:
            return np.full(len(self._numbers), -1)
        numbers = np.array(list(shape), dtype=np.int64)
        partitions = np.array(list(shape.values()), dtype=np.int64)
        topic = np.minimum(np.searchsorted(numbers, self._numbers), len(numbers) - 1)
        known = (numbers[topic] == self._numbers) & (self._partitions < partitions[topic])
        return np.where(known, (np.cumsum(partitions) - partitions)[topic] + self._partitions, -1)

    def _starts_by_place(self, place_of: Ints, shape: dict[int, int]) -> Ints:
        """Returns the start offsets by place, with 0 for partitions that the buffer does not know."""
        result = np.zeros(sum(shape.values()), dtype=np.int64)
        known = place_of >= 0
        result[place_of[known]] = self._starts[known]
        return result


def _none() -> Ints:
    return np.zeros(0, dtype=np.int64)


def _counts(begins: Ints, place: Ints, ends: Ints) -> Ints:
    """Returns how many offsets each advance adds to the previous one in its partition. Advances are oldest first."""
    by_place = np.argsort(place, kind="stable")
    place, ends = place[by_place], ends[by_place]
    before = np.concatenate((ends[:1], ends[:-1]))
    first = np.diff(place, prepend=-1) != 0
    before[first] = begins[place[first]]
    counts = np.empty(len(ends), dtype=np.int64)
    counts[by_place] = ends - before
    return counts
