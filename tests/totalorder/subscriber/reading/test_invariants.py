"""The reader machine's expensive invariants: the next input reports any corruption."""

from collections.abc import Callable
from typing import Any

import pytest
from builders.deliveries import event_block
from builders.delivery_input import stamped
from builders.sources import src

from totalorder.sequencer.wire import invariants
from totalorder.sequencer.wire.position import StampsMark
from totalorder.subscriber.reading.events import ReaderBuffers
from totalorder.subscriber.reading.machine import ReaderMachine
from totalorder.subscriber.reading.topic_filter import TopicFilter

FIRST = stamped([("a", 1, 2, 0, {}), ("b", 1, 3, 0, {}), ("a", 2, 4, 1, {})], partition=0, batch=1, g=4, control_g=0)


def half_way() -> ReaderMachine:
    """Return a machine where a1 is delivered, and a2 waits for b1, which has not arrived."""
    marks = {0: StampsMark(offset=0, batch=0)}
    machine = ReaderMachine(domain="d", partitions=1, choice=TopicFilter(pattern="[ab]"), marks=marks)
    machine.stamped(FIRST)
    machine.events(event_block(src("a"), [0, 1], [], [0, 0], ["a1", "a2"]))
    assert (machine.delivered, machine.held) == (1, (1, 2))
    return machine


def look(machine: ReaderMachine) -> None:
    """Feed an input that changes nothing."""
    with invariants.checking(1):
        machine.note_deleted(src("elsewhere"), 1)


def part(machine: Any) -> Any:
    return machine._batches._parts[0]


def held(machine: Any) -> Any:
    return machine._events.state(0)


BREAKS: dict[str, Callable[[Any], Any]] = {
    "holds 0 rows but counts 1": lambda it: setattr(part(it), "rows", 1),
    "is paused with only 2 rows": lambda it: setattr(part(it), "paused", True),
    "topic names and ids disagree": lambda it: it._batches._ids.clear(),
    "is paused with only 1 events": lambda it: setattr(held(it), "paused", True),
    "different numbers of events and records": lambda it: held(it).records.take(1),
    "buffers an offset that has not arrived": lambda it: setattr(held(it), "received_to", 1),
    "differ from the queued rows": lambda it: held(it).pending_offsets.deliver(1),
    "buffers an event that is not chosen": lambda it: held(it).held.__setitem__((0, 0), 0),
    "queued row's partition is not read": lambda it: it._events.read.pop(src("a")),
    "but g 3 is still queued": lambda it: setattr(it, "g", 4),
}


@pytest.mark.parametrize("named", BREAKS)
def test_broken_invariant_is_named(named: str) -> None:
    machine = half_way()
    look(machine)
    BREAKS[named](machine)
    with pytest.raises(AssertionError) as failed:
        look(machine)
    assert named in str(failed.value)


def test_leaked_event_breaks_an_invariant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReaderBuffers, "_discard_unchosen", lambda *_: None)
    machine = half_way()
    machine.events(event_block(src("a"), [2], [], [0], ["not stamped"]))
    second = stamped([("a", 3, 5, 3, {})], partition=0, batch=2, g=5, control_g=0, previous=FIRST.digest)
    with invariants.checking(1), pytest.raises(AssertionError, match="buffers an event that is not chosen"):
        machine.stamped(second)


def test_buffered_events_are_released_at_the_end() -> None:
    machine = half_way()
    machine.events(event_block(src("a"), [2], [], [0], ["beyond"]))
    machine.end_here()
    machine.events(event_block(src("b"), [0], [], [0], ["b1"]))
    assert (machine.done, machine.delivered, machine.held) == (True, 3, (0, 0))
