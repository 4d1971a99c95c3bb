"""Reports a handler that may be waiting for a lock, which PostgreSQL by default does forever and in silence.

A suspended process keeps the rows that its handlers have changed, and its successor starts with the same events.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from totalorder.subscriber.event import event_label
from totalorder.subscriber.handlers.host import Item
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.positions.store import StoreConnections

_CHECK_S, _WARN_S = 5.0, 30.0


@contextmanager
def watching_locks(store: StoreConnections, oldest: Callable[[], Item | None]) -> Iterator[None]:
    """Log the blocking sessions while one event stays the oldest. It needs a thread: a handler may block `run`'s."""
    ended = threading.Event()

    def watch() -> None:
        previous, warn_at = None, 0.0
        while not ended.wait(_CHECK_S):
            event = oldest()
            is_due = event is previous and time.monotonic() >= warn_at
            if event is not None and is_due and (blockers := store.idle_blockers()):
                LOG.warning("the handler of %s may be waiting for a lock. %s", event_label(event), blockers)
                warn_at = time.monotonic() + _WARN_S
            previous = event

    threading.Thread(target=watch, name="totalorder-locks", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
