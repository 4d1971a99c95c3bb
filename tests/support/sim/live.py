"""Live delivery in a simulation run: its own checks, and live Readers that follow the run.

A live subscriber is an ordinary simulated process. `restate` checks what only applies to live delivery, and then gives
its events their true stamps, so that sim/checker.py judges it like any other.
"""

import random
from itertools import combinations, takewhile

from federations.timed import poll_timed
from sim.process import Delivery, passed_over
from sim.receipts import receipts_of

from totalorder.errors import Contradiction, EventsLost, SequencerUnavailable
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.position import decode_saved
from totalorder.sequencer.wire.stamps import Source
from totalorder.sites.session.timed_reader import TimedReader
from totalorder.subscriber import Event, LiveEvent, Lost, Reader, parse_position
from totalorder.testing.kafka import SimTransport


def _place(event):
    offset = event.first_offset if isinstance(event, Lost) else event.offset
    return Source(event.kafka_topic, event.topic_id, event.partition), offset


def _is_gone(kafka, event):
    source, offset = _place(event)
    return not kafka.has(Partition.of(source)) or offset < kafka.begin(Partition.of(source))


def _stamped(sim, truth, events):
    """Return (index, item) for each item that has a place in the order, sorted by g, with events as stamped ones.

    Events that Kafka deleted before the job read them have none. Nor do events that a later stamp-gap notice covers.
    """
    gaps = [(passed.after_g, event.g) for event in events if (passed := passed_over(event))]
    found = []
    for index, event in enumerate(events):
        assert event.sequence == index + 1, f"{event} is delivery {index + 1}"
        if isinstance(event, Lost):
            found.append((index, event))
        elif (true := truth.by_place.get(_place(event))) is None or true.lost_to:
            source, offset = _place(event)
            kept = [record.offset for record in sim.kafka.records(Partition.of(source), offset, 1)]
            assert kept != [offset], f"{event} was never stamped, although Kafka has it"
        elif not any(after < true.g <= through for after, through in gaps):
            assert (event.topic, event.value) == (true.topic, true.value), f"{event} is {true}"
            found.append((index, Event._make(event)._replace(g=true.g, n=true.n, entries={})))
    return sorted(found, key=lambda pair: pair[1].g)


def _agreeing(found, due):
    """Return how many of the first items were delivered in the expected order, without a gap.

    Only a notice of unstamped offsets or of a stamp gap may come late.
    """
    reached = last = None
    for count, (index, event) in enumerate(found):
        passed = passed_over(event)
        begin = passed.after_g + 1 if passed else event.g
        if reached is not None and any(is_certain and reached < item.g < begin for item, is_certain in due):
            return count
        if not passed and all(item.g != event.g for item, _ in due):
            return count
        if event.n is not None:
            if last is not None and index < last:
                return count
            last = index
        reached = event.g
    return len(found)


def _awaits_first_notice(truth, events, found):
    """Return whether a process began with an event that the job recorded as lost, and ended before that notice.

    As after any other gap, none of its deliveries then count, so a successor must deliver the notice and all of them.
    """
    first = truth.by_place.get(_place(events[0])) if found and isinstance(events[0], LiveEvent) else None
    return bool(first and first.lost_to and found[0][1].n is not None and first.g < found[0][1].g)


def _was_overtaken(truth, events, index, after_g):
    """Return whether the job recorded a loss, after position `after_g`, that was not known at this delivery.

    The job then orders what is left of a slice, and answers requests ahead of the log.
    """
    known = {event.g for event in events[:index] if isinstance(event, Lost)}
    true = truth.by_place.get(_place(events[index])) if index < len(events) else None
    return any(
        loss.g > after_g and loss.g not in known and (true is None or loss.batch <= true.batch) for loss in truth.losses
    )


def _compacted_unread(sim):
    """Return whether compaction removed a record before the job read it, which can change the order of its slice."""
    kafka = sim.kafka
    readable = {(record.at, record.offset) for log in kafka.history.values() for record in log}
    return any(at.topic in kafka.policies and (at, offset) not in readable for at, offset in kafka.written)


