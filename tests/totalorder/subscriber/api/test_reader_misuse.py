"""A Reader belongs to one thread of one process, and reports misuse like a Subscriber."""

import os
from collections.abc import Callable
from typing import Any

import pytest
from harness.fork import in_a_fork
from harness.two_threads import within
from sim.small_domain import Simulation

from totalorder.errors import Error
from totalorder.subscriber import Reader
from totalorder.testing.kafka import SimTransport

CALLS: list[Callable[[Reader[Any]], object]] = [
    lambda reader: reader.poll(60),
    lambda reader: reader.poll_batch(10, 60),
    next,
    lambda reader: reader.close(),
]


def started_reader() -> tuple[Simulation, SimTransport, Reader[Any]]:
    """Return a Reader that is about to read the only event."""
    sim = Simulation()
    sim.tick(0)
    sim.publish("a")
    sim.tick(1)
    transport = sim.transport()
    reader: Reader[Any] = Reader(
        ["a"], domain="d", transport=transport, clock=lambda: sim.now, wall_clock=lambda: sim.now
    )
    return sim, transport, reader


def is_whole(sim: Simulation, transport: SimTransport, reader: Reader[Any]) -> None:
    """Check that the Reader's state is intact."""
    transport.on_poll = sim.tick
    event = reader.poll(60)
    assert event is not None
    assert event.value == b"a1"
    reader.close()
    assert transport.closed


@pytest.mark.parametrize("call", CALLS)
def test_call_from_a_second_thread_raises_a_clear_error(call: Callable[[Reader[Any]], object]) -> None:
    sim, transport, reader = started_reader()
    with (
        within(reader.poll, transport),
        pytest.raises(Error, match=r"two threads called one Reader at the same time.*Only stop"),
    ):
        call(reader)
    is_whole(sim, transport, reader)


@pytest.mark.parametrize("call", CALLS)
def test_call_from_a_signal_handler_raises_a_clear_error(call: Callable[[Reader[Any]], object]) -> None:
    sim, transport, reader = started_reader()

    def break_in(_: float) -> None:
        call(reader)

    transport.on_poll = break_in
    with pytest.raises(Error, match=r"called a Reader during another call.*Only stop"):
        reader.poll(0)
    is_whole(sim, transport, reader)


def test_in_a_fork_of_its_process_a_reader_is_refused_and_close_leaves_kafka_alone() -> None:
    sim, transport, reader = started_reader()

    def tried() -> str:
        messages = []
        calls: list[Callable[[], object]] = [reader.poll, reader.poll_batch, lambda: next(reader)]
        for call in calls:
            try:
                call()
            except Error as error:
                messages.append(error.what)
        reader.close()
        assert not transport.closed
        return " ".join(messages)

    message = in_a_fork(tried)
    assert message.count(f"this Reader belongs to process {os.getpid()}, not process ") == 3
    is_whole(sim, transport, reader)


def test_close_does_not_hide_the_error_of_a_with_block() -> None:
    _, transport, reader = started_reader()

    def leave(_: float) -> None:
        with reader:
            raise ValueError

    transport.on_poll = leave
    with pytest.raises(ValueError, match=r"^$"):
        reader.poll(0)
