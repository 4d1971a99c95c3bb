"""A batch's entry in Spark's write-ahead log: its end offsets, and the offset samples that divide it into slices.

The stored format calls an offset sample a "look". A "place" is a partition's index in the list of all partitions.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import accumulate, chain, pairwise
from typing import Any, NamedTuple, Self

import numpy as np
import numpy.typing as npt

from totalorder.errors import StateError
from totalorder.jobs.reading.ranges import SliceEnd
from totalorder.sequencer.wire.limits import MAX_COUNT

Ints = npt.NDArray[np.int64]


VERSION = 2
"""Version 2 entries come from the slice log. Version 1 entries are still read, and replayed by their own rule."""
MAX_PLACES = 100_000
"""The maximum number of partitions in a domain."""
MAX_SAMPLES = 2_000
"""The maximum number of offset samples in one batch."""
MAX_ADVANCES = 100_000
"""The maximum number of advances in all samples of one batch, in addition to one per partition."""
MAX_NUMBER = 2**31 - 1
MAX_OFFSET = 2**53
"""Keeps sums of validated values from overflowing. At a million records per second, it lasts 285 years."""
_FIELDS = {
    1: frozenset({"version", "cut", "order", "ends", "looks"}),
    2: frozenset({"version", "cut", "topic_order", "ends", "looks", "times"}),
}
_REMEDY = "Restore the checkpoint from a backup, or rebuild it with `totalorder recover`"
_SLICE_END: Callable[[tuple[int, int]], SliceEnd] = partial(tuple.__new__, SliceEnd)
"""Equivalent to `SliceEnd._make` but twice as fast. These calls dominate the cost of `slices_of`."""


class Advance(NamedTuple):
    """The number of offsets by which a partition advanced between two consecutive samples.

    `place` is the partition's index in `BatchEnd.places`, which is sorted by (topic number, partition).
    """

    place: int
    offsets: int


@dataclass(frozen=True, kw_only=True)
class SampleColumns:
    """Offset samples in columnar form, oldest first.

    Sample k has `sizes[k]` advances. `places` and `counts` hold the advances of all samples in sequence, with places
    ascending within a sample. Iterating yields the advances of each sample.
    """

    sizes: tuple[int, ...] = ()
    places: tuple[int, ...] = ()
    counts: tuple[int, ...] = ()

    @classmethod
    def of(cls, looks: Iterable[Iterable[tuple[int, int]]]) -> Self:
        """Builds the columns from the (place, count) pairs of each sample."""
        rows = [list(look) for look in looks]
        pairs = list(chain.from_iterable(rows))
        return cls(
            sizes=tuple(map(len, rows)),
            places=tuple(place for place, _ in pairs),
            counts=tuple(count for _, count in pairs),
        )

    def __len__(self) -> int:
        return len(self.sizes)

    def __iter__(self) -> Iterator[tuple[Advance, ...]]:
        advances = list(map(Advance, self.places, self.counts))
        for begin, end in pairwise(accumulate(self.sizes, initial=0)):
            yield tuple(advances[begin:end])

    @cached_property
    def columns(self) -> tuple[Ints, Ints, Ints]:
        """Sizes, places and counts as arrays."""
        return _ints(self.sizes), _ints(self.places), _ints(self.counts)

    @cached_property
    def sample_of(self) -> Ints:
        """The index of the sample that each advance belongs to."""
        return np.repeat(np.arange(len(self.sizes)), self.columns[0])


@dataclass(frozen=True, kw_only=True)
class BatchEnd:
    """The end of a batch, which is also the start of the next one.

    The constructor raises StateError if the values are inconsistent.

    Attributes:
        cut: The batch's number, counted from 1. Cut 0 is the start of the domain.
        order: In version 1, the index of the tie-breaking topic list in `DomainRecord.orders`, or -1 for none.
        ends: The next offset of each partition, by topic number in ascending order.
        looks: The offset samples within the batch, oldest first. Each holds the advances since the previous sample or
            the start of the batch. Slice k contains the records that sample k has and sample k - 1 does not. The last
            slice contains the records between the last sample and `ends`.
        times: The time of each slice in the slice log, or None in version 1.
        topic_order: In version 2, the tie-breaking topic list.
    """

    cut: int
    order: int = -1
    ends: Mapping[int, tuple[int, ...]]
    looks: SampleColumns = SampleColumns()
    times: tuple[int, ...] | None = None
    topic_order: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        problem = _problem_of_ends(self) or _problem_of_samples(self) or _problem_of_times(self)
        if problem:
            raise StateError(f"Invalid batch offsets: {problem}", remedy=_REMEDY)

    @cached_property
    def flat(self) -> Ints:
        """`ends` as one array, by place."""
        return _ints(tuple(chain.from_iterable(self.ends.values())))

    @cached_property
    def shape(self) -> dict[int, int]:
        """The partition count of each topic, by topic number in ascending order."""
        return {number: len(ends) for number, ends in self.ends.items()}

    @property
    def places(self) -> list[tuple[int, int]]:
        """(topic number, partition) of each place."""
        return places_of(self.shape)

    def topic_order_in(self, orders: Sequence[tuple[str, ...]]) -> tuple[str, ...]:
        """Returns the batch's tie-breaking topic list, given `DomainRecord.orders`."""
        return orders[self.order] if self.order >= 0 else self.topic_order

    def encode(self) -> dict[str, Any]:
        """Returns the JSON representation for Spark's log.

        Each sample is a flat list of place, count pairs. Each time is the difference from the previous one.
        """
        flat = np.column_stack(self.looks.columns[1:]).ravel().tolist()
        bounds = accumulate(self.looks.sizes, initial=0)
        slices = {"topic_order": list(self.topic_order), "times": np.diff(self.times or (), prepend=0).tolist()}
        return {
            "version": 1 if self.times is None else VERSION,
            "cut": self.cut,
            **({"order": self.order} if self.times is None else slices),
            "ends": {str(number): list(ends) for number, ends in self.ends.items()},
            "looks": [flat[2 * begin : 2 * end] for begin, end in pairwise(bounds)],
        }

    @classmethod
    def decode(cls, content: Mapping[str, Any], where: str) -> Self:
        """Parses the output of `encode`. Raises StateError, naming `where`, if it is damaged or of another version."""
        if not isinstance(content, Mapping) or "version" not in content:
            raise StateError(f"Checkpoint file is damaged: {where} (no version)", remedy=_REMEDY)
        if type(content["version"]) is not int or content["version"] not in _FIELDS:
            raise StateError(
                f"Unsupported checkpoint version: {where} has version {content['version']!r:.40}; this release reads "
                f"versions 1 and {VERSION}",
                remedy="Run the release that wrote it, or one that converts this version according to its CHANGELOG",
            )
        try:
            return cls(**_checked(content))
        except (StateError, ValueError) as error:
            raise StateError(
                f"Checkpoint file is damaged: {where} ({getattr(error, 'what', error)})", remedy=_REMEDY
            ) from None


