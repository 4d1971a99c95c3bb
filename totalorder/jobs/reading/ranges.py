"""The read plan of a source task: exact offset ranges, and the slice that each offset belongs to."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from totalorder.sequencer.wire.stamps import Source


class SliceEnd(NamedTuple):
    """The end of a slice in one partition. The slice runs from the previous slice's end up to `end`, exclusive."""

    slice: int
    end: int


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
    slices: tuple[SliceEnd, ...]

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
