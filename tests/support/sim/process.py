"""The history of one simulated subscriber process, and a transport that can inject a fault at every call."""

import random
import sqlite3
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from greenlet import GreenletExit, greenlet

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber import Event, Lost, PassedOver, Subscriber
from totalorder.testing.kafka import SimCrash, SimTransport

if TYPE_CHECKING:
    from sim.simulation import Simulation


def polled[Handing: (Event, Event | Lost)](subscriber: Subscriber[Handing], rng: random.Random) -> list[Handing]:
    """Return the result of one call of either `poll` or `poll_batch`."""
    timeout_s = rng.choice([0, 0.05])
    if rng.random() < 0.5:
        return list(subscriber.poll_batch(rng.randint(1, 5), timeout_s))
    event = subscriber.poll(timeout_s)
    return [] if event is None else [event]


def passed_over(event: Event | Lost) -> PassedOver | None:
    """Return the stamp gap that the event reports, if any."""
    return event.passed_over if isinstance(event, Lost) else None


@dataclass
class Delivery:
    """An event or loss notice that the application received, and the moment at which it did."""

    at: int
    event: Event | Lost
    trimmed: int = 0
    """For a stamp-gap notice, the last batch whose stamps had partly expired by then."""


@dataclass(eq=False)
class Process:
    """What a process did and saw. Moments are counted in simulation steps."""

    id: str
    nonce: str
    fresh_start: bool
    save_interval_s: float
    receipts: bool
    skips: bool = field(default=False, init=False)
    """Whether it skips lost events."""
    is_live: bool = field(default=False, init=False)
    early_request: int | None = field(default=None, init=False)
    """The control offset of its request, if it started before the response."""
    delivered_live: int = field(default=0, init=False)
    """How many events it had delivered before their stamps, when it last polled."""
    transport: "FaultyTransport" = field(repr=False)
    making: Subscriber[Event | Lost] | None = field(default=None, repr=False)
    """Its subscriber, which is also set during start-up and after it has ended."""
    subscriber: Subscriber[Event | Lost] | None = field(default=None, repr=False)
    run: greenlet | None = field(default=None, repr=False)
    idle: bool = True
    """Whether it is between two calls of its subscriber."""
    dead: bool = False
    kept: list[tuple[Mapping[int, int], Mapping[Source, int]]] = field(default_factory=list)
    """The first stamp and event offsets that the id needed when the process was created or fetched the end of
    positions.

    The process resumes from one of these, even if other processes of the id save later positions in the meantime.
    """
    saved_batch: int = 0
    """The batch after which the id's saved positions resumed when the process was created."""
    asked_at: int = 0
    """When it sent the latest request that was granted."""
    started_at: int = 0
    """When start-up completed, or 0 before that."""
    patterns: dict[int, str | None] = field(default_factory=dict)
    """The application's pattern, or None for a list, by the generation at which its call returned."""
    choosing: list[str | None] = field(default_factory=list)
    """The same for a call that has not returned."""
    known: set[int] = field(default_factory=set)
    """Generations that it had been granted when its call returned."""
    has_ended: bool = False
    """Whether it knows that it has unsubscribed."""
    connection: sqlite3.Connection | None = field(default=None, repr=False)
    """The connection to the application's database, if that stores the position."""
    committed: int = 0
    """The number of items of `deliveries` whose effects are certainly committed."""
    undone: bool = False
    """Whether its last transaction was rolled back. The topics do not change until the work is redone."""
    deliveries: list[Delivery] = field(default_factory=list, repr=False)
    acking: list[tuple[int, int]] = field(default_factory=list)
    """(moment, count): from that moment, this many items of `deliveries` may be acknowledged."""
    durable: list[tuple[int, int]] = field(default_factory=list)
    """(moment, count): by that moment, this many items of `deliveries` were certainly acknowledged and saved."""
    dropping_at: int = 0
    """When it started to discard pending events, or 0 if it never did."""
    dropped_at: int = 0
    """When it finished discarding them."""
    drained: bool = False
    seen_g: int = 0
    """The largest g that it held ready for its application."""
    ended: str = ""

    @property
    def events(self) -> list[Event | Lost]:
        """The events that the application received."""
        return [delivery.event for delivery in self.deliveries]

    def note_ready(self) -> None:
        """Update `seen_g` from the events that are ready for the application."""
        session = getattr(self.making, "_session", None)
        if session is not None:
            self.seen_g = max(self.seen_g, session.ready.max_g(len(session.ready)))


@dataclass(eq=False)
class Late:
    """A send that timed out but may still be written, before the process's later writes to that partition."""

    process: Process
    partition: Partition
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...]