class Span(NamedTuple):
    """A batch's offset range (`end` exclusive) in one partition of the topic with this number."""

    number: int
    partition: int
    begin: int
    end: int
    slices: tuple[SliceEnd, ...]


def places_of(shape: Mapping[int, int]) -> list[tuple[int, int]]:
    """Returns the (topic number, partition) of each place, given each topic's partition count."""
    return [(number, partition) for number in sorted(shape) for partition in range(shape[number])]


def laid_out(ends: Mapping[int, tuple[int, ...]], shape: Mapping[int, int], default: Ints) -> Ints:
    """Flattens `ends` to the places of `shape`, which must include them all. Other places keep their `default`."""
    result = default.copy()
    first = 0
    for number, partitions in shape.items():
        known = ends.get(number, ())
        result[first : first + len(known)] = known
        first += partitions
    return result


def slices_of(begin: BatchEnd, end: BatchEnd, starts: Mapping[tuple[int, int], int]) -> list[Span]:
    """Returns the non-empty offset ranges of the batch from `begin` to `end`, in order of place.

    A partition that is not in `begin` starts at `starts[topic number, partition]`, or at 0. A topic that is not in
    `end` was retired. Raises StateError if `end` does not directly follow `begin`.
    """
    begins = _begins(begin, end, starts)
    rows, bounds = _slice_ends(begins, end)
    slices = list(map(_SLICE_END, rows))
    return [
        Span(number, partition, at, until, tuple(slices[first:last]))
        for (number, partition), at, until, (first, last) in zip(
            end.places, begins.tolist(), end.flat.tolist(), pairwise(bounds), strict=True
        )
        if last > first
    ]