def restate(checker):
    """Check the live processes, and replace their histories with those of equivalent stamped processes."""
    for slot in checker.sim.slots:
        if any(process.is_live for process in slot.processes):
            _check_tags(slot, checker.truth)
            chain = checker.truth.chain(slot.id)
            due = checker.expected_items(slot.id)
            due = checker.within_a_run(slot, checker._unless_removed(due))
            if slot.stores:
                _check_contradictions(checker.sim, checker.truth, slot)
            vanished = {
                (process.nonce, index)
                for process in slot.processes
                for index, event in enumerate(process.events)
                if isinstance(event, LiveEvent)
                and _place(event) not in checker.truth.by_place
                and not checker.sim.kafka.has(Partition.of(_place(event)[0]))
            }
            slot.acknowledged = {
                _place(event)
                for process in slot.processes
                for event in process.events[: max((count for _, count in process.acking), default=0)]
            }
            kept = {}
            for process in (process for process in slot.processes if process.is_live):
                granted_g = min((response.g for response in chain if response.nonce == process.nonce), default=0)
                _check_order(checker.sim, checker.truth, [process.events])
                kept[process.nonce] = _restate(checker.sim, checker.truth, process, due, granted_g, slot.stores)
            if slot.stores:
                _restate_effects(checker.sim, slot, kept, vanished)


def _may_differ(sim, truth, events):
    """Return whether Kafka removed something, so that the stamps may differ from these live deliveries."""
    is_unstamped = any(_place(event) not in truth.by_place for event in events if isinstance(event, Event))
    return bool(is_unstamped or truth.losses or _compacted_unread(sim))


def _check_contradictions(sim, truth, slot):
    """Check that a position store makes a process stop only if the stamps can differ from what was delivered."""
    if any(process.ended == "Contradiction" for process in slot.processes):
        events = [event for process in slot.processes for event in process.events]
        assert sim.has("outruns") or _may_differ(sim, truth, events), f"{slot.id}: a contradiction without a loss"


def _restate_effects(sim, slot, kept, vanished):
    """Give effects their true stamps. After one that the stamps contradict, only a new start may let the id continue.

    `kept` has, for each live process, the new index of each delivery that agrees with the stamps. `vanished` has the
    deliveries whose topics were deleted before their stamps, which contradict nothing.
    """
    restated, contradicted = [], None
    for effect in sim.stores.effects(slot.id):
        process = sim.by_nonce[effect.nonce]
        if contradicted is not None and process is not contradicted:
            assert _has_new_start(slot, contradicted), f"{process.nonce} continues after {contradicted.nonce}"
            contradicted = None
        if not process.is_live:
            restated.append(effect)
        elif (index := kept[process.nonce].get(effect.delivery)) is not None:
            restated.append(effect._replace(delivery=index, g=process.events[index].g))
        elif (process.nonce, effect.delivery) not in vanished:
            contradicted = process
    assert contradicted is None or _has_new_start(slot, contradicted), f"{contradicted.nonce} is never contradicted"
    sim.stores.restated[slot.id] = restated


def _has_new_start(slot, process):
    return any(other.fresh_start and other is not process for other in slot.processes)


def _check_order(sim, truth, streams):
    """Check that positions compare as the stamps do, and always decide within one stream."""
    events = [(number, event) for number, stream in enumerate(streams) for event in stream if isinstance(event, Event)]
    if _may_differ(sim, truth, [event for _, event in events]):
        return
    placed = [(number, truth.by_place[_place(one)].g, parse_position(str(one.position))) for number, one in events]
    sample = random.Random(sim.seed).sample(placed, min(len(placed), 40))
    for (stream, g, position), (other_stream, other_g, other) in combinations(sample, 2):
        expected = (g > other_g) - (g < other_g)
        is_certain = stream == other_stream or position.kind == other.kind == "e"
        assert position.compare(other) in (expected, expected if is_certain else None), f"{position} and {other}"
        assert position.compare(other.confirmed.at(other_g)) in (expected, None), f"{position} and g {other_g}"


def _check_tags(slot, truth):
    """Check that no event comes twice without a tag.

    Requests that the job answers ahead of the log take positions that no live reservation has counted.
    """
    untagged = set()
    for process in slot.processes:
        granted_g = min((response.g for response in truth.chain(slot.id) if response.nonce == process.nonce), default=0)
        for index, event in enumerate(process.events):
            if event.tag is None and not passed_over(event):
                assert _place(event) not in untagged, f"{slot.id}: {event} came twice without a tag"
                if not (process.is_live and _was_overtaken(truth, process.events, index, granted_g)):
                    untagged.add(_place(event))