class FaultyTransport(SimTransport):
    """A transport at whose network calls other processes run, the process can be killed, or Kafka can be unreachable.

    `crash_in` = k kills the process at the k-th next call.
    """

    def __init__(self, sim: "Simulation") -> None:
        super().__init__(sim.kafka, sim.rng, sim.pass_time, most=3, fair=False)
        self.sim = sim
        self.process: Process | None = None
        self.silences = 0
        """How many calls Kafka did not answer."""
        self.noted: dict[Partition, int] = {}
        """End offsets from which the process may still start to read."""

    def _call(self, *, bears: bool = True) -> None:
        """Raise BrokerUnavailable if the call gets no response, either quickly or after the outage timeout."""
        self._go_on()
        if not self.sim.silent:
            return
        while bears and self.sim.silent and self.rng.random() < 0.95:
            self.sim.pass_time(1)
            self._go_on()
        if self.sim.silent:
            self.silences += 1
            raise BrokerUnavailable("no broker")

    def _go_on(self) -> None:
        process = self.process
        assert process is not None
        if process.dead:
            raise GreenletExit
        process.note_ready()
        self.sim.let_others()
        if process.dead:
            raise GreenletExit

    def _is_killed(self) -> bool:
        return False  # each call checks for an outage itself

    def _killed(self) -> bool:
        if self.crash_in is not None:
            self.crash_in -= 1
        return self.crash_in == 0

    def _die(self) -> None:
        assert self.process is not None
        self.process.dead = True
        raise SimCrash

    def partitions(self, topic: str, *, once: bool = False) -> int:
        self._call(bears=not once)
        if self._killed():
            self._die()
        return super().partitions(topic)

    def topic_id(self, topic: str) -> str:
        self._call()
        if self._killed():
            self._die()
        return super().topic_id(topic)

    def beginning_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        self._call()
        if self._killed():
            self._die()
        return super().beginning_offsets(partitions)

    def end_offsets(self, partitions: Iterable[Partition], *, once: bool = False) -> dict[Partition, int]:
        self._call(bears=not once)
        if self._killed():
            self._die()
        found = super().end_offsets(partitions)
        self.noted |= found
        process = self.process
        assert process is not None
        if not process.started_at and any(at.topic == self.sim.names.positions for at in found):
            process.kept += self.sim.retention.needs(process.id)
        self._go_on()
        return found

    def poll(self, timeout_s: float) -> list[Record]:
        self._go_on()
        if self._killed():
            self._die()
        if self.sim.silent:
            self.sim.pass_time(timeout_s)
            if self.rng.random() < 0.03:
                raise BrokerUnavailable("no broker")
            return []
        found = self._mixed(super().poll(timeout_s))
        self._go_on()
        return found

    def _mixed(self, records: list[Record]) -> list[Record]:
        """The records of several partitions in any order that keeps each partition's own."""
        if not self.sim.mixes:
            return records
        places = [record.at for record in records]
        self.rng.shuffle(places)
        queues = {place: iter([record for record in records if record.at == place]) for place in set(places)}
        return [next(queues[place]) for place in places]

    def _take(self, partition: Partition) -> list[Record]:
        found = super()._take(partition)
        if found and not self.fair and self.rng.random() < 0.3:
            # The consumer does not skip the following gap before the next poll.
            self.positions[partition] = found[-1].offset + 1
        return found

    def send(self, partition: Partition, key: bytes | None, value: bytes | None, **rest: Any) -> int:
        process = self.process
        assert process is not None
        asks = value if partition.topic == self.sim.names.control and value is not None else b""
        renews = self.sim.has("stale") and not self.sim.healing and b'"renew"' in asks
        is_stale = renews and self.rng.random() < 0.3
        try:
            self._call(bears=rest.get("timeout_s") is None)
            if is_stale:
                raise BrokerUnavailable("not in time")
        except BrokerUnavailable:
            if is_stale or self.rng.random() < 0.5:
                self.sim.late.append(Late(process, partition, key, value, tuple(rest.get("headers", ()))))
            raise
        if b'"subscribe"' in asks and not process.started_at:
            process.asked_at = self.sim.moment
        killed = self._killed()
        if killed and self.rng.random() < 0.5:
            self._die()
        self.sim.write_late(lambda late: late.process is process and late.partition == partition)
        offset = super().send(partition, key, value, headers=rest.get("headers", ()))
        if killed:
            self._die()
        self._go_on()
        return offset


def may_lack_grant(sim, truth, process: Process) -> bool:
    """Whether compaction may have removed the grant of a process that started without it, after it had ended."""
    if not sim.compacts_grants or process.early_request is None:
        return False
    chain = truth.chain(process.id)
    return any(response.offset == process.early_request and response is not chain[-1] for response in chain)