def _begins(begin: BatchEnd, end: BatchEnd, starts: Mapping[tuple[int, int], int]) -> Ints:
    """Returns the batch's start offset for each place of `end`."""
    if end.cut != begin.cut + 1:
        raise _contradiction(begin, end, "they are not consecutive")
    if begin.shape == end.shape:
        return begin.flat
    for number, partitions in begin.shape.items():
        if partitions > end.shape.get(number, partitions):
            raise _contradiction(begin, end, f"topic number {number} has lost partitions")
    return laid_out(begin.ends, end.shape, _ints(tuple(starts.get(place, 0) for place in end.places)))


def _slice_ends(begins: Ints, end: BatchEnd) -> tuple[list[tuple[int, int]], list[int]]:
    """Returns all (slice, end offset) pairs, sorted by place and slice, and the index of each place's first pair."""
    _, places, counts = end.looks.columns
    looked = begins.copy()
    np.add.at(looked, places, counts)
    if np.any(looked > end.flat):
        raise _too_short(end, looked)
    rest = np.flatnonzero(looked < end.flat)
    place = np.concatenate((places, rest))
    slice_number = np.concatenate((end.looks.sample_of, np.full(len(rest), len(end.looks))))
    count = np.concatenate((counts, (end.flat - looked)[rest]))
    by_place = np.argsort(place, kind="stable")
    bounds = np.searchsorted(place[by_place], np.arange(len(begins) + 1))
    passed = np.concatenate(([0], np.cumsum(count[by_place])))
    until = passed[1:] + (begins - passed[bounds[:-1]])[place[by_place]]
    return list(zip(slice_number[by_place].tolist(), until.tolist(), strict=True)), bounds.tolist()


def _too_short(end: BatchEnd, looked: Ints) -> StateError:
    place = int(np.argmax(looked > end.flat))
    number, partition = end.places[place]
    return StateError(
        f"Invalid batch offsets: cut {end.cut} ends partition {partition} of topic number {number} at "
        f"{end.flat[place]}, but its start offset and samples reach {looked[place]}",
        remedy=_REMEDY,
    )


def _contradiction(begin: BatchEnd, end: BatchEnd, problem: str) -> StateError:
    return StateError(f"Invalid batch between cuts {begin.cut} and {end.cut}: {problem}", remedy=_REMEDY)


def _ints(values: tuple[int, ...]) -> Ints:
    array = np.array(values, dtype=np.int64)
    array.flags.writeable = False
    return array


