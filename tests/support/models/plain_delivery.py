"""The reference implementation of totalorder.subscriber.delivery, which handles one event or stamp at a time.

An event is delivered when its stamp is the next of its topic, its entries are satisfied (or, when ordering by
frontiers, its g is the smallest), it precedes the next switch, and it is the first pending event of its partition.
"""

import heapq
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from builders.deliveries import Deliver

from totalorder.errors import USE_STANDBY, Contradiction, EventsLost, Fenced, LimitExceeded
from totalorder.sequencer.wire.control import Answer, Ended, Grant, Retired, Skipped
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.position import AcknowledgedProgress, StampsMark, partitions_of
from totalorder.sequencer.wire.stamps import KafkaTopic, Source, Stamp, StampedBatch
from totalorder.subscriber.delivery.effects import (
    DeliverLost,
    Finished,
    Granted,
    PauseEvents,
    PauseStamps,
    ReadEvents,
    ReadStamps,
    ResumeEvents,
    ResumeStamps,
    StopEvents,
    StopStamps,
    Switched,
    Tag,
)
from totalorder.subscriber.delivery.machine import BufferSizes
from totalorder.subscriber.delivery.partition import BatchMark, StampsPartition
from totalorder.subscriber.delivery.topic_set_change import TopicSetChange, switch_of

Ints = npt.NDArray[np.int64]
MAX_UNACKNOWLEDGED = 1_000_000
"""More unacknowledged deliveries than this mean that the application does not acknowledge."""


class _Row(NamedTuple):
    """A pending stamp. `gates` are its entries for topics of the set in force at `g`."""

    topic: int
    n: int
    g: int
    source: Source
    offset: int
    crc: int
    gates: list[tuple[int, int]]
    partition: StampsPartition
    mark: BatchMark


class _Held(NamedTuple):
    """An event that waits for its turn."""

    offset: int
    topic: int
    crc: int
    handle: object


@dataclass(eq=False)
class _EventPartition:
    """One event partition. No pending event is below `delivered_to`."""

    read_from: int
    received_to: int
    delivered_to: int = 0
    ready_batch: int = 0
    """0, or the batch through which all stamps must be known before the first offset to read is certain."""
    paused: bool = False
    due: list[int] = field(default_factory=list)
    """A heap of the offsets of the stamps that wait for its events."""
    closed: bool = False
    """Whether nothing more of it will be stamped."""
    queue: deque[_Held] = field(default_factory=deque)


@dataclass
class _Acknowledged:
    """The set in force, clocks and offsets as far as the application has acknowledged."""

    generation: int
    switched_g: int
    g: int
    topics: Mapping[int, str]
    clock: dict[int, int]
    sources: dict[Source, int]


