"""Offset samples on a SimKafka, and how a reader interprets the published cuts."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.cuts import Cut as PublicCut, CutsAssembler


@dataclass(frozen=True, eq=False)
class Look:
    """One offset sample: the end offset of every partition, each read at a slightly different moment."""

    ends: dict[Partition, int]
    asked: dict[Partition, int]
    end: int
    """The moment at which the last response arrived."""


def read_cuts(records: Iterable[Record], domain: str) -> tuple[dict[int, PublicCut], tuple[PublicCut, ...]]:
    """Return the valid cut for each number, and all versions of the newest cut."""
    assembler = CutsAssembler(domain=domain)
    found: dict[int, PublicCut] = {}
    for record in records:
        headers = {name: value for name, value in record.headers if value is not None}
        found |= {cut.cut: cut for cut in assembler.add(record.value, headers)}
    return found, assembler.newest


def taken(cut: PublicCut, log: Callable[[Partition], Sequence[Record]]) -> list[list[Record]]:
    """Return the records that a cut covers, by slice."""
    slices: list[list[Record]] = [[] for _ in range(len(cut.slice_start) - 1)]
    for number, source, begin, end in cut.parts:
        records = log(Partition.of(source))
        first, last = (bisect_left(records, offset, key=lambda record: record.offset) for offset in (begin, end))
        slices[number] += records[first:last]
    return slices
