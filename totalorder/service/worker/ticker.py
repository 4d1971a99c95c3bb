"""Publishes a tick when a timer is due, so that it fires although all topics are idle. So too for a request's id.

Only the tick's timestamp decides what fires, and the broker sets it. A wrong clock therefore causes at most an
unnecessary tick, whose acknowledgement then tells the broker's time.
"""

import time
from collections.abc import Callable

from totalorder.errors import Error
from totalorder.service.bookkeeping import own_topic
from totalorder.service.settings import Settings
from totalorder.service.worker.chore import Chore
from totalorder.service.worker.publisher import Publisher
from totalorder.subscriber.in_memory import ServiceClients

_MIN_GAP_S = 0.02
_REPEAT_S = 10.0
"""How long a tick may take to come back. The replica publishes no other before."""
_CLOCK_S = 1.0
"""How often a wait reads the clock again, which may have been set."""
_REPEAT_EXPIRY_S = 3_600.0
"""The same if only request ids are due. An export that lacks the ticks then merely makes the service keep them."""


class Ticker(Chore):
    """The applier's thread calls the public methods. `own` returns the own topic that is in force, if there is one."""

    def __init__(
        self, settings: Settings, clients: ServiceClients, publisher: Publisher, own: Callable[[], str | None]
    ) -> None:
        super().__init__(settings.id, "fire its timers")
        self._settings = settings
        self._clients = clients
        self._publisher = publisher
        self._own = own
        self._services = settings.home().names.services

        self._is_requested = False
        self._due_ms: int | None = None
        self._expiry_ms = 0
        self._applied_ms = 0
        self._sent_ms = 0
        """The broker's time of the last tick, or 0 if there was none."""
        self._sent_at = self._sent_at_wall = 0.0
        """The time of its acknowledgement on both local clocks."""

    def note_due(self, due_ms: int | None) -> None:
        """Note the time of the first timer, or that there is none."""
        if due_ms != self._due_ms:
            self._due_ms = due_ms
            self._woken.set()

    def note_expiry(self, expiry_ms: int) -> None:
        """Note the time at which a tick would delete a request's id, or 0 if there is none."""
        if expiry_ms != self._expiry_ms:
            self._expiry_ms = expiry_ms
            self._woken.set()

    def note_applied(self, tick_ms: int) -> None:
        """Note that one of this replica's ticks has come back. Call the other two first."""
        self._applied_ms = max(self._applied_ms, tick_ms)
        self._note_success()
        self._woken.set()

    def request(self) -> None:
        """Publish a tick although no timer is due, unless one is on its way."""
        self._is_requested = True
        self._woken.set()

    def _step(self) -> float | None:
        is_back = self._applied_ms >= self._sent_ms
        due_ms = min((ms for ms in (self._due_ms, self._expiry_ms or None) if ms is not None), default=None)
        since_s = time.monotonic() - self._sent_at
        is_requested, self._is_requested = self._is_requested, False
        if is_requested and (is_back or since_s >= _REPEAT_S):
            self._tick()
            return 0.0
        if due_ms is None:
            self._note_success()
            return None
        if (wait_s := (due_ms - self._now_ms(due_ms)) / 1000) > 0:
            self._note_success()
            return min(wait_s, _CLOCK_S)

        if not is_back and self._sent_ms >= due_ms:
            has_timer = self._due_ms is not None and self._due_ms <= self._now_ms(due_ms)
            repeat_s = _REPEAT_S if has_timer else _REPEAT_EXPIRY_S
            if since_s < repeat_s:
                return min(repeat_s - since_s, _CLOCK_S)
            remedy = own_topic.unread(self._own() or self._services)
            self._note_failure(Error(f"Its tick has not arrived within {repeat_s:g} s", remedy=remedy))
        if (wait_s := self._clients.pause_s(_MIN_GAP_S) - since_s) > 0:
            return wait_s

        self._tick()
        return 0.0

    def _now_ms(self, unknown_ms: int) -> float:
        """Return the broker's time. If the two local clocks disagree, early is better, because a tick corrects that."""
        if not self._sent_ms:
            return unknown_ms
        elapsed_s = max(time.monotonic() - self._sent_at, self._clients.time_s() - self._sent_at_wall)
        return self._sent_ms + 1000 * elapsed_s

    def _tick(self) -> None:
        own = self._own()
        if own is not None and not self._sent_ms:
            self._clients.use_brokers_time(own)  # one fast clock would otherwise fire every timer

        name = self._settings.name
        value = own_topic.encode(name, own_topic.TICK, by=self._settings.id)
        wall_ahead_s = self._clients.time_s() - time.monotonic()  # before the clock can be set again
        self._sent_ms = self._publisher.publish_message(own or self._services, name, value, self._is_open)
        self._sent_at = time.monotonic()
        self._sent_at_wall = self._sent_at + wall_ahead_s

    def _is_open(self) -> bool:
        return not self._closed.is_set()

    def _disconnect(self) -> None:
        """The publisher belongs to the worker."""
