"""Compares the columnar machine with an event-by-event reference at every step, for any input order."""

import random
from collections.abc import Sequence
from itertools import pairwise
from string import ascii_lowercase
from typing import Any

import pytest
from builders.deliveries import Deliver, event_block
from builders.delivery_input import plain, without_compaction
from builders.engine_input import DOMAIN, engine_config, rows_of, run
from hypothesis import given, settings, strategies as st
from models.plain_delivery import PlainDelivery
from models.reference import Change, Event, Item, Loss, reference_deliveries, reference_intervals

from totalorder.errors import Error
from totalorder.sequencer.batch import Row
from totalorder.sequencer.wire.control import Grant, Retired
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.position import AcknowledgedProgress
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.subscriber.delivery import ack_tracker, order, pending, rows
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
)
from totalorder.subscriber.delivery.event_partition import GONE
from totalorder.subscriber.delivery.events import EventBlock
from totalorder.subscriber.delivery.machine import DeliveryMachine

pytestmark = pytest.mark.slow

TOPICS = [next(c for c in ascii_lowercase if stamps_partition(c, 4) == number) for number in range(4)]
"""Each topic has its stamps in a different partition."""
ME = "me"
OUTPUTS = Deliver | DeliverLost | Switched | Finished | Granted

changes = st.builds(Change, st.sampled_from([ME, ME, "r", "q"]), st.frozensets(st.sampled_from(TOPICS), min_size=1))
ends = st.just(Change(ME, frozenset()))
events = st.builds(Event, st.sampled_from(TOPICS))
losses = st.builds(Loss, st.integers(0, 2), st.integers(1, 3))
begins = st.builds(Change, st.just(ME), st.frozensets(st.sampled_from(TOPICS), min_size=2))


def histories(*kinds: st.SearchStrategy[Item]) -> st.SearchStrategy[list[Item]]:
    """Generate an order that starts with our subscription. Half of the later items are events."""
    rest = st.lists(st.one_of(*[events] * len(kinds), *kinds), min_size=1, max_size=60)
    return st.builds(lambda first, items: [first, *items], begins, rest)


all_histories = histories(changes, losses, ends)
lossless_histories = histories(changes)


