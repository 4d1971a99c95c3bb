"""A batch of the simulated job, and its published form."""

from dataclasses import dataclass

from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.cuts import Cut as PublicCut
from totalorder.testing.kafka import SimKafka


@dataclass(frozen=True)
class Cut:
    """A batch's entry in the write-ahead log, together with its records by slice."""

    number: int
    time_ms: int
    topic_order: tuple[str, ...]
    slices: list[list[Record]]
    begins: dict[Partition, int]
    ends: list[dict[Partition, int]]
    """The end offsets of each slice."""
    times: tuple[int, ...] | None = None
    """The time of each slice."""
    keys: tuple[str, ...] = ()
    """The control keys with which the batch ran, set when it completes. No log stores them."""

    def public(self, kafka: SimKafka, domain: str, incarnation: int) -> PublicCut:
        """Return the published form: the partitions that advance, and all partitions that exist."""
        last = self.ends[-1]
        sources = sorted(at for at, end in last.items() if end > self.begins.get(at, 0) or kafka.has(at))
        place = {at: number for number, at in enumerate(sources)}
        before = self.begins
        looks = []
        for ends in self.ends[:-1]:
            moved = [(place[at], end - before.get(at, 0)) for at, end in ends.items() if end > before.get(at, 0)]
            looks.append(moved)
            before = ends
        return PublicCut.of(
            domain=domain,
            incarnation=incarnation,
            cut=self.number,
            sources=[at.source for at in sources],
            begins=[self.begins.get(at, 0) for at in sources],
            ends=[last[at] for at in sources],
            looks=looks,
            topic_order=self.topic_order,
            times=self.times,
        )