def _checked(content: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the arguments for BatchEnd. Raises ValueError if a field is missing, unknown or of the wrong type."""
    if content.keys() != _FIELDS[content["version"]]:
        raise ValueError(f"unexpected set of fields: {sorted(map(str, content))!r:.200}")
    ends, looks = content["ends"], content["looks"]
    if not isinstance(ends, Mapping) or not isinstance(looks, list | tuple):
        raise ValueError("'ends' must be a mapping and 'looks' must be a list")
    rows = [*ends.values(), *looks]
    if not all(isinstance(row, list | tuple) for row in rows):
        raise ValueError("every entry of 'ends' and 'looks' must be a list")
    if any(len(look) % 2 for look in looks):
        raise ValueError("a sample has a partition index without a count")
    numbers = {_number(text): tuple(row) for text, row in ends.items()}
    pairs = tuple(chain.from_iterable(looks))
    order, times, names = content.get("order", -1), content.get("times", []), content.get("topic_order", [])
    if not isinstance(times, list) or not isinstance(names, list) or not set(map(type, names)) <= {str}:
        raise ValueError("'times' must be a list and 'topic_order' must be a list of names")
    if not {type(content["cut"]), type(order), *map(type, chain(*numbers.values(), pairs, times))} <= {int}:
        raise ValueError("a value is not an integer")
    return {
        "cut": content["cut"],
        "order": order,
        "times": tuple(accumulate(times)) if "times" in content else None,
        "topic_order": tuple(names),
        "ends": dict(sorted(numbers.items())),
        "looks": SampleColumns(sizes=tuple(len(look) // 2 for look in looks), places=pairs[::2], counts=pairs[1::2]),
    }


def _number(text: Any) -> int:
    if isinstance(text, str) and len(text) <= 10 and text.isascii() and text.isdigit() and str(int(text)) == text:
        return int(text)
    raise ValueError(f"invalid topic number {text!r:.40}")


def _problem_of_ends(end: BatchEnd) -> str:
    """Describes the first problem outside the samples, or returns an empty string."""
    if not 0 <= end.cut <= MAX_OFFSET or not -1 <= end.order <= MAX_NUMBER:
        return f"cut {end.cut} or order {end.order} is out of range"
    numbers = list(end.ends)
    if numbers != sorted(numbers) or (numbers and not 0 <= numbers[0] <= numbers[-1] <= MAX_NUMBER):
        return "the topic numbers are not ascending or are out of range"
    if not all(end.ends.values()):
        return "a topic has no partition"
    if sum(map(len, end.ends.values())) > MAX_PLACES:
        return f"there are more than {MAX_PLACES:,} partitions"
    offsets = [bound for ends in end.ends.values() for bound in (min(ends), max(ends))]
    if offsets and not 0 <= min(offsets) <= max(offsets) <= MAX_OFFSET:
        return "an offset is out of range"
    return ""


def _problem_of_samples(end: BatchEnd) -> str:
    """Describes the first problem in the samples, or returns an empty string. The other fields must be valid."""
    looks = end.looks
    if not looks.sizes:
        return "there are advances without a sample" if looks.places or looks.counts else ""
    if len(looks) > MAX_SAMPLES or len(looks.places) > MAX_ADVANCES + len(end.flat):
        return f"{len(looks):,} samples with {len(looks.places):,} advances are too many"
    try:
        sizes, places, counts = looks.columns
    except OverflowError:
        return "the partition index or count of an advance is out of range"
    if sizes.min() < 1 or not sizes.sum() == len(places) == len(counts):
        return "a sample is empty, or the columns differ in length"
    if places.min() < 0 or places.max() >= len(end.flat):
        return "an advance refers to an unknown partition"
    if counts.min() < 1 or counts.max() > MAX_OFFSET:
        return "the count of an advance is out of range"
    if np.any((np.diff(looks.sample_of) == 0) & (np.diff(places) <= 0)):
        return "the partition indexes of a sample are not ascending"
    if np.any(np.bincount(places, weights=counts, minlength=len(end.flat)) > end.flat):
        return "the samples exceed the end offsets"
    return ""


def _problem_of_times(end: BatchEnd) -> str:
    """Describes the first problem in the fields of version 2, or returns an empty string."""
    if end.times is None:
        return "a version 1 entry has a topic order of its own" if end.topic_order else ""
    if len(end.times) != len(end.looks) + 1 or min(end.times) < 0 or max(end.times) > MAX_COUNT:
        return "a slice's time is missing or out of range"
    if end.order != -1 or len(set(end.topic_order)) < len(end.topic_order):
        return "the topic order is invalid"
    return ""