def _restate(sim, truth, process, due, granted_g, stores):
    events = process.events
    assert all(isinstance(event, LiveEvent | Lost) for event in events)
    found = _stamped(sim, truth, events)
    count = 0 if _awaits_first_notice(truth, events, found) else _agreeing(found, due)
    if count < len(found) and not _compacted_unread(sim):
        first = min(index for index, _ in found[max(0, count - 1) :])
        assert any(_was_overtaken(truth, events, index, granted_g) for index in (first, found[count][0])), (
            f"{process.nonce}: {found[count][1]} is not next in the stamped order"
        )
    if process.ended == "Contradiction" and not stores and not _compacted_unread(sim):
        assert any(loss.g > granted_g for loss in truth.losses), f"{process.nonce}: a contradiction without a loss"
    own = [one for one in receipts_of(sim.kafka, process.id) if one.nonce == process.nonce]
    compacted = {one.g for one in own if one.compacted}
    found = [(index, event) for index, event in found[:count] if event.g not in compacted]
    done = [one for one in own if found and one.g < found[0][1].g]  # finished by earlier processes
    receipts, deliveries = iter(one for one in own[len(done) :] if not one.compacted), []
    sequence = max((one.sequence for one in done), default=0)
    for index, event in found:
        was, receipt = process.deliveries[index], next(receipts, None)
        sequence = receipt.sequence if receipt and compacted else sequence + 1
        deliveries.append(Delivery(was.at, _as_receipt(sim, event, sequence, receipt), was.trimmed))

    def covered(count):
        return len(list(takewhile(lambda pair: pair[0] < count, found)))

    process.deliveries = deliveries
    process.acking = [(moment, covered(count)) for moment, count in process.acking]
    process.durable = [(moment, covered(count)) for moment, count in process.durable]
    saves = (decode_saved(record.value) for record in sim.kafka.ever(sim.positions_of(process.id)) if record.value)
    process.seen_g = max([process.seen_g, *(one.delivered_through for one in saves if one.nonce == process.nonce)])
    return {index: new for new, (index, _) in enumerate(found)}


def _as_receipt(sim, event, sequence, receipt):
    """Return the item as the stamped session saw it. That tags by g, and may have found the record deleted."""
    event = event._replace(sequence=sequence)
    if receipt is None or isinstance(event, Lost):
        return event
    tag = "redelivered" if receipt.redelivered else None
    if receipt.lost and _is_gone(sim.kafka, event):
        return Lost(*event[:5], event.offset, event.n, event.g, tag, sequence, event.origin)
    return event._replace(tag=tag)