class Simulation:
    """The engine's output and both machines, which read it in an order chosen by the seed."""

    def __init__(
        self,
        items: Sequence[Item],
        rng: random.Random,
        *,
        m: int,
        forgotten: bool = False,
        retired: bool = False,
        position: AcknowledgedProgress | None = None,
        cuts: list[int] | None = None,
        **settings: Any,
    ) -> None:
        self.rng, self.m = rng, m
        records = rows_of(items, topic_id="i")
        self.cuts = sorted(rng.choices(range(len(records) + 1), k=rng.randrange(12))) if cuts is None else cuts
        batches = [records[start:end] for start, end in pairwise([0, *self.cuts, len(records)])]
        _, effects = run(batches, engine_config(m=m))
        self.answers = [answer for effect in effects for answer in effect.answers]
        if forgotten:
            self._forget_links()
        if retired:
            sender: dict[str, Any] = {
                "id": "job",
                "nonce": "n",
                "batch": 1,
                "incarnation": 1,
                "offset": 7,
                "lost": {},
            }
            self.answers.append(Retired(**sender, g=len(records), topic="all", topic_id="i"))
        self.stamps: dict[int, list[StampedBatch]] = {}
        for effect in effects:
            for stamped in effect.stamps:
                self.stamps.setdefault(stamped.partition, []).append(stamped)
        self.events: dict[Source, list[Row]] = {}
        for row in records:
            if row.control is None:
                self.events.setdefault(Source(row.kafka_topic, row.topic_id, row.partition), []).append(row)
        who: dict[str, Any] = {"id": ME, "nonce": "n", "domain": DOMAIN, "position": position}
        self.machines = DeliveryMachine(**who, **settings), PlainDelivery(**who, **settings)
        self.outputs: tuple[list[Any], list[Any]] = [], []
        self.failed: Error | None = None
        self.reading: dict[object, int] = {"grants": 0}
        self.paused: set[object] = set()
        self.gone: dict[Source, int] = {}
        self.both("start")

    def _forget_links(self) -> None:
        """Compact away superseded grants of this id. Entries cannot be trusted across the gap."""
        own = [answer for answer in self.answers if isinstance(answer, Grant) and answer.id == ME]
        taken = [answer for answer in own[1:-1] if self.rng.random() < 0.5]
        self.answers = [answer for answer in self.answers if answer not in taken]

    def both(self, call: str, *arguments: Any, **named: Any) -> None:
        """Make one call on both machines and check that the outcomes match."""
        found: list[list[Any]] = []
        errors: list[Error | None] = []
        for machine in self.machines:
            error = None
            effects: list[Any] = []
            try:
                effects = self._call(machine, call, *arguments, **named)
            except Error as raised:
                error = raised
            found.append(effects)
            errors.append(error)
        assert str(errors[0]) == str(errors[1])
        self.failed = errors[0]
        if self.failed is None:
            self._compare(*found)

    def _call(self, machine: Any, call: str, *arguments: Any, **named: Any) -> list[Any]:
        if isinstance(machine, DeliveryMachine):
            if call == "events":
                arguments = (event_block(arguments[0], *arguments[1]),)
            return plain([*(getattr(machine, call)(*arguments, **named) or []), *without_compaction(machine)])
        if call != "events":
            return plain(getattr(machine, call)(*arguments, **named) or [])
        source, block = arguments
        return [
            effect
            for offset, topic, crc, handle in zip(*block, strict=True)
            for effect in machine.event(source=source, offset=offset, topic=topic, crc=crc, handle=handle)
        ]

    def _compare(self, ours: list[Any], theirs: list[Any]) -> None:
        for outputs, effects in zip(self.outputs, (ours, theirs), strict=True):
            outputs += [_normalized(effect) for effect in effects if isinstance(effect, OUTPUTS)]
        if self.m == 1:
            assert self.outputs[0] == self.outputs[1]
        else:
            self._compare_unordered()
        for kinds in ((ReadEvents, StopEvents), (ReadStamps, StopStamps)):
            last = [{_place(one): one for one in effects if isinstance(one, kinds)} for effects in (ours, theirs)]
            assert last[0] == last[1]
        one, other = (machine.buffered() for machine in self.machines)
        assert one == other
        if self.m == 1 or not one.unacknowledged:
            assert self.machines[0].position() == self.machines[1].position()
        for effect in ours:
            self._carry_out(effect)

    def _compare_unordered(self) -> None:
        """With m = 2 the machines may order independent events differently, but not within a topic or partition."""
        one, other = ([each for each in outputs if isinstance(each, Deliver)] for outputs in self.outputs)
        assert sorted(each[:-1] for each in map(_bare, one)) == sorted(each[:-1] for each in map(_bare, other))
        for key in ("topic", "source"):
            for value in {getattr(each, key) for each in one}:
                assert [each.g for each in one if getattr(each, key) == value] == [
                    each.g for each in other if getattr(each, key) == value
                ]
        assert [each.sequence for each in one] == list(range(1, len(one) + 1))

    def _carry_out(self, effect: Any) -> None:
        if isinstance(effect, ReadStamps):
            self.reading[effect.partition] = effect.offset
            self.paused.discard(effect.partition)
        elif isinstance(effect, ReadEvents):
            self.reading[effect.source] = sum(row.offset < effect.offset for row in self.events.get(effect.source, []))
            self.paused.discard(effect.source)
        elif isinstance(effect, StopEvents | StopStamps):
            self.reading.pop(_place(effect), None)
        elif isinstance(effect, PauseEvents | PauseStamps):
            self.paused.add(_place(effect))
        elif isinstance(effect, ResumeEvents | ResumeStamps):
            self.paused.discard(_place(effect))

    # --- steps --------------------------------------------------------------------------------------------------------

    def read_on(self, *, most: int = 5, faults: bool = True) -> bool:
        """Take one step. Returns False when everything has been read."""
        todo = [key for key, at in self.reading.items() if at < len(self._log(key)) and key not in self.paused]
        if not todo:
            return False
        key, chance = self.rng.choice(todo), self.rng.random()
        if faults and chance < 0.1:
            self._repeat()
        elif faults and chance < 0.2:
            self.both("acknowledge", self.rng.randint(0, len(self.outputs[0])))
        else:
            self._read(key, self.rng.randint(1, most))
        return True

    def _log(self, key: object) -> Sequence[Any]:
        if key == "grants":
            return self.answers
        return self.stamps.get(key, []) if isinstance(key, int) else self.events.get(key, [])  # type: ignore[call-overload]

    def _read(self, key: object, most: int) -> None:
        at = self.reading[key]
        log = self._log(key)[at : at + most]
        if key == "grants":
            self.reading[key] = at + 1
            self.both("answer", log[0])
        elif isinstance(key, int):
            self.reading[key] = at + 1
            self.both("stamped", log[0], offset=at, next_offset=at + 1)
        else:
            self.reading[key] = at + len(log)
            self.both("events", key, block_of(log))

    def _repeat(self) -> None:
        """Feed a batch or events that were already read."""
        number = self.rng.choice(list(self.stamps))
        read = self.reading.get(number, 0)
        if read:
            at = self.rng.randrange(read)
            self.both("stamped", self.stamps[number][at], offset=read, next_offset=read)
        for source, log in self.events.items():
            read = self.reading.get(source, 0)
            if read and self.failed is None:
                start, end = self.rng.randrange(read), min(len(log), read + self.rng.randint(0, 2))
                self.reading[source] = end
                self.both("events", source, block_of(log[start:end]))

    def trim(self) -> None:
        """Delete the oldest records of a partition, or all of them."""
        source = self.rng.choice(list(self.events))
        if source not in self.reading:
            return
        log, at = self.events[source], self.reading[source]
        end = self.rng.randint(at, len(log))
        whole = self.rng.random() < 0.3
        offset = GONE if whole else log[end].offset if end < len(log) else log[-1].offset + 1
        self.reading[source] = len(log) if whole else end
        self.both("note_deleted", source, offset)

    def live(self, *, trims: bool = False) -> None:
        """Run to the end of all logs, or to the first error."""
        while self.failed is None and self.read_on():
            if trims and self.failed is None and self.events and self.rng.random() < 0.05:
                self.trim()


