"""A trigger's entry in Spark's write-ahead log: each batch's end offsets, and the samples that divide it into slices.

The stored format calls an offset sample a "look". A "place" is a partition's index in the list of all partitions.
"""

import base64
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import accumulate, chain, pairwise, starmap
from typing import Any, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import zstandard

from totalorder.errors import StateError
from totalorder.jobs.reading.ranges import SliceEnd, SliceEnds
from totalorder.sequencer.wire.arrays import differences, from_planes, sorted_order, to_planes, width_of
from totalorder.sequencer.wire.limits import MAX_COUNT, MAX_CUT_ADVANCES, MAX_CUTS_PER_TRIGGER

Ints = npt.NDArray[np.int64]


VERSION = 3
"""Version 3 is version 2 with packed samples. Both come from the slice log. Version 1 is replayed by its own rule."""
SEVERAL = 4
"""The version of an entry that lists the entries of several cuts."""
MAX_PLACES = 100_000
"""The maximum number of partitions in a domain."""
MAX_SAMPLES = 20_000
"""The maximum number of offset samples in one batch."""
MAX_ADVANCES = MAX_CUT_ADVANCES - MAX_PLACES
"""The maximum number of advances in all samples of one batch, in addition to one per partition. A cut holds them."""
MAX_LISTED = 2_000
"""An entry with more advances than this is written in version 3."""
MAX_NUMBER = 2**31 - 1
MAX_OFFSET = 2**53
"""Keeps sums of validated values from overflowing. At a million records per second, it lasts 285 years."""
_FIELDS = {
    1: frozenset({"version", "cut", "order", "ends", "looks"}),
    **dict.fromkeys((2, 3), frozenset({"version", "cut", "topic_order", "ends", "looks", "times"})),
    SEVERAL: frozenset({"version", "cuts"}),
}
_REMEDY = "Restore the checkpoint from a backup, or rebuild it with `totalorder recover`"
_PACKED_HEAD = struct.Struct("<IIBBB")
"""The numbers of samples and advances, and the widths of the three columns."""
_MAX_PACKED_BYTES = _PACKED_HEAD.size + 8 * (MAX_SAMPLES + 2 * MAX_CUT_ADVANCES)