class _Reading:
    """One live or timed Reader and what it returned."""

    def __init__(self, sim, rng):
        self.sim, self.rng, self.now = sim, rng, 0.0
        self.topics = set(rng.sample(sim.topics, rng.randint(1, len(sim.topics))))
        self.is_timed = rng.random() < 0.5
        is_live = not self.is_timed or rng.random() < 0.5
        self.given, self.times, self.ended = [], [], ""
        self.frontiers = {}
        """The live frontiers between events, each with the number of items before it."""
        self.transports = [SimTransport(sim.kafka, rng, self._tick, most=rng.choice([2, 20])) for _ in range(2)]
        self.reader = (TimedReader if self.is_timed else Reader)(
            sorted(self.topics),
            domain=sim.domain.name,
            start=rng.choice(["earliest", "now"]),
            on_lost="skip",
            live=is_live,
            max_buffered=rng.choice([1, 3, 100]),
            outage_timeout_s=1e6,
            transport=self.transports[0],
            live_transport=self.transports[1],
            clock=lambda: self.now,
            wall_clock=lambda: 2e9,
        )
        self.begin_g = self.reader.position.g

    def _tick(self, timeout_s):
        self.now += max(timeout_s, 0.02)

    def poll(self, timeout_s):
        """Poll once. Return whether anything arrived or was read."""
        before = len(self.given), [dict(transport.positions) for transport in self.transports]
        try:
            if self.is_timed:
                frontier_ms = self.reader.frontier_ms
                for time_ms, event in poll_timed(self.reader, timeout_s, self.rng.randint(1, 9)):
                    assert not 0 < time_ms <= frontier_ms, f"{event} at {time_ms} follows the frontier {frontier_ms}"
                    self.given.append(event)
                    self.times.append(time_ms)
            else:
                self.given += self.reader.poll_batch(self.rng.randint(1, 9), timeout_s)
                frontier = self.reader.live_frontier
                if frontier.kind in "pf":
                    self.frontiers[str(frontier)] = len(self.given)
        except (EventsLost, Contradiction) as error:
            self.ended = type(error).__name__
        return before != (len(self.given), [transport.positions for transport in self.transports])

    def check(self, truth):
        sim = self.sim
        found = _stamped(sim, truth, self.given)
        selected = (item for item in truth.items if item.topic in self.topics and item.g > self.begin_g)
        events = [(item, item.place not in sim.cleaner.removed) for item in selected]
        due = [*events, *((loss, False) for loss in truth.losses)]
        count, is_overtaken = _agreeing(found, due), any(loss.g > self.begin_g for loss in truth.losses)
        is_overtaken |= _compacted_unread(sim)
        assert count == len(found) or (is_overtaken and self.ended), f"a Reader: {found[count][1]} is not next"
        assert self.ended != "Contradiction" or is_overtaken, "a Reader: a contradiction without a loss"
        assert self.ended != "EventsLost" or sim.has("trims"), "a Reader: a loss of stamps without retention"
        # After retention, a start does not show how much of the order precedes it.
        if not self.ended and not sim.has("trims"):
            got = {event.g for _, event in found}
            assert not [item for item, is_certain in events if is_certain and item.g not in got], (
                "a Reader has missed events"
            )
        times = {
            (record.at.source, record.offset): time_ms
            for cut in sim.sequencer.batches
            for time_ms, records in zip(cut.times, cut.slices, strict=False)
            for record in records
        }
        for time_ms, event in zip(self.times, self.given, strict=False):
            if isinstance(event, Event) and _place(event) in times:
                assert time_ms == times[_place(event)], f"{event} has the slice time {time_ms}"
        if not self.is_timed:
            self._check_resuming(truth, times)

    def _check_resuming(self, truth, times):
        """Start Readers at some of the positions, with these topics and with others."""
        rng, sim = self.rng, self.sim
        events = [(str(one.position), at) for at, one in enumerate(self.given, 1) if isinstance(one, Event)]
        unstamped = [pair for pair in events if "~1e" in pair[0]]
        kinds = [events, unstamped, unstamped, list(self.frontiers.items())]
        kinds.append([pair for pair in self.frontiers.items() if "~1p" in pair[0]])
        for text, count in (rng.choice(kind) for kind in kinds if kind):
            position, topics = parse_position(text), rng.choice([self.topics, set(sim.some_topics())])
            try:
                got = list(self._resumed(position, topics))
            except EventsLost:
                assert sim.has("trims"), f"from {text} nothing is lost"
            except (Contradiction, SequencerUnavailable) as error:
                is_idle = isinstance(error, SequencerUnavailable) and position.kind == "p" and topics != self.topics
                is_idle &= sim.has("gaps") or sim.has("open") or sim.has("deletes")  # its slice has no event
                if not is_idle and not _may_differ(sim, truth, self.given[:count]):
                    raise
            else:
                after = self._after(truth, position, self.given[:count], topics, times)
                got = [_place(event) for event in got if event.n is not None] if after is not None else []
                due = [item for item in truth.items if after is not None and item.topic in topics and item.g > after]
                expected = [item.place for item in due if item.place in got or item.place not in sim.cleaner.removed]
                assert got == expected, f"from {text}"

    def _after(self, truth, position, before, topics, times):
        """Return the g after which a Reader of `topics` must resume, or None if that is not known."""
        if position.kind == "e" and (last := _place(before[-1])) not in truth.by_place:
            assert not self.sim.kafka.has(Partition.of(last[0])), "only a deleted topic's event needs no stamp"
            stamped = (truth.by_place.get(_place(event)) for event in before if isinstance(event, Event))
            return max([position.confirmed.g, *(one.g for one in stamped if one)]) if topics == self.topics else None
        if position.kind not in "pf":
            return truth.by_place[_place(before[-1])].g
        if _may_differ(self.sim, truth, before) or self.sim.has("trims"):
            return None
        if topics == self.topics:
            return truth.by_place[_place(before[-1])].g if before else self.begin_g
        if position.kind == "f":
            return position.confirmed.g
        earlier = (item.g for item in truth.items if times.get(item.place, 0) < position.key[0])
        return max(earlier, default=0)

    def _resumed(self, position, topics):
        return Reader(
            sorted(topics),
            domain=self.sim.domain.name,
            start=position,
            until="now",
            on_lost="skip",
            outage_timeout_s=300,
            transport=SimTransport(self.sim.kafka, self.rng, self._tick, most=50, fair=True),
            clock=lambda: self.now,
            wall_clock=lambda: 2e9,
        )


class LiveReaders:
    """Readers with `live=True` or slice times. They write nothing and have their own random numbers."""

    def __init__(self, sim):
        self.sim, self.rng = sim, random.Random(f"{sim.seed} live readers")
        self.all = []

    def go_on(self):
        """Start a Reader, or let the running ones poll."""
        if len(self.all) < 2 and self.rng.random() < 0.08:
            try:
                self.all.append(_Reading(self.sim, self.rng))
            except EventsLost:
                assert self.sim.has("trims")
        for reading in self.all:
            for _ in range(self.rng.randint(0, 4)):
                if not reading.ended:
                    reading.poll(0)

    def check(self, truth):
        """Let the Readers finish, and compare what they returned with the stamped order."""
        for reading in self.all:
            quiet = 0
            for transport in reading.transports:
                transport.fair, transport.most = True, 50
            while quiet < 4 and not reading.ended:
                quiet = 0 if reading.poll(0.5) else quiet + 1
            reading.check(truth)
        _check_order(self.sim, truth, [reading.given for reading in self.all if not reading.is_timed])
