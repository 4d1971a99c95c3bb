"""Holds one thread inside a call while another thread uses the same object."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from totalorder.testing.kafka import SimTransport


@contextmanager
def within(call: Callable[[], object], transport: SimTransport) -> Iterator[None]:
    """Start `call` in another thread, and hold it at its transport call until the block ends."""
    inside, go_on = threading.Event(), threading.Event()

    def hold(_: float) -> None:
        inside.set()
        go_on.wait(30)

    transport.on_poll = hold
    first = threading.Thread(target=call)
    first.start()
    try:
        assert inside.wait(30)
        yield
    finally:
        go_on.set()
        first.join(30)