class SampleColumns:
    """Offset samples in read-only columns, oldest first.

    An advance is the number of offsets by which a partition advanced between two consecutive samples. Its place is the
    partition's index in `BatchEnd.places`, which is sorted by (topic number, partition).

    Sample k has `sizes[k]` advances. `places` and `counts` hold the advances of all samples in sequence, with places
    ascending within a sample.
    """

    def __init__(self, *, sizes: npt.ArrayLike = (), places: npt.ArrayLike = (), counts: npt.ArrayLike = ()) -> None:
        self.sizes, self.places, self.counts = self._columns = _ints(sizes), _ints(places), _ints(counts)

    def __len__(self) -> int:
        return len(self.sizes)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SampleColumns) and all(map(np.array_equal, self._columns, other._columns))

    __hash__ = None  # type: ignore[assignment]

    def listed(self) -> list[list[int]]:
        """Returns each sample as a flat list of place, count pairs."""
        flat = np.column_stack((self.places, self.counts)).ravel().tolist()
        return [flat[2 * begin : 2 * end] for begin, end in pairwise(accumulate(self.sizes.tolist(), initial=0))]

    @classmethod
    def of_listed(cls, looks: Any) -> Self:
        """Parses the output of `listed`. Raises ValueError."""
        if not isinstance(looks, list | tuple) or not all(isinstance(look, list | tuple) for look in looks):
            raise ValueError("'looks' must be a list of lists")
        if any(len(look) % 2 for look in looks):
            raise ValueError("a sample has a partition index without a count")
        if not set(map(type, pairs := list(chain.from_iterable(looks)))) <= {int}:
            raise ValueError("a value is not an integer")
        try:
            return cls(sizes=[len(look) // 2 for look in looks], places=pairs[::2], counts=pairs[1::2])
        except OverflowError:
            raise ValueError("the partition index or count of an advance is out of range") from None

    def packed(self) -> str:
        """Returns the columns as compressed byte planes in base64."""
        columns = (self.sizes, differences(self.places, 0), self.counts)
        widths = [width_of(column) for column in columns]
        raw = b"".join([_PACKED_HEAD.pack(len(self), len(self.places), *widths), *map(to_planes, columns, widths)])
        return base64.b64encode(zstandard.ZstdCompressor(level=1, write_checksum=True).compress(raw)).decode()

    @classmethod
    def of_packed(cls, text: Any) -> Self:
        """Parses the output of `packed`. Raises ValueError."""
        try:
            frame = base64.b64decode(text, validate=True)
            if not 0 <= zstandard.frame_content_size(frame) <= _MAX_PACKED_BYTES:
                raise ValueError("the packed samples are too large")
            raw = zstandard.decompress(frame)
            samples, advances, *widths = _PACKED_HEAD.unpack_from(raw)
        except (TypeError, zstandard.ZstdError, struct.error) as error:
            raise ValueError(f"cannot unpack the samples: {error}") from None
        sizes, rest = from_planes(memoryview(raw)[_PACKED_HEAD.size :], samples, widths[0])
        steps, rest = from_planes(rest, advances, widths[1])
        counts, rest = from_planes(rest, advances, widths[2])
        if len(rest):
            raise ValueError("the packed samples are longer than their columns")
        return cls(sizes=sizes, places=np.cumsum(steps), counts=counts)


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
        topic_order: From version 2, the tie-breaking topic list.
        earlier: The ends of the trigger's earlier batches, if this one is the last of several.
    """

    cut: int
    order: int = -1
    ends: Mapping[int, tuple[int, ...]]
    looks: SampleColumns = field(default_factory=SampleColumns)
    times: tuple[int, ...] | None = None
    topic_order: tuple[str, ...] = ()
    earlier: tuple[Self, ...] = ()

    def __post_init__(self) -> None:
        problem = (
            _problem_of_ends(self) or _problem_of_samples(self) or _problem_of_times(self) or _problem_of_cuts(self)
        )
        if problem:
            raise StateError(f"Invalid batch offsets: {problem}", remedy=_REMEDY)

    @cached_property
    def cuts(self) -> tuple[Self, ...]:
        """The ends of the trigger's batches in order, each by itself."""
        return (*self.earlier, replace(self, earlier=())) if self.earlier else (self,)

    @cached_property
    def flat(self) -> Ints:
        """`ends` as one array, by place."""
        return _ints(np.fromiter(chain.from_iterable(self.ends.values()), np.int64))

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
        """Returns the JSON representation for Spark's log. Each time is the difference from the previous one."""
        if self.earlier:
            return {"version": SEVERAL, "cuts": [end.encode() for end in self.cuts]}
        version = 1 if self.times is None else 2 if len(self.looks.places) <= MAX_LISTED else VERSION
        slices = {"topic_order": list(self.topic_order), "times": np.diff(self.times or (), prepend=0).tolist()}
        return {
            "version": version,
            "cut": self.cut,
            **({"order": self.order} if self.times is None else slices),
            "ends": {str(number): list(ends) for number, ends in self.ends.items()},
            "looks": self.looks.packed() if version == VERSION else self.looks.listed(),
        }

    @classmethod
    def decode(cls, content: Mapping[str, Any], where: str) -> Self:
        """Parses the output of `encode`. Raises StateError, naming `where`, if it is damaged or of another version."""
        if not isinstance(content, Mapping) or "version" not in content:
            raise StateError(f"Checkpoint file is damaged: {where} (no version)", remedy=_REMEDY)
        if type(content["version"]) is not int or content["version"] not in _FIELDS:
            raise StateError(
                f"Unsupported checkpoint version: {where} has version {content['version']!r:.40}; this release reads "
                f"versions 1 to {SEVERAL}",
                remedy="Run the release that wrote it, or one that converts this version according to its CHANGELOG",
            )
        try:
            if content["version"] != SEVERAL:
                return cls(**_checked(content))
            *earlier, last = (cls(**_checked(one)) for one in _listed_cuts(content))
            return replace(last, earlier=tuple(earlier))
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
    slices: Sequence[SliceEnd]


class Advances(NamedTuple):
    """All advances of a batch in the order of its slices, as the fields of `Cut` with these names."""

    begins: Ints
    slice_start: Ints
    source_index: Ints
    count: Ints  # type: ignore[assignment]


def batches_of(begin: BatchEnd, end: BatchEnd) -> list[tuple[BatchEnd, BatchEnd]]:
    """Returns the start and end of each batch of the trigger from `begin` to `end`."""
    return list(pairwise((begin, *end.cuts)))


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


def advances_of(begin: BatchEnd, end: BatchEnd, starts: Mapping[tuple[int, int], int]) -> Advances:
    """Returns the advances of the batch from `begin` to `end`, including those of its last slice.

    A partition that is not in `begin` starts at `starts[topic number, partition]`, or at 0. A topic that is not in
    `end` was retired. Raises StateError if `end` does not directly follow `begin`.
    """
    begins, looks = _begins(begin, end, starts), end.looks
    looked = begins.copy()
    np.add.at(looked, looks.places, looks.counts)
    if np.any(looked > end.flat):
        raise _too_short(end, looked)
    rest = np.flatnonzero(looked < end.flat)
    return Advances(
        begins=begins,
        slice_start=np.cumsum(np.concatenate(([0], looks.sizes, [len(rest)]))),
        source_index=np.concatenate((looks.places, rest)),
        count=np.concatenate((looks.counts, (end.flat - looked)[rest])),
    )


def slices_of(begin: BatchEnd, end: BatchEnd, starts: Mapping[tuple[int, int], int]) -> list[Span]:
    """Returns the non-empty offset ranges of a batch, in order of place. See `advances_of` for the arguments."""
    begins, slice_start, place, count = advances_of(begin, end, starts)
    by_place, lengths = sorted_order(place, size=len(begins)), np.bincount(place, minlength=len(begins))
    table = np.empty((len(place), 2), "<i8")
    table[:, 0] = np.arange(len(slice_start) - 1).repeat(np.diff(slice_start))[by_place]
    table[:, 1] = np.cumsum(count[by_place]) + (end.flat - np.cumsum(end.flat - begins)).repeat(lengths)
    data, moved = table.tobytes(), np.flatnonzero(lengths)
    bounds = pairwise(accumulate((lengths[moved] * SliceEnds.ITEM_BYTES).tolist(), initial=0))
    sizes = _ints(list(end.shape.values()))
    numbers, firsts = _ints(list(end.shape)).repeat(sizes), (np.cumsum(sizes) - sizes).repeat(sizes)
    columns = (numbers[moved], moved - firsts[moved], begins[moved], end.flat[moved])
    slices = map(SliceEnds, map(data.__getitem__, starmap(slice, bounds)))
    return list(map(partial(tuple.__new__, Span), zip(*(column.tolist() for column in columns), slices, strict=True)))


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


def _ints(values: npt.ArrayLike) -> Ints:
    array = np.array(values, dtype=np.int64)
    array.flags.writeable = False
    return array


def _listed_cuts(content: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Returns the entries that an entry of version `SEVERAL` lists. Raises ValueError."""
    cuts = content.get("cuts")
    if content.keys() != _FIELDS[SEVERAL] or not isinstance(cuts, list) or not 2 <= len(cuts) <= MAX_CUTS_PER_TRIGGER:
        raise ValueError(f"'cuts' must be its only field, and list 2 to {MAX_CUTS_PER_TRIGGER} entries")
    if not all(
        isinstance(one, Mapping) and type(one.get("version")) is int and one["version"] in (2, 3) for one in cuts
    ):
        raise ValueError("a listed cut is not of version 2 or 3")
    return cuts


def _checked(content: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the arguments for BatchEnd. Raises ValueError if a field is missing, unknown or of the wrong type."""
    if content.keys() != _FIELDS[content["version"]]:
        raise ValueError(f"unexpected set of fields: {sorted(map(str, content))!r:.200}")
    ends, parse = content["ends"], SampleColumns.of_packed if content["version"] == VERSION else SampleColumns.of_listed
    if not isinstance(ends, Mapping) or not all(isinstance(row, list | tuple) for row in ends.values()):
        raise ValueError("'ends' must be a mapping of lists")
    numbers = {_number(text): tuple(row) for text, row in ends.items()}
    order, times, names = content.get("order", -1), content.get("times", []), content.get("topic_order", [])
    if not isinstance(times, list) or not isinstance(names, list) or not set(map(type, names)) <= {str}:
        raise ValueError("'times' must be a list and 'topic_order' must be a list of names")
    if not {type(content["cut"]), type(order), *map(type, chain(*numbers.values(), times))} <= {int}:
        raise ValueError("a value is not an integer")
    return {
        "cut": content["cut"],
        "order": order,
        "times": tuple(accumulate(times)) if "times" in content else None,
        "topic_order": tuple(names),
        "ends": dict(sorted(numbers.items())),
        "looks": parse(content["looks"]),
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
    sizes, places, counts = end.looks.sizes, end.looks.places, end.looks.counts
    if not len(sizes):
        return "there are advances without a sample" if len(places) or len(counts) else ""
    if len(sizes) > MAX_SAMPLES or len(places) > MAX_ADVANCES + len(end.flat):
        return f"{len(sizes):,} samples with {len(places):,} advances are too many"
    if sizes.min() < 1 or not sum(sizes.tolist()) == len(places) == len(counts):
        return "a sample is empty, or the columns differ in length"
    if places.min() < 0 or places.max() >= len(end.flat):
        return "an advance refers to an unknown partition"
    if counts.min() < 1 or counts.max() > MAX_OFFSET:
        return "the count of an advance is out of range"
    rises = places[1:] > places[:-1]
    rises[np.cumsum(sizes[:-1]) - 1] = True
    if not rises.all():
        return "the partition indexes of a sample are not ascending"
    if np.any(np.bincount(places, weights=counts, minlength=len(end.flat)) > end.flat):
        return "the samples exceed the end offsets"
    return ""


def _problem_of_times(end: BatchEnd) -> str:
    """Describes the first problem in the fields that version 2 added, or returns an empty string."""
    if end.times is None:
        return "a version 1 entry has a topic order of its own" if end.topic_order else ""
    if len(end.times) != len(end.looks) + 1 or min(end.times) < 0 or max(end.times) > MAX_COUNT:
        return "a slice's time is missing or out of range"
    if end.order != -1 or len(set(end.topic_order)) < len(end.topic_order):
        return "the topic order is invalid"
    return ""


def _problem_of_cuts(end: BatchEnd) -> str:
    """Describes the first problem in the trigger's earlier batches, or returns an empty string."""
    if [one.cut for one in end.earlier] != list(range(end.cut - len(end.earlier), end.cut)):
        return "the cuts of a trigger are not consecutive"
    return ""
