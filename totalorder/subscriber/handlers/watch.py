"""Reports an event that stays unfinished, and the lock that its handler may be waiting for.

PostgreSQL by default waits for a lock forever and in silence. A suspended process keeps the rows that its handlers have
changed, and its successor starts with the same events.

The watch samples the oldest unfinished event, so an event costs nothing. It has a thread, because a handler may block
the thread or the event loop of `run`.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from totalorder.subscriber.event import event_label
from totalorder.subscriber.handlers.host import Host, Item
from totalorder.subscriber.monitoring.reporter import LOG

_SAMPLE_S = 1.0
_WARN_S, _MAX_WARN_S = 30.0, 600.0
"""The age of the first warning, and the longest interval between two. The interval doubles."""
_LOCKS_S, _LOCKS_AGAIN_S = 5.0, 30.0
"""The interval between searches for a blocking session, and the same after one was reported."""
_JOIN_S = 0.1


@dataclass(kw_only=True)
class _Oldest:
    """An event that was the oldest unfinished one at every sample from `since` on."""

    event: Item
    since: float
    warn_at_s: float
    locks_at_s: float
    """The ages at which the reports are due. Only the watch's thread changes them."""

    @property
    def age_s(self) -> float:
        return time.monotonic() - self.since


class HandlerWatch:
    """Watches one call of `run`.

    In any thread, `oldest` returns its oldest unfinished event, and `running` something true while a handler runs.
    """

    def __init__(self, host: Host, oldest: Callable[[], Item | None], running: Callable[[], object]) -> None:
        self._host = host
        self._find_oldest = oldest
        self._has_handlers = running
        self._lock = threading.Lock()
        self._ended = threading.Event()
        self._oldest: _Oldest | None = None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Watch during a block, and show the oldest event and its age through the source."""
        source = self._host.source
        before = source.oldest_unfinished, source.unfinished_s
        thread = threading.Thread(target=self._watch, name="totalorder-watch", daemon=True)
        thread.start()
        try:
            source.oldest_unfinished = self._find_oldest
            source.unfinished_s = self._age_s
            yield
        finally:
            source.oldest_unfinished, source.unfinished_s = before
            self._ended.set()
            thread.join(_JOIN_S)  # it may be waiting for the database

    def _age_s(self) -> float:
        return 0.0 if (oldest := self._sample()) is None else oldest.age_s

    def _sample(self) -> _Oldest | None:
        with self._lock:
            is_paused = self._host.source.is_paused and not self._has_handlers()  # the window waits on purpose
            if is_paused or (event := self._find_oldest()) is None:
                self._oldest = None
            elif self._oldest is None or self._oldest.event.sequence != event.sequence:
                self._oldest = _Oldest(event=event, since=time.monotonic(), warn_at_s=_WARN_S, locks_at_s=_LOCKS_S)
            return self._oldest

    def _watch(self) -> None:
        while not self._ended.wait(_SAMPLE_S):
            if (oldest := self._sample()) is not None:
                self._report_age(oldest)
                self._report_locks(oldest)

    def _report_age(self, oldest: _Oldest) -> None:
        if (age_s := oldest.age_s) < oldest.warn_at_s:
            return
        oldest.warn_at_s = age_s + min(age_s, _MAX_WARN_S)
        LOG.warning(
            "subscriber %r has not finished %s for %.0f s. Its handler hangs, is slow or is being retried, and the "
            "position cannot pass it. Give the handler's calls timeouts",
            *(self._host.id, event_label(oldest.event), age_s),
        )

    def _report_locks(self, oldest: _Oldest) -> None:
        store = self._host.store
        if store is None or not store.is_postgresql or oldest.age_s < oldest.locks_at_s:
            return
        if blockers := store.idle_blockers():
            LOG.warning("the handler of %s may be waiting for a lock. %s", event_label(oldest.event), blockers)
        oldest.locks_at_s = oldest.age_s + (_LOCKS_AGAIN_S if blockers else _LOCKS_S)
