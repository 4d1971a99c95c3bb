"""The delivery machine's expensive invariants: the next input reports any corruption."""

from collections.abc import Callable
from typing import Any

import pytest
from builders.delivery_input import Feed, grant
from builders.sources import src

from totalorder.sequencer.wire import invariants
from totalorder.subscriber.delivery.ack_tracker import AckTracker
from totalorder.subscriber.delivery.budget import Budget
from totalorder.subscriber.delivery.event_partition import EventPartition
from totalorder.subscriber.delivery.machine import DeliveryMachine
from totalorder.subscriber.delivery.order import Line
from totalorder.subscriber.delivery.pending import PendingOffsets
from totalorder.subscriber.delivery.stamps import Stamps


def half_way() -> Feed:
    """Return a machine where a1 is delivered but unacknowledged, and a2 waits for b1, which has not arrived."""
    feed = Feed.granted(("a", "b"))
    feed.stamps(("a", 1, 2, 0, {}), ("b", 1, 3, 0, {"a": 1}), ("a", 2, 4, 1, {"b": 1}))
    assert feed.events(("a", 0), ("a", 1)) == [("a", 1)]
    return feed


def look(machine: DeliveryMachine) -> None:
    """Feed an input that changes nothing."""
    with invariants.checking(1):
        machine.note_deleted(src("elsewhere"), 1)


def part(machine: DeliveryMachine) -> Any:
    return machine._stamps.parts[0]


def held(machine: DeliveryMachine) -> EventPartition:
    return machine._events.read[src("a")]


BREAKS: dict[str, Callable[[Any], Any]] = {
    "2 rows of d.stamps[0] are queued, but 3 are counted": lambda it: setattr(part(it), "waiting", 3),
    "holds 0 rows but counts 1": lambda it: setattr(part(it), "held_rows", 1),
    "is paused with only 2 rows": lambda it: setattr(part(it), "paused", True),
    "of the active set is not read": lambda it: setattr(part(it), "reading", False),
    "counts of unacknowledged rows are wrong": lambda it: it._acked._waiting.clear(),
    "is paused with only 1 events": lambda it: setattr(held(it), "paused", True),
    "different numbers of events and records": lambda it: held(it).records.take(1),
    "buffers an offset that has not arrived": lambda it: setattr(held(it), "received_to", 1),
    "buffers an event that no set needs": lambda it: setattr(held(it), "delivered_to", 2),
    "disagrees with the unready set": lambda it: it._events._unready.add(src("b")),
    "differ from its pending events": lambda it: held(it).pending_offsets.pending.__setitem__((0, 0), 7),
    "has a pending event but is not read": lambda it: it._events.read.pop(src("b")),
    "the line's clock is": lambda it: it._cursor.order._clock.update({0: 9}),
    "deliveries are unsettled": lambda it: setattr(it._acked, "delivered", 2),
    "but the rows give": lambda it: it._acked.clock.update({0: 1}),
    "is acknowledged, but only 2 is delivered": lambda it: setattr(it._acked, "g", 3),
    "a set has a topic with no name": lambda it: it._sets.names.pop(1),
    "topic names and ids disagree": lambda it: it._sets.ids.update(z=25),
    "is not counted": lambda it: it._sets._expected.pop(1),
}


@pytest.mark.parametrize("named", BREAKS)
def test_broken_invariant_is_named(named: str) -> None:
    feed = half_way()
    look(feed.machine)
    BREAKS[named](feed.machine)
    with pytest.raises(AssertionError) as failed:
        look(feed.machine)
    assert named in str(failed.value)


def nothing(*_: object) -> None:
    """Do nothing."""


FAULTS: list[tuple[type, str, str]] = [
    (Stamps, "deliver", "are counted"),
    (PendingOffsets, "deliver", "differ from its pending events"),
    (Line, "switch", "the line's clock is"),
    (AckTracker, "switch", "the delivered clock is"),
    (Budget, "resume", "is paused with only 0 events"),
]


@pytest.mark.parametrize(("of", "method", "named"), FAULTS, ids=lambda value: getattr(value, "__name__", ""))
def test_injected_defect_breaks_an_invariant(
    monkeypatch: pytest.MonkeyPatch, of: type, method: str, named: str
) -> None:
    monkeypatch.setattr(of, method, nothing)
    with invariants.checking(1), pytest.raises(AssertionError, match=named):
        _deliver_all_and_change()


def _deliver_all_and_change() -> None:
    feed = Feed.granted(("a",), max_buffered=2)
    feed.events(("a", 0), ("a", 1))
    feed.stamps(("a", 1, 2, 0, {}), ("a", 2, 3, 1, {}))
    feed.answer(_dropped())


def _dropped() -> Any:
    return grant(("b",), g=4, clock={"a": 2, "b": 5}, former=("a",), generation=2, next_offsets={src("b"): 5})
