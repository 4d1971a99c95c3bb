"""The driver's part of taking state snapshots in a simulation, modelled on streaming/driver/snapshots.py."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from totalorder.kafka.transport import Partition
from totalorder.sequencer.snapshot import SnapshotMark, encode_mark
from totalorder.sequencer.wire.control import Claim, encode_claim

if TYPE_CHECKING:
    from sim.sequencer import SimSequencer


@dataclass(frozen=True)
class _Asked:
    """The control offset of a snapshot request, and the end offsets of state and stamps before it."""

    at: int
    state_end: int
    stamps_ends: tuple[int, ...]


@dataclass(frozen=True)
class _Told:
    """The cut and number of a completed batch that wrote a snapshot."""

    cut: int
    batch: int


class Snapshots:
    """The snapshots of one job. A restarted process does not know its predecessor's requests."""

    def __init__(self, job: "SimSequencer") -> None:
        self._job = job
        self.restart()

    def restart(self) -> None:
        """Simulate a restart of the driver."""
        self._asked: _Asked | None = None
        self._told: _Told | None = None
        self._newest = self._marked = 0

    def note(self, cut: int, batch: int, asked_at: int | None) -> None:
        """Record that a batch has completed."""
        self._newest = batch
        if self._asked is not None and asked_at is not None and asked_at >= self._asked.at:
            self._told = _Told(cut, batch)

    def advance(self) -> None:
        """Request a snapshot, or write the mark for the one that was written."""
        names, kafka = self._job.names, self._job.kafka
        if self._told is not None and self._asked is not None:
            self._mark(self._told, self._asked)
            self._told = self._asked = None
        elif self._newest > self._marked:
            if names.state not in kafka.topics:
                kafka.create(names.state, 1)
            state_end, stamps_ends = kafka.end(Partition(names.state, 0)), self._stamps_ends()
            claim = Claim(incarnation=self._job.incarnation, owner=self._job.identity)
            at = kafka.append(Partition(names.control, 0), value=encode_claim(claim))
            self._asked = _Asked(at, state_end, stamps_ends)

    def _mark(self, told: _Told, asked: _Asked) -> None:
        job = self._job
        is_last = job.planned is None and told.cut == len(job.batches)
        mark = SnapshotMark(
            domain=job.domain.name,
            incarnation=job.incarnation,
            batch=told.batch,
            cut=told.cut,
            ends=job.published[told.cut],
            starts=job.starts,
            topic_order=job.batches[told.cut - 1].topic_order,
            stamps_begins=asked.stamps_ends,
            stamps_ends=self._stamps_ends() if is_last else None,
            keys=job.signatures.prints if job.signatures is not None else (),
        )
        at, record = Partition(job.names.state, 0), encode_mark(mark)
        job.kafka.append(at, value=record.value, headers=record.headers)
        self._marked = told.batch
        if job.rng.random() < 0.8:  # otherwise the driver crashes first
            job.kafka.trim(at, asked.state_end)

    def _stamps_ends(self) -> tuple[int, ...]:
        numbers = range(self._job.domain.stamps_partitions)
        return tuple(self._job.kafka.end(Partition(self._job.names.stamps, number)) for number in numbers)
