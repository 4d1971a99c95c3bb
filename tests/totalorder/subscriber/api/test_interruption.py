"""A call is interrupted at every line of the product, as by Ctrl-C or a signal handler that raises."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any

import pytest
from sim.small_domain import Simulation, await_ready

from totalorder.errors import Error
from totalorder.subscriber import Event, Subscriber

pytestmark = pytest.mark.slow

COUNT = 30
Call = Callable[[Subscriber[Event], list[Event]], None]
"""Takes the next item, records it and acknowledges it."""


class TimeIsOver(Exception):
    """An exception such as an application's SIGALRM handler raises."""


@contextmanager
def broken_off(error: type[BaseException], line: int) -> Iterator[list[str]]:
    """Raise the error at the given count of executed lines under subscriber/, and report where, if it happened."""
    ran, places = 0, list[str]()

    def local(frame: FrameType, event: str, _: Any) -> Any:
        nonlocal ran
        if event == "line":
            ran += 1
            if ran == line:
                places.append(f"{frame.f_code.co_filename}:{frame.f_lineno}")
                sys.settrace(None)
                raise error
        return local

    def on_call(frame: FrameType, event: str, argument: Any) -> Any:
        is_ours = "/subscriber/" in frame.f_code.co_filename and "/tests/" not in frame.f_code.co_filename
        # Do not interrupt the guard itself.
        return local if is_ours and frame.f_code.co_name not in ("__enter__", "__exit__") else None

    former = sys.gettrace()
    sys.settrace(on_call)
    try:
        yield places
    finally:
        sys.settrace(former)


def take_some(subscriber: Subscriber[Event], delivered: list[Event]) -> None:
    batch = subscriber.poll_batch(7, 5)
    delivered += batch
    subscriber.ack(batch)


def take_one(subscriber: Subscriber[Event], delivered: list[Event]) -> None:
    event = subscriber.poll(5)
    assert event is not None
    delivered.append(event)
    subscriber.ack(event)


def life(sim: Simulation, call: Call, error: type[BaseException], line: int) -> tuple[list[Event], list[str]]:
    """Return the events delivered to a process whose third call is interrupted at a line, and that location."""
    delivered: list[Event] = []
    with suppress(error), sim.subscriber("abc") as subscriber:
        await_ready(subscriber, 20)
        for _ in range(2):
            take_one(subscriber, delivered)
        with broken_off(error, line) as places:
            call(subscriber, delivered)
    return delivered, places


def test_interrupted_subscriber_writes_nothing_on_close() -> None:
    """The state may be half updated, so the last saved position must stand."""
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport, save_interval_s=1_000)
    sim.publish("a")
    take_one(subscriber, [])

    def break_off(_: float) -> None:
        raise TimeIsOver

    transport.on_poll = break_off
    with pytest.raises(TimeIsOver):
        subscriber.poll(20)
    transport.sent.clear()
    subscriber.close()
    assert transport.closed
    assert not transport.sent


def test_interrupted_subscriber_raises_and_delivers_nothing() -> None:
    """Fetched records may have been dropped, and delivering later ones would hide that."""
    sim = Simulation()
    subscriber = sim.subscriber("abc")
    for at in range(COUNT):
        sim.publish("abc"[at % 3])
    with pytest.raises(TimeIsOver), broken_off(TimeIsOver, 60):
        subscriber.poll(20)
    with pytest.raises(Error, match="A call was interrupted by TimeIsOver"):
        subscriber.poll(20)
    subscriber.close()


@pytest.mark.parametrize(
    ("error", "call"),
    [
        (KeyboardInterrupt, take_one),
        pytest.param(KeyboardInterrupt, take_some, marks=pytest.mark.long),
        pytest.param(TimeIsOver, take_one, marks=pytest.mark.long),
        (TimeIsOver, take_some),
    ],
)
def test_next_process_resumes_after_an_interruption_at_any_line(call: Call, error: type[BaseException]) -> None:
    """No event is redelivered without a tag, and none is missing."""
    tried = 0
    for line in range(1, 10_000, 13):
        sim = Simulation()
        for at in range(COUNT):
            sim.publish("abc"[at % 3])
        delivered, places = life(sim, call, error, line)
        if not places:
            break
        tried += 1
        following = sim.subscriber("abc")
        rest: list[Event] = []
        while (event := following.poll(20)) is not None:
            rest.append(event)
            following.ack(event)
        first = {place(event) for event in delivered}
        assert not [event for event in rest if place(event) in first and event.tag is None], places
        assert [event.g for event in rest] == sorted({event.g for event in rest}), places
        assert len(first | {place(event) for event in rest}) == COUNT, places
        assert {place(event) for event in delivered[:2]}.isdisjoint(map(place, rest)), places
    assert tried > 10


def place(event: Event) -> tuple[str, int]:
    return event.topic, event.n