def block_of(log: Sequence[Row]):
    return ([row.offset for row in log], [row.topic for row in log], [row.crc for row in log], list(map(tuple, log)))


def _normalized(effect: Any) -> Any:
    """Normalize an effect: the offset at which reading resumed after a loss depends on the size of each input."""
    return effect._replace(found=0) if isinstance(effect, DeliverLost) else effect


def _place(effect: Any) -> object:
    return getattr(effect, "source", getattr(effect, "partition", None))


def _bare(deliver: Deliver) -> tuple[Any, ...]:
    return (deliver.g, deliver.topic, deliver.n, deliver.source, deliver.offset, sorted(deliver.entries.items()), 0)


@pytest.fixture(autouse=True, params=["narrow", "as it is"])
def block_sizes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Vary the block sizes for examining, merging and counting, down to the minimum."""
    if request.param == "narrow":
        for module, name, value in (
            (order, "_LOOK_AHEAD", 2),
            (order, "_FIRST", 1),
            (order, "_MAX_SIZE", 3),
            (order, "_SMALL", 2),
            (ack_tracker, "_MAX_UNSETTLED", 1),
            (rows, "_FEW", 0),
            (pending, "_MIN_SIZE", 1),
        ):
            monkeypatch.setattr(module, name, value)


seeds = st.integers(0, 2**32)
tiny = st.fixed_dictionaries(
    {"max_buffered": st.sampled_from([1, 2, 5, 1000]), "max_waiting": st.sampled_from([1, 4, 50_000])}
)


@settings(max_examples=150, deadline=None)
@given(all_histories, tiny, seeds)
def test_matches_the_reference_at_every_step(items: list[Item], limits: dict[str, Any], seed: int) -> None:
    sim = Simulation(items, random.Random(seed), m=1, **limits)
    sim.live()
    assert sim.failed is None
    expected = reference_deliveries(items, reference_intervals(items, ME))
    outputs = [each.g for each in sim.outputs[0] if isinstance(each, Deliver | DeliverLost)]
    over = any(isinstance(each, Finished) for each in sim.outputs[0])
    assert outputs == (expected[: len(outputs)] if over else expected)


@settings(max_examples=100, deadline=None)
@given(all_histories, tiny, seeds)
def test_matches_the_reference_with_deleted_events(items: list[Item], limits: dict[str, Any], seed: int) -> None:
    sim = Simulation(items, random.Random(seed), m=1, retired=True, **limits)
    sim.live(trims=True)


@settings(max_examples=100, deadline=None)
@given(all_histories, tiny, seeds)
def test_matches_the_reference_with_missing_grants(items: list[Item], limits: dict[str, Any], seed: int) -> None:
    sim = Simulation(items, random.Random(seed), m=1, forgotten=True, **limits)
    sim.live()


@settings(max_examples=100, deadline=None)
@given(lossless_histories, tiny, seeds)
def test_matches_the_reference_with_m_2(items: list[Item], limits: dict[str, Any], seed: int) -> None:
    sim = Simulation(items, random.Random(seed), m=2, **limits)
    sim.live()


@settings(max_examples=100, deadline=None)
@given(all_histories, tiny, seeds)
def test_resumes_like_the_reference_from_any_position(items: list[Item], limits: dict[str, Any], seed: int) -> None:
    rng = random.Random(seed)
    first = Simulation(items, rng, m=1, **limits)
    for _ in range(rng.randrange(60)):
        if not first.read_on():
            break
    first.both("acknowledge", rng.randint(0, len(first.outputs[0])))
    if not first.machines[0].position().generation:
        return
    last = max(each.g for each in [*first.outputs[0], Granted(generation=0, g=0, lease_s=0)])
    again = [*items, Change(ME, frozenset(TOPICS[:2]))]
    second = Simulation(
        again,
        rng,
        m=1,
        cuts=[*first.cuts, len(items)],
        position=first.machines[0].position(),
        delivered_through=rng.randint(0, last),
        **limits,
    )
    second.live()
    assert second.failed is None


def test_comparison_detects_a_difference() -> None:
    """A machine that drops one event of a block must fail the comparison."""

    class Careless(DeliveryMachine):
        def events(self, block: EventBlock) -> Any:
            source, records, topics = block
            return super().events(EventBlock(source, records[:-1], topics and topics[:-1])) if len(records) > 1 else []

    items: list[Item] = [Change(ME, frozenset(TOPICS[:2])), *[Event(TOPICS[0]), Event(TOPICS[1])] * 5]
    sim = Simulation(items, random.Random(1), m=1)
    sim.machines = Careless(id=ME, nonce="n", domain=DOMAIN), sim.machines[1]
    with pytest.raises(AssertionError):
        sim.live()
