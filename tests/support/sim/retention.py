"""Simulated retention and compaction."""

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from sim.tenants import TENANTS

from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.control import Grant, decode_answer
from totalorder.sequencer.wire.position import SavedPosition, decode_saved
from totalorder.sequencer.wire.stamps import Source

if TYPE_CHECKING:
    from sim.process import Process
    from sim.simulation import Simulation

Need = tuple[Mapping[int, int], Mapping[Source, int]]
"""The first offsets that a subscriber may need: of stamps by partition, and of events."""


def batch_of(record: Record) -> int:
    """Return the batch number of a stamps record."""
    return int(dict(record.headers)["batch"] or 0)


class Retention:
    """Deletes only records that no starting or suspended process can need, except in `lose` and `outrun`."""

    def __init__(self, sim: "Simulation") -> None:
        self._sim = sim

    def compact(self) -> None:
        """Compact the positions and grants topics."""
        sim = self._sim
        for number in range(sim.domain.partitions_at(0)):
            sim.kafka.compact(Partition(sim.names.positions, number))
        grants = Partition(sim.names.grants, 0)
        before = self._unheard_of(grants) if sim.compacts_grants else self._old_grants(grants)
        sim.kafka.compact(grants, before)

    def _unheard_of(self, grants: Partition) -> int | None:
        """Return the lowest grants offset of any process that was granted and replaced but has not noticed yet.

        No simulated process is suspended for longer than the compaction lag of grants. docs/internals/protocol.md
        describes what happens to one that is.
        """
        sim = self._sim
        granted = [answer for answer in sim.sequencer.answers if isinstance(answer, Grant)]
        granted = [answer for answer in granted if answer.id not in TENANTS]  # tenants reuse the nonces of others
        newest = {answer.id: answer.nonce for answer in granted}
        nonces = {answer.nonce for answer in granted} - set(newest.values())
        replaced = [process for process in sim.turns.alive if process.nonce in nonces]
        return min([*self._read_to(grants, replaced), *self._known_to_stores_alone(grants)], default=None)

    def _known_to_stores_alone(self, grants: Partition) -> list[int]:
        """Return the offsets of grants that an id needs to start (docs/internals/protocol.md, "Compaction")."""
        unsaved = {slot.id for slot in self._sim.slots if slot.stores and not self._saves(slot.id)}
        log = ((one.offset, decode_answer(one.value or b"")) for one in self._sim.kafka.logs.get(grants, []))
        return [at for at, link in log if isinstance(link, Grant) and link.id in unsaved]

    def _old_grants(self, grants: Partition) -> int:
        """Return the first grants offset that is too recent to compact.

        A grant is too recent if a process has not read it, or if its batch's stamps still exist
        (`min.compaction.lag.ms` equals the retention of stamps).
        """
        sim = self._sim
        last = min(self._last_gone(number) for number in range(sim.domain.stamps_partitions))
        answers = ((record.offset, decode_answer(record.value or b"")) for record in sim.kafka.logs.get(grants, []))
        young = next((offset for offset, answer in answers if answer.batch > last), sim.kafka.end(grants))
        return min([young, *self._read_to(grants)])

    def _last_gone(self, number: int) -> int:
        """Return a lower bound for the last batch that a stamps partition has deleted completely."""
        at = Partition(self._sim.names.stamps, number)
        log = self._sim.kafka.logs.get(at, [])
        return min(map(batch_of, log), default=1) - 1

    def trim(self) -> None:
        """Delete old stamps, events, receipts and cuts."""
        sim, kafka, names = self._sim, self._sim.kafka, self._sim.names
        control = Partition(names.control, 0, kafka.ids[names.control])
        unanswered = kafka.end(control) > sim.sequencer.offsets.get(control, 0)
        if sim.sequencer.planned is not None or unanswered or sim.late:
            return  # a pending grant may need the records after the end offsets in its request
        kept = [need for slot in sim.slots for need in self.needs(slot.id)]
        # A starting process may be about to read from a position that is no longer the newest.
        kept += [need for process in sim.turns.alive if not process.started_at for need in process.kept]
        for number in range(self._partitions_known()):
            at = Partition(names.stamps, number)
            self._trim_one(at, [kafka.end(at), *(stamps.get(number, kafka.end(at)) for stamps, _ in kept)])
            self._trim_some(Partition(names.receipts, number))
        self._trim_some(Partition(names.cuts, 0))
        for topic in kafka.topics.keys() & set(sim.kafka_topics):
            for number in range(kafka.topics[topic]):
                source = Partition(topic, number, kafka.ids[topic])
                needed = [events.get(source.source, 0) for _, events in kept]
                self._trim_one(Partition(topic, number), [sim.sequencer.offsets.get(source, 0), *needed])

    def _partitions_known(self) -> int:
        """Return the number of stamps partitions known to everyone. Partitions from later splits are kept in full."""
        sim = self._sim
        if not sim.domain.splits or not all(process.started_at for process in sim.turns.alive):
            return sim.domain.partitions_at(0)
        counts = [one.subscriber._session.machine.stamps_partitions for one in sim.turns.alive if one.subscriber]
        counts += [one.reader._session.machine.stamps_partitions for one in sim.followers.all if one.reader]
        return min([sim.domain.stamps_partitions, *counts])

    def lose(self) -> None:
        """Delete events even if they are still needed."""
        sim, kafka = self._sim, self._sim.kafka
        if not sim.sequencer.event_topics:
            return  # none was admitted yet, or all have retired
        topic = sim.rng.choice(sim.sequencer.event_topics)
        if topic in kafka.topics:
            self._trim_some(Partition(topic, sim.rng.randrange(kafka.topics[topic])))

    def outrun(self) -> None:
        """Delete a random prefix of some stamps partitions, even if it is still needed."""
        sim = self._sim
        for number in range(sim.domain.stamps_partitions):
            if sim.rng.random() < 0.7:
                self._trim_some(Partition(sim.names.stamps, number))

    def last_trimmed(self) -> int:
        """Return the last batch whose stamps are partly deleted."""
        kafka, count = self._sim.kafka, self._sim.domain.stamps_partitions
        stamps = (Partition(self._sim.names.stamps, number) for number in range(count))
        gone = (one for at in stamps for one in kafka.ever(at) if one.offset < kafka.begin(at))
        return max(map(batch_of, gone), default=0)

    def _trim_one(self, at: Partition, needed: list[int]) -> None:
        self._sim.kafka.trim(at, min([*needed, *self._read_to(at)]))

    def _trim_some(self, at: Partition) -> None:
        kafka = self._sim.kafka
        kafka.trim(at, self._sim.rng.randint(kafka.begin(at), kafka.end(at)))

    def _read_to(self, at: Partition, processes: "Iterable[Process] | None" = None) -> list[int]:
        """Return the offsets that the processes (by default all, and Readers) are reading or may start to read."""
        found = self._sim.turns.alive if processes is None else processes
        read = [places for process in found for places in (process.transport.positions, process.transport.noted)]
        if processes is None:
            read += [reader.transport.positions for reader in self._sim.followers.reading]
        return [position for places in read for place, position in places.items() if place[:2] == at[:2]]

    def _saves(self, subscriber: str) -> list[SavedPosition]:
        newest: dict[bytes | None, bytes | None] = {}
        for record in self._sim.kafka.logs.get(self._sim.positions_of(subscriber), []):
            if record.key is not None and record.key.startswith(f"{subscriber}/".encode()):
                newest[record.key] = record.value
        return [decode_saved(value) for value in newest.values() if value is not None]

    def saved_batch(self, subscriber: str) -> int:
        """Return the last batch that none of an id's saved positions needs."""
        return min((mark.batch for one in self._saves(subscriber) for mark in one.position.stamps.values()), default=0)

    def needs(self, subscriber: str) -> Iterator[Need]:
        """Yield the offsets that an id may need, according to its saved positions and later grants."""
        saves = self._saves(subscriber)
        for saved in saves:
            marks = {number: mark.offset for number, mark in saved.position.stamps.items()}
            yield self._later(saved.position.stamps_partitions) | marks, saved.position.sources
        known = min((saved.position.generation for saved in saves), default=0)
        for answer in self._sim.sequencer.answers:
            if isinstance(answer, Grant) and answer.id == subscriber and answer.generation > known:
                yield self._later(0) | dict(answer.stamps_ends), answer.next_offsets

    def _later(self, known: int) -> dict[int, int]:
        """Return the start offsets of the stamps partitions beyond the first `known`."""
        return dict.fromkeys(range(known, self._sim.domain.stamps_partitions), 0)
