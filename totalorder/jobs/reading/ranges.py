"""The read plan of a source task: exact offset ranges, and the slice that each offset belongs to."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from totalorder.sequencer.wire.arrays import Ints
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source


class SliceEnd(NamedTuple):
    """The end of a slice in one partition. The slice runs from the previous slice's end up to `end`, exclusive."""

    slice: int
    end: int


class SliceEnds(Sequence[SliceEnd]):
    """Slice ends without a Python object for each. It equals the tuple of its items. `data` is `table` as bytes."""

    __slots__ = ("data",)
    ITEM_BYTES = 16

    def __init__(self, data: bytes) -> None:
        self.data = data

    @classmethod
    def of(cls, ends: Sequence[SliceEnd]) -> "SliceEnds":
        """Packs slice ends, unless they are packed already."""
        return ends if isinstance(ends, SliceEnds) else cls(np.fromiter(chain(*ends), "<i8").tobytes())

    @property
    def table(self) -> Ints:
        """A read-only array with a row of slice and end for each item."""
        return np.frombuffer(self.data, "<i8").reshape(-1, 2)

    def __len__(self) -> int:
        return len(self.data) // self.ITEM_BYTES

    def __iter__(self) -> Iterator[SliceEnd]:
        return map(SliceEnd._make, self.table.tolist())

    def __getitem__(self, at: Any) -> Any:
        rows = self.table[at]
        return SliceEnds(rows.tobytes()) if isinstance(at, slice) else SliceEnd._make(rows.tolist())

    def __eq__(self, other: object) -> bool:
        return self.data == other.data if isinstance(other, SliceEnds) else tuple(self) == other

    def __hash__(self) -> int:
        return hash(tuple(self))


@dataclass(frozen=True, kw_only=True)
class Range:
    """The offsets from `begin` to `end` (exclusive) in one partition of the Kafka topic with this name and id.

    `slices` are in ascending order of number and offset, and the last one ends at `end`.
    """

    topic: str
    topic_id: str
    partition: int
    begin: int
    end: int
    slices: Sequence[SliceEnd]

    @property
    def source(self) -> Source:
        """The partition that the range belongs to."""
        return Source(self.topic, self.topic_id, self.partition)


@dataclass(frozen=True, kw_only=True)
class ReadPlan:
    """One task's share of a batch, with everything that a worker needs to read it.

    `kafka` uses the Java client's setting names. `control` is the domain's control topic, whose records are read with
    their values. `topic_by` selects the source of an event's pub/sub topic: "topic", "key" or "header:NAME". `cut` is
    the number of the batch's cut. Between records with equal timestamps, the earlier topic in `topic_order` wins.
    """

    bootstrap_servers: str
    kafka: Mapping[str, str]
    control: str
    topic_by: str
    cut: int
    topic_order: tuple[str, ...]
    ranges: tuple[Range, ...]
    silence_s: float
    """Reading fails if none of the remaining records arrive for this many seconds."""
    by_slice: bool = False
    """The ordering rule, as in `Batch`."""

    @property
    def services(self) -> str:
        """The name of `<domain>.services`, to which `topic_by` does not apply."""
        return DomainTopics(domain=self.control.removesuffix(".control")).services