class PlainDelivery:
    """The delivery machine of one subscriber process. It must not be used after an error.

    `nonce` identifies the responses to this process. `position` is where to resume; without one, delivery starts at the
    process's first grant. An earlier process may have delivered the events up to `delivered_through`. A DeliverLost
    replaces each event that Kafka has deleted. A partition is paused once it holds `max_buffered` events or
    `max_waiting` stamps.
    """

    def __init__(
        self,
        *,
        id: str,  # noqa: A002
        nonce: str,
        domain: str,
        position: AcknowledgedProgress | None = None,
        delivered_through: int = 0,
        max_buffered: int = 1_000,
        max_waiting: int = 50_000,
    ) -> None:
        self._id, self._nonce, self._domain = id, nonce, domain
        self._delivered_through = delivered_through
        self._max_buffered, self._max_waiting = max_buffered, max_waiting
        self._effects: list[Any] = []
        self._live = self._over = self._dropped = False
        self._late_end: tuple[int, int] | None = None
        self._answers_g = 0
        self._generation = 0
        self._chain_g = 0
        self._stamps_partitions = self._min_subscriptions = 1
        self._topic_by = "topic"
        self._g = 0
        self._topics: Mapping[int, str] = {}
        self._clock: dict[int, int] = {}
        self._switches: deque[TopicSetChange] = deque()
        self._names: dict[int, str] = {}
        self._ids: dict[str, int] = {}
        self._wanted: Ints = np.zeros(0, dtype=np.int64)
        self._expected: dict[int, int] = {}
        self._joins: dict[int, deque[tuple[int, int]]] = {}
        self._parts: dict[int, StampsPartition] = {}
        self._stamped_by: list[StampsPartition] = []
        """The partitions that hold the stamps of the set in force."""
        self._sources: dict[Source, _EventPartition] = {}
        self._unready: set[Source] = set()
        self._retiring: dict[KafkaTopic, int] = {}
        """The position after which a retired topic has no stamps. It is kept until all stamps up to there are known."""
        self._closed: set[Source] = set()
        self._notices: deque[Skipped] = deque()
        """The undelivered notices of events that were lost before they were stamped."""
        self._skipped: dict[Source, list[tuple[int, int]]] = {}
        """Offsets that were never stamped, and never will be."""
        self._rows: dict[tuple[Source, int], _Row] = {}
        self._waiting: dict[int, deque[_Row]] = {}
        self._todo: set[int] = set()
        self._blocked: dict[tuple[int, int], set[int]] = {}
        """For each clock value (topic, n) that is not reached yet, the topics whose next event waits for it."""
        self._by_g: list[tuple[int, int]] = []
        self._lagging = -1
        self._sequence = 0
        self._acked_sequence = 0
        self._unacked: deque[_Row | Skipped | TopicSetChange] = deque()
        self._passed: deque[TopicSetChange] = deque()
        """The switches among `_unacked`."""
        self._owed_offsets: dict[Source, list[int]] = {}
        """Heaps of the offsets of all unacknowledged rows, because a position is built for each acknowledgement."""
        self._acked = _Acknowledged(0, 0, 0, {}, {}, {})
        if position is not None:
            self._begin(position)

    # --- inputs -------------------------------------------------------------------------------------------------------

    def start(self) -> list[Any]:
        """Return the reads that the initial position requires, if there is one."""
        return self._flush()

    def answer(self, answer: Answer) -> list[Any]:
        """Handle the next grants record. Raises Fenced if another process has taken over the id."""
        self._answers_g = max(self._answers_g, answer.g)
        if not self._dropped and isinstance(answer, Grant | Ended) and answer.id == self._id:
            self._take_link(answer)
        elif isinstance(answer, Retired):
            self._retiring[KafkaTopic(answer.topic, answer.topic_id)] = answer.g
        elif isinstance(answer, Skipped):
            self._note_skipped(answer)
        self._advance()
        return self._flush()

    def stamped(self, batch: StampedBatch, *, offset: int, next_offset: int) -> list[Any]:
        """The next complete batch of its stamps partition; its parts lie in the log from `offset` to `next_offset`."""
        part = self._parts.get(batch.partition)
        if self._over or part is None or not part.reading:
            return []
        self._check_domain(batch)
        if part.admit(batch, offset=offset, next_offset=next_offset):
            self._advance()
            self._regulate(part)
        return self._flush()

    def event(self, *, source: Source, offset: int, topic: str | None, crc: int, handle: object = None) -> list[Any]:
        """Handle the next record of an event partition. `topic` is None if the record is unroutable."""
        state = self._sources.get(source)
        if self._over or state is None or offset < state.received_to:
            return []
        state.received_to = offset + 1
        wanted = self._ids.get(topic) if topic is not None else None
        if wanted is not None and self._is_owed(wanted, source, offset, state):
            state.queue.append(_Held(offset, wanted, crc, handle))
            if len(state.queue) >= self._max_buffered and not state.paused:
                state.paused = True
                self._effects.append(PauseEvents(source=source))
            if len(state.queue) > 1:
                return self._flush()  # only the first of its partition can be deliverable
            self._new_head(source, state)
        elif (source, offset) in self._rows:
            self._check_topic(self._rows[source, offset], topic)
        self._advance()
        return self._flush()

    def note_deleted(self, source: Source, offset: int) -> list[Any]:
        """Note that Kafka has deleted everything below `offset` in an event partition.

        The offset events.GONE means that the topic was deleted or recreated.
        """
        state = self._sources.get(source)
        if self._over or state is None or offset <= state.received_to:
            return []
        state.received_to = offset
        self._new_head(source, state)
        self._advance()
        return self._flush()

    def acknowledge(self, sequence: int) -> None:
        """Acknowledge everything through delivery number `sequence`."""
        while self._acked_sequence < min(sequence, self._sequence):
            item = self._unacked.popleft()
            if isinstance(item, TopicSetChange):
                self._acknowledge_switch(item)
                continue
            self._acked_sequence += 1
            self._acked.g = max(self._acked.g, item.g)
            if isinstance(item, _Row):
                self._acked.clock[item.topic] = item.n
                self._acked.sources[item.source] = item.offset + 1
                item.mark.outstanding -= 1
                # Within an event partition delivery follows offsets, so this is the least.
                heapq.heappop(self._owed_offsets[item.source])
        self._acknowledge_switches()

    def drop(self) -> None:
        """Discard all pending events, stop delivering, and move the position to the end of the chain."""
        self._over = self._dropped = True
        self._unacked.clear()
        self._passed.clear()
        self._owed_offsets.clear()
        self._switches.clear()
        self._notices.clear()
        self._rows.clear()
        self._acked_sequence = self._sequence
        generation, g = self._late_end or (self._generation, self._chain_g)
        self._acked = _Acknowledged(generation, g, g, {}, {}, {})

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def topics(self) -> tuple[str, ...]:
        """The set in force, sorted."""
        return tuple(sorted(self._topics.values()))

    @property
    def g(self) -> int:
        """The last position passed, by a delivered event or a switch."""
        return self._g

    @property
    def acknowledged_g(self) -> int:
        """Like `g`, but for acknowledged deliveries."""
        return self._acked.g

    @property
    def topic_by(self) -> str:
        """How an event's pub/sub topic is determined, according to the grants."""
        return self._topic_by

    @property
    def delivered_through(self) -> int:
        """Events up to here may have been delivered by a former process."""
        return self._delivered_through

    @property
    def acknowledged_sequence(self) -> int:
        """The last delivery that was acknowledged."""
        return self._acked_sequence

    def buffered(self) -> BufferSizes:
        """Return the sizes of the buffers."""
        return BufferSizes(
            events=sum(len(state.queue) for state in self._sources.values()),
            stamps=len(self._rows) + sum(part.held_rows for part in self._parts.values()),
            unacknowledged=self._sequence - self._acked_sequence,
            repeated_batches=sum(part.repeated for part in self._parts.values()),
        )

    def position(self) -> AcknowledgedProgress:
        """The position as acknowledged."""
        acked = self._acked
        switches = [*self._passed, *self._switches]
        needed = self._partitions_of(acked.topics, *(switch.topics for switch in switches))
        return AcknowledgedProgress(
            generation=acked.generation,
            switched_g=acked.switched_g,
            g=acked.g,
            topics=dict(acked.topics),
            clock=dict(acked.clock),
            pending=tuple(switch.answer for switch in switches),
            sources=self._resume_offsets(),
            stamps={number: self._parts[number].resume_mark() for number in needed},
            stamps_partitions=self._stamps_partitions,
            min_subscriptions=self._min_subscriptions,
            topic_by=self._topic_by,
        )

    def _resume_offsets(self) -> dict[Source, int]:
        """Return each event partition's oldest unacknowledged offset, or else the offset up to which stamps are known.

        The latter keeps the offset of a partition without events for this subscriber from falling out of retention.
        """
        frontiers = [part.frontier for part in self._parts.values() if part.reading]
        offsets = {}
        for source, acked_to in self._acked.sources.items():
            known = min((frontier.get(source, 0) for frontier in frontiers), default=0)
            owed = self._owed_offsets.get(source)
            if source in self._closed and not owed:
                continue
            offsets[source] = max(acked_to, min(known, owed[0]) if owed else known)
        return offsets

    # --- the chain of sets --------------------------------------------------------------------------------------------

    def _begin(self, position: AcknowledgedProgress) -> None:
        self._stamps_partitions = position.stamps_partitions
        self._min_subscriptions, self._topic_by = position.min_subscriptions, position.topic_by
        self._generation, self._chain_g = position.generation, position.switched_g
        self._g, self._topics, self._clock = position.g, dict(position.topics), dict(position.clock)
        self._expected = {topic: n + 1 for topic, n in self._clock.items()}
        self._acked = _Acknowledged(
            position.generation,
            position.switched_g,
            position.g,
            self._topics,
            dict(self._clock),
            dict(position.sources),
        )
        self._name(self._topics)
        for number, mark in position.stamps.items():
            self._parts[number] = StampsPartition(self._domain, number, mark)
            self._effects.append(ReadStamps(partition=number, offset=mark.offset))
        self._find_stamped_by()
        for source, offset in position.sources.items():
            self._read(source, offset).delivered_to = offset
        for link in position.pending:
            self._link(link)

    def _take_link(self, answer: Grant | Ended) -> None:
        own = answer.nonce == self._nonce
        if answer.g <= self._chain_g:
            return  # a repetition, or history from before the position
        if self._live and not own and self._is_anothers(answer):
            # This also applies to an ended subscription: its ready events may be delivered only while no other process
            # starts with them.
            raise Fenced(
                f"another process took over subscriber id {self._id!r} with generation {answer.generation}, at g "
                f"{answer.g}; this process (generation {self._generation}) has stopped",
                remedy=USE_STANDBY,
            )
        if self._over:
            if own and isinstance(answer, Ended) and answer.reason == "unsubscribed":
                self._late_end = answer.generation, answer.g
            return
        if self._generation:
            self._link(answer)
        elif isinstance(answer, Grant) and own:
            self._begin(AcknowledgedProgress.at(answer))
        if own and isinstance(answer, Grant):
            self._live = True
            self._effects.append(Granted(generation=answer.generation, g=answer.g, lease_s=answer.lease_s))

    def _is_anothers(self, answer: Grant | Ended) -> bool:
        """Whether another process has been granted the id since. Compaction may have left only the end of its grant."""
        return isinstance(answer, Grant) or answer.reason == "expired" or answer.generation > self._generation + 1

    def _link(self, answer: Grant | Ended) -> None:
        """Appends a change to the chain and begins to read what it adds."""
        if self._switches and self._switches[-1].lapse and self._min_subscriptions == 1:
            # The lease expired and the id subscribed again. Nothing is lost, as the old set applies until then.
            self._switches.pop()
        former = self._switches[-1].topics if self._switches else self._topics
        switch = switch_of(answer, generation=self._generation, topics=former)
        if not switch.exact and former and self._min_subscriptions > 1:
            raise self._unordered("some of its grants are missing", switch.g)
        self._generation, self._chain_g = answer.generation, answer.g
        self._switches.append(switch)
        self._name(switch.topics)
        joined = switch.topics.keys() - former.keys()
        for topic in joined:
            self._joins.setdefault(topic, deque()).append((switch.g, switch.clock[topic]))
        if isinstance(answer, Grant):
            for number in sorted(self._partitions_of(switch.topics)):
                self._read_stamps(number, StampsMark.of(answer, number))
            self._read_joined(switch, joined)
        if not switch.exact and len(self._switches) == 1:
            self._enter_frontier_order()

    def _read_stamps(self, number: int, mark: StampsMark) -> None:
        part = self._parts.get(number)
        if part is None:
            self._parts[number] = StampsPartition(self._domain, number, mark)
        elif part.reading:
            return
        else:
            part.read_again(mark)
        self._effects.append(ReadStamps(partition=number, offset=mark.offset))

    def _read_joined(self, switch: TopicSetChange, joined: set[int]) -> None:
        """Begins to read the event partitions of topics that join, from the exact cut at the switch."""
        names = {switch.topics[topic] for topic in joined}
        for source, offset in switch.next_offsets.items():
            if self._topic_by == "topic" and source.topic not in names:
                continue
            state = self._sources.get(source)
            if state is None:
                self._read(source, offset)
            elif self._topic_by != "topic" and joined and offset < state.received_to:
                # Events of the new topics were skipped when they were first read.
                self._read(source, min([offset, *(held.offset for held in state.queue)]))

    def _switch_due(self) -> bool:
        if not self._switches:
            return False
        switch = self._switches[0]
        if not switch.exact:
            owed = bool(self._by_g) and self._by_g[0][0] <= switch.g
            return not owed and self._complete_g() >= switch.g
        if self._lagging in self._topics and self._clock[self._lagging] < switch.clock[self._lagging]:
            return False
        for topic, name in self._topics.items():
            if self._clock[topic] > switch.clock[topic]:
                raise self._contradicts(f"event {self._clock[topic]} of {name!r} was stamped before {switch.g}")
            if self._clock[topic] < switch.clock[topic]:
                self._lagging = topic
                return False
        return True

    def _switch(self) -> None:
        """Replace the old set with the new one, once the old set is delivered through the position of the change."""
        switch = self._switches.popleft()
        for topic in self._topics.keys() & switch.topics.keys():
            if self._clock[topic] != switch.clock[topic]:
                raise self._contradicts(f"{self._topics[topic]!r} has {self._clock[topic]} events at {switch.g}")
        self._g = max(self._g, switch.g)
        self._topics, self._clock = switch.topics, {topic: switch.clock[topic] for topic in switch.topics}
        for topic in self._topics:
            # A partition that is read again may return stamps from before the switch. They are recognized as old.
            self._join(topic, switch.g + 1)
        self._find_stamped_by()
        self._blocked, self._lagging, self._by_g = {}, -1, []
        self._unacked.append(switch)
        self._passed.append(switch)
        self._acknowledge_switches()
        self._forget_dropped()
        for source, state in list(self._sources.items()):
            state.delivered_to = max(state.delivered_to, switch.next_offsets.get(source, 0))
            state.closed |= self._retiring.get(source.kafka_topic, switch.g + 1) <= switch.g
            kept = [held for held in state.queue if self._is_owed(held.topic, source, held.offset, state)]
            state.queue = deque(kept)
            self._resume(source, state)
            self._stop_closed(source, state)
        self._todo = set(self._topics)
        self._frontier_moved()  # fewer partitions are read now
        if not switch.topics and not self._switches:
            self._finish(switch)
        else:
            self._effects.append(Switched(g=switch.g, topics=self.topics))
        if self._switches and not self._switches[0].exact:
            self._enter_frontier_order()

    def _check_healed(self) -> None:
        """Refuse to resume after a lease expiry if m = 2.

        An unsubscribed id does not count towards sequencing groups. Other subscribers may therefore choose their own
        order for events that lack entries only because of its absence, and ordering by frontiers could contradict them.
        """
        if len(self._switches) > 1:
            raise self._unordered(f"the lease expired at g {self._switches[0].g}", self._switches[1].g)

    def _unordered(self, why: str, g: int) -> EventsLost:
        return EventsLost(
            f"Cannot order events for subscriber {self._id!r}: {why}. With min_subscriptions = 2, the events from "
            f"there to g {g} have no order that all subscribers share",
            remedy='start="now" (--start now) discards all pending events and starts with new ones. '
            "To prevent this, increase lease_s",
        )

    def _finish(self, switch: TopicSetChange) -> None:
        assert isinstance(switch.answer, Ended)
        self._over = True
        self._effects.append(Finished(g=switch.g, reason=switch.answer.reason))

    def _forget_dropped(self) -> None:
        """Stops reading what neither the set in force nor a pending one needs."""
        wanted = {topic: name for switch in self._switches for topic, name in switch.topics.items()} | {**self._topics}
        self._names, self._ids = {}, {}
        self._name(wanted)
        self._expected = {topic: n for topic, n in self._expected.items() if topic in wanted}
        for number in self._parts.keys() - self._partitions_of(wanted):
            part = self._parts[number]
            if part.reading:
                part.stop()
                self._effects.append(StopStamps(partition=number))
        if self._topic_by == "topic":
            for source in [source for source in self._sources if source.topic not in self._ids]:
                del self._sources[source]
                self._unready.discard(source)
                self._effects.append(StopEvents(source=source))

    def _acknowledge_switches(self) -> None:
        while self._unacked and isinstance(self._unacked[0], TopicSetChange):
            self._acknowledge_switch(self._unacked.popleft())  # type: ignore[arg-type]

    def _acknowledge_switch(self, switch: TopicSetChange) -> None:
        self._passed.popleft()
        acked = self._acked
        acked.generation, acked.switched_g = switch.answer.generation, switch.g
        acked.g = max(acked.g, switch.g)
        acked.topics, acked.clock = switch.topics, {topic: switch.clock[topic] for topic in switch.topics}
        for source, offset in switch.next_offsets.items():
            acked.sources[source] = max(acked.sources.get(source, 0), offset)
        if self._topic_by == "topic":
            pending = [switch.topics for switch in (*self._passed, *self._switches)]
            names = {name for topics in (acked.topics, *pending) for name in topics.values()}
            acked.sources = {source: offset for source, offset in acked.sources.items() if source.topic in names}

    def _name(self, topics: Mapping[int, str]) -> None:
        self._names.update(topics)
        self._ids = {name: topic for topic, name in self._names.items()}
        self._wanted = np.array(sorted(self._names), dtype=np.int64)

    def _partitions_of(self, *sets: Mapping[int, str]) -> set[int]:
        return partitions_of((name for topics in sets for name in topics.values()), self._stamps_partitions)

    def _find_stamped_by(self) -> None:
        self._stamped_by = [self._parts[number] for number in self._partitions_of(self._topics)]

    def _set_at(self, g: int) -> Mapping[int, str]:
        """Return the topic set that applies at a position at or after the start of the current set.

        After a lease expiry this is the old set, because the process that resumes the subscription must deliver its
        events.
        """
        in_force = self._topics
        for switch in self._switches:
            if g <= switch.g or switch.lapse:
                break
            in_force = switch.topics
        return in_force

    # --- stamps -------------------------------------------------------------------------------------------------------

    def _release(self) -> None:
        """Accept the rows of every batch for which all responses up to its end are known."""
        for part in self._parts.values():
            moved = False
            while released := part.release(self._answers_g, self._stamps_partitions):
                batch, mark = released
                for stamp in batch.rows.plain(np.flatnonzero(np.isin(batch.rows.topic, self._wanted))):
                    self._take_row(part, batch, mark, stamp)
                part.complete(batch)
                for other in self._parts.values():
                    other.learn(batch)
                moved = True
            if moved:
                self._regulate(part)
                self._frontier_moved()

    def _take_row(self, part: StampsPartition, batch: StampedBatch, mark: BatchMark, stamp: Stamp) -> None:
        topic, n, g, number, offset, crc, entries = stamp
        in_force = self._set_at(g)
        if topic not in in_force or not self._is_next(topic, n, g):
            return
        source = batch.sources[number]
        place = (source, offset)
        if place in self._rows:
            raise self._contradicts(f"{_place(*place)} is stamped twice, as g {self._rows[place].g} and {g}")
        if self._is_skipped(source, offset):
            raise self._contradicts(f"{_place(*place)} is stamped as g {g}, but was already reported as lost")
        self._find_event(source, offset, batch.batch)
        heapq.heappush(self._sources[source].due, offset)
        gates = [entry for entry in entries if entry[0] in in_force and entry[0] != topic]
        row = _Row(topic, n, g, source, offset, crc, gates, part, mark)
        self._rows[place] = row
        heapq.heappush(self._owed_offsets.setdefault(source, []), offset)
        queue = self._waiting.setdefault(topic, deque())
        queue.append(row)
        part.waiting += 1
        mark.outstanding += 1
        self._todo.add(topic)
        if self._in_frontier_order():
            heapq.heappush(self._by_g, (g, topic))

    def _is_next(self, topic: int, n: int, g: int) -> bool:
        """Whether a stamp is the next of its topic; False when it was seen before."""
        self._join(topic, g)
        expected = self._expected[topic]
        if n > expected:
            raise EventsLost(
                f"Stamps missing: numbers {expected} to {n - 1} of {self._names[topic]!r} are missing before g {g}",
                remedy='start="now" (--start now) discards all pending events and starts with new ones',
            )
        if n < expected:
            return False
        self._expected[topic] = n + 1
        return True

    def _join(self, topic: int, g: int) -> None:
        """Counts a topic from its clock at the last switch before `g` that brought it."""
        joins = self._joins.get(topic)
        while joins and g > joins[0][0]:
            self._expected[topic] = joins.popleft()[1] + 1

    def _find_event(self, source: Source, offset: int, batch: int) -> None:
        """Make sure that a stamped event is read."""
        state = self._sources.get(source)
        if state is None:
            state = self._read(source, offset)
        elif offset < state.delivered_to:
            raise self._contradicts(
                f"{_place(source, offset)} is stamped after delivery has passed offset {state.delivered_to - 1}"
            )
        elif offset < state.read_from:
            self._read(source, offset)
        else:
            return
        # Other stamps partitions may still name a smaller offset in this batch or an earlier one. Later batches must
        # not be awaited, because a partition may be paused until this batch's pending events are delivered.
        state.ready_batch = batch
        self._unready.add(source)

    def _frontier_moved(self) -> None:
        through = min((part.complete_batch for part in self._parts.values() if part.reading), default=0)
        for source in [source for source in self._unready if self._sources[source].ready_batch <= through]:
            self._unready.discard(source)
            self._sources[source].ready_batch = 0
        self._close_retired()
        for source, state in self._sources.items():
            self._new_head(source, state)

    def _close_retired(self) -> None:
        """Drop the unstamped events of topics that will get no more stamps."""
        if not self._retiring:
            return
        through = min((part.complete_g for part in self._parts.values() if part.reading), default=0)
        over = {topic for topic, g in self._retiring.items() if g <= through}
        self._retiring = {topic: g for topic, g in self._retiring.items() if g > through}
        for part in self._parts.values():
            part.frontier = {source: end for source, end in part.frontier.items() if source.kafka_topic not in over}
        for source in [source for source in self._sources if source.kafka_topic in over]:
            state = self._sources[source]
            state.closed = True
            state.queue = deque(held for held in state.queue if (source, held.offset) in self._rows)
            self._resume(source, state)
            self._stop_closed(source, state)

    def _stop_closed(self, source: Source, state: _EventPartition) -> None:
        """Stop reading a partition once all events that will ever be stamped are delivered."""
        if state.closed and not state.due:
            del self._sources[source]
            self._unready.discard(source)
            self._closed.add(source)
            self._effects.append(StopEvents(source=source))

    def _check_domain(self, batch: StampedBatch) -> None:
        found = (batch.domain, batch.partitions, batch.min_subscriptions)
        if found != (self._domain, self._stamps_partitions, self._min_subscriptions):
            raise self._contradicts(
                f"batch {batch.batch} was written with domain, stamps_partitions, min_subscriptions = {found}, but the "
                f"grant has {(self._domain, self._stamps_partitions, self._min_subscriptions)}"
            )
        for topic, name in batch.names.items():
            if self._names.get(topic, name) != name or self._ids.get(name, topic) != topic:
                raise self._contradicts(f"batch {batch.batch} has a different id for topic {name!r}: {topic}")

    def _complete_g(self) -> int:
        """Return the position through which the total order is known for the set in force."""
        return min((part.complete_g for part in self._stamped_by), default=2**63)

    def _regulate(self, part: StampsPartition) -> None:
        load = part.waiting + part.held_rows
        if load >= self._max_waiting and not part.paused and part.reading:
            part.paused = True
            self._effects.append(PauseStamps(partition=part.partition))
        elif load <= self._max_waiting // 2 and part.paused:
            part.paused = False
            self._effects.append(ResumeStamps(partition=part.partition))

    # --- events -------------------------------------------------------------------------------------------------------

    def _read(self, source: Source, offset: int) -> _EventPartition:
        """Start or restart reading an event partition at an offset."""
        state = self._sources.get(source)
        if state is None:
            state = self._sources[source] = _EventPartition(offset, offset)
        else:
            state.read_from = state.received_to = offset
            state.queue.clear()
            self._resume(source, state)
        self._effects.append(ReadEvents(source=source, offset=offset))
        return state

    def _is_owed(self, topic: int, source: Source, offset: int, state: _EventPartition) -> bool:
        """Whether a set of the chain needs, or may turn out to need, an event."""
        if (state.closed or self._is_skipped(source, offset)) and (source, offset) not in self._rows:
            return False
        if topic in self._topics and offset >= state.delivered_to:
            return True
        return any(topic in switch.topics and offset >= switch.next_offsets.get(source, 0) for switch in self._switches)

    def _new_head(self, source: Source, state: _EventPartition) -> None:
        """Check a partition after its first event changed or more stamps arrived.

        The first event may now be deliverable or known to have no stamp. The event that is due may also be missing,
        which no arriving record would signal.
        """
        if state.due and state.due[0] < state.received_to:
            self._todo.add(self._rows[source, state.due[0]].topic)
        if not state.queue:
            return
        held = state.queue[0]
        self._todo.add(held.topic)
        if (source, held.offset) in self._rows or held.topic not in self._topics:
            return
        if any(held.topic not in switch.topics for switch in self._switches):
            return  # it may come after the position where its topic is dropped
        part = self._parts[stamps_partition(self._names[held.topic], self._stamps_partitions)]
        if part.frontier.get(source, 0) > held.offset:
            raise self._contradicts(
                f"{_place(source, held.offset)} of topic {self._names[held.topic]!r} has no stamp, though "
                f"{self._domain}.stamps[{part.partition}] is complete through offset {part.frontier[source] - 1} "
                "of that partition"
            )

    def _has_come(self, row: _Row) -> bool:
        """Whether a row's event has arrived and is the first of its partition, or is known to be lost."""
        state = self._sources[row.source]
        if state.ready_batch:
            return False
        if state.queue and state.queue[0].offset < row.offset:
            return False
        if state.queue and state.queue[0].offset == row.offset:
            self._check_event(row, state.queue[0])
            return True
        return state.received_to > row.offset

    def _check_event(self, row: _Row, held: _Held) -> None:
        if held.topic != row.topic:
            self._check_topic(row, self._names[held.topic])
        if held.crc != row.crc:
            raise self._contradicts(
                f"{_place(row.source, row.offset)} has a value with crc32 {held.crc:08x}, "
                f"but its stamp has {row.crc:08x}"
            )

    def _check_topic(self, row: _Row, topic: str | None) -> None:
        raise self._contradicts(
            f"{_place(row.source, row.offset)} is stamped as an event of {self._names[row.topic]!r}, but by "
            f"topic_by={self._topic_by!r} it belongs to {topic!r}"
        )

    def _resume(self, source: Source, state: _EventPartition) -> None:
        if state.paused and len(state.queue) <= self._max_buffered // 2:
            state.paused = False
            self._effects.append(ResumeEvents(source=source))

    # --- delivery -----------------------------------------------------------------------------------------------------

    def _advance(self) -> None:
        """Delivers and switches for as long as something can be done."""
        while self._live and not self._over:
            self._release()
            notice = self._next_notice()
            if self._in_frontier_order():
                self._deliver_by_frontiers()
            else:
                self._deliver_by_entries()
            if notice is not None:
                if not self._is_due(notice):
                    return
                self._tell(notice)
                continue
            if not self._switch_due():
                return
            if self._switches[0].lapse:
                # Keep the switch: a later process resumes and delivers the old set up to its own grant.
                self._check_healed()
                self._finish(self._switches[0])
            else:
                self._switch()

    def _in_frontier_order(self) -> bool:
        return bool(self._switches) and not self._switches[0].exact

    def _enter_frontier_order(self) -> None:
        self._by_g = [(row.g, row.topic) for rows in self._waiting.values() for row in rows]
        heapq.heapify(self._by_g)

    @property
    def _awaits_frontier(self) -> bool:
        return self._min_subscriptions == 2 and self._topic_by != "topic"

    def _deliver_by_entries(self) -> None:
        if self._awaits_frontier:
            self._todo |= self._waiting.keys()
        while self._todo:
            topic = self._todo.pop()
            while topic in self._topics and (row := self._deliverable(topic)):
                self._deliver(row)

    def _deliverable(self, topic: int) -> _Row | None:
        rows = self._waiting.get(topic)
        if not rows:
            return None
        row = rows[0]
        if (self._switches and row.g > self._switches[0].g) or (self._notices and row.g > self._notices[0].g):
            return None
        if self._awaits_frontier and row.g > self._complete_g():
            return None
        for gate in row.gates:
            if self._clock[gate[0]] < gate[1]:
                self._blocked.setdefault(gate, set()).add(topic)
                return None
        return row if self._has_come(row) else None

    def _deliver_by_frontiers(self) -> None:
        through = min(self._switches[0].g, self._complete_g(), *(notice.g for notice in islice(self._notices, 1)))
        while self._by_g and self._by_g[0][0] <= through:
            row = self._waiting[self._by_g[0][1]][0]
            if not self._has_come(row):
                return
            heapq.heappop(self._by_g)
            self._deliver(row)

    def _deliver(self, row: _Row) -> None:
        if self._clock[row.topic] != row.n - 1:
            raise self._contradicts(f"event {row.n} of {self._names[row.topic]!r} follows {self._clock[row.topic]}")
        if self._min_subscriptions == 1 and row.g <= self._g:
            raise self._contradicts(
                f"{_place(row.source, row.offset)} has g {row.g}, but delivery has already passed g {self._g}"
            )
        state = self._sources[row.source]
        held = state.queue.popleft() if state.queue and state.queue[0].offset == row.offset else None
        state.delivered_to = row.offset + 1
        heapq.heappop(state.due)
        self._waiting[row.topic].popleft()
        del self._rows[row.source, row.offset]
        self._clock[row.topic] = row.n
        self._count(row)
        self._effects.append(self._delivery(row, held) if held is not None else self._loss(row))
        if freed := self._blocked.pop((row.topic, row.n), None):
            self._todo |= freed
        self._new_head(row.source, state)
        self._resume(row.source, state)
        self._stop_closed(row.source, state)
        row.partition.waiting -= 1
        self._regulate(row.partition)

    def _count(self, item: _Row | Skipped) -> None:
        """Record a delivery that awaits acknowledgement."""
        if len(self._unacked) >= MAX_UNACKNOWLEDGED:
            raise LimitExceeded(
                f"Too many unacknowledged events: {len(self._unacked)} were delivered and not acknowledged",
                remedy="Call ack() as you process events",
            )
        self._g = max(self._g, item.g)
        self._sequence += 1
        self._unacked.append(item)

    def _delivery(self, row: _Row, held: _Held) -> Deliver:
        return Deliver(
            handle=held.handle,
            topic=self._names[row.topic],
            source=row.source,
            offset=row.offset,
            n=row.n,
            g=row.g,
            entries={self._names[topic]: n for topic, n in row.gates},
            tag=self._tag(row.g),
            sequence=self._sequence,
        )

    def _loss(self, row: _Row) -> DeliverLost:
        state = self._sources[row.source]
        return DeliverLost(
            topic=self._names[row.topic],
            source=row.source,
            begin=row.offset,
            end=row.offset + 1,
            n=row.n,
            g=row.g,
            tag=self._tag(row.g),
            sequence=self._sequence,
            found=state.queue[0].offset if state.queue else state.received_to,
        )

    def _tag(self, g: int) -> Tag | None:
        return "redelivered" if g <= self._delivered_through else None

    # --- events lost before they were stamped -------------------------------------------------------------------------

    def _note_skipped(self, answer: Skipped) -> None:
        for source, begin, end in _ranges(answer):
            if (begin, end) in self._skipped.setdefault(source, []):
                return  # a repetition
            self._skipped[source].append((begin, end))
            if not self._over:
                self._notices.append(answer)
            if (state := self._sources.get(source)) is not None:
                state.queue = deque(held for held in state.queue if not begin <= held.offset < end)
                self._resume(source, state)
                self._new_head(source, state)

    def _is_skipped(self, source: Source, offset: int) -> bool:
        return any(begin <= offset < end for begin, end in self._skipped.get(source, ()))

    def _next_notice(self) -> Skipped | None:
        """Return the next loss notice for the set in force, if it precedes the next change."""
        while self._notices:
            notice = self._notices[0]
            if self._switches and self._switches[0].g < notice.g:
                return None
            if notice.g > self._g and self._concerns(notice):
                return notice
            self._notices.popleft()
        return None

    def _concerns(self, notice: Skipped) -> bool:
        """Whether a loss affects the set. If keys or headers name topics, lost events may belong to any topic."""
        return bool(self._topics) and (self._topic_by != "topic" or notice.topic in self._topics.values())

    def _is_due(self, notice: Skipped) -> bool:
        """Whether all pending events before the notice are delivered."""
        owed = any(rows and rows[0].g < notice.g for rows in self._waiting.values())
        return not owed and self._complete_g() >= notice.g

    def _tell(self, notice: Skipped) -> None:
        self._notices.popleft()
        for source, begin, end in _ranges(notice):
            self._count(notice)
            self._effects.append(
                DeliverLost(
                    topic=source.topic if self._topic_by == "topic" else None,
                    source=source,
                    begin=begin,
                    end=end,
                    n=0,
                    g=notice.g,
                    tag=self._tag(notice.g),
                    sequence=self._sequence,
                    found=end,
                )
            )
        self._todo = set(self._topics)

    # --- helpers ------------------------------------------------------------------------------------------------------

    def _contradicts(self, what: str) -> Contradiction:
        return Contradiction(
            f"subscriber {self._id!r} of domain {self._domain!r}: {what}",
            remedy="No contradictory event was delivered. Check whether another client writes to the domain's topics "
            "or a topic was recreated",
        )

    def _flush(self) -> list[Any]:
        done, self._effects = self._effects, []
        return done


def _ranges(answer: Skipped) -> list[tuple[Source, int, int]]:
    """Return the lost offsets, as at most one range."""
    return [(Source(answer.topic, answer.topic_id, part), begin, end) for part, (begin, end) in answer.lost.items()]


def _place(source: Source, offset: int) -> str:
    return f"{source.topic}[{source.partition}]@{offset}"
