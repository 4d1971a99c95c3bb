"""Closes fetch sessions. Otherwise they fill the broker's cache, and later clients get none."""

import threading
import time
from collections.abc import Iterable
from contextlib import closing, suppress

from totalorder.errors import Error
from totalorder.kafka.connection.broker import BrokerConnection, receive_all
from totalorder.kafka.fetching.link import Link

LINGER_S = 1.0
"""How long to wait for the fetches in flight. A broker reads the next request only after it has responded."""


def close_sessions(links: Iterable[Link]) -> None:
    """Takes the links' connections, and closes their sessions and them. It waits only while the process exits."""
    taken = {link.wire: (link, link.answer) for link in links if link.wire is not None}
    for link, _ in taken.values():
        link.wire = None
    if any(wire.is_in_flight for wire in taken) and threading.main_thread().is_alive():
        with suppress(RuntimeError):  # No thread can be started.
            threading.Thread(target=_close, args=(taken,), name="totalorder-fetch-close", daemon=False).start()
            return
    _close(taken)


def _close(taken: dict[BrokerConnection, tuple[Link, memoryview | None]]) -> None:
    outcomes = receive_all([wire for wire in taken if wire.is_in_flight], time.monotonic() + LINGER_S)
    for wire, (link, unhandled) in taken.items():
        with closing(wire), suppress(Error):
            if isinstance(answer := outcomes.get(wire, unhandled), bytes | memoryview) and not link.queries:
                link.session.read(answer)  # The first response has the session's id.
            if wire.is_usable and (request := link.session.last_request()):
                wire.send_request(request)
