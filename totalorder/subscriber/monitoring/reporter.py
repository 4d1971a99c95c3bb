"""Writes the Monitor's entries to the log and queues its notifications for the polling thread."""

import logging
from collections import deque
from collections.abc import Callable, Iterable

from totalorder.errors import Error
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.subscriber.delivery.effects import Deliveries, DeliverLost, Finished, Switched
from totalorder.subscriber.delivery.waits import Wait
from totalorder.subscriber.monitoring.monitor import Hold, LogEntry, Monitor, News, named

LOG = logging.getLogger("totalorder.subscriber")
_CHECK_S = 1.0


class Reporter:
    """Reports one process's activity. `silent_s` returns for how long no broker has responded."""

    def __init__(self, watch: Monitor, clock: Callable[[], float], silent_s: Callable[[], float]) -> None:
        self.news: deque[News] = deque()
        """Notifications for the callbacks. No event is delivered until they have run."""
        self.on_tick: list[Callable[[], None]] = []
        """Functions that the polling thread calls about once a second."""
        self.redelivered = self.losses = 0
        self._watch, self._clock, self._silent_s = watch, clock, silent_s
        self._check_at = 0.0
        self._changes: deque[tuple[int, tuple[str, ...]]] = deque()
        """Topic changes that delivery to the application has not passed yet."""
        self._in_force: tuple[str, ...] = ()

    def _emit(self, entries: Iterable[LogEntry]) -> None:
        for entry in entries:
            LOG.log(entry.level, "%s", entry.text)
            if entry.news is not None:
                self.news.append(entry.news)

    # --- events -------------------------------------------------------------------------------------------------------

    def started(self, topics: tuple[str, ...]) -> None:
        """Set the topics with which delivery starts."""
        self._in_force = topics

    def granted(self, g: int, topics: tuple[str, ...], generation: int, *, first: bool) -> None:
        """Report a grant. `first` is true for this process's first one."""
        self._emit(self._watch.granted(g, topics, generation, generation - 1 if first else 0))
        self._in_force = self._in_force or topics

    def switched(self, effect: Switched | Finished) -> None:
        """Queue a topic change that applies after the events that are ready."""
        topics = effect.topics if isinstance(effect, Switched) else ()
        if topics != self._in_force:
            self._in_force = topics
            self._changes.append((effect.g, topics))

    def stamped(self, batch: StampedBatch, now_s: float) -> None:
        """Record that a batch of stamps arrived at wall-clock time `now_s`."""
        self._emit(self._watch.stamped(batch.incarnation, batch.partition, now_s - batch.time_ms / 1000))

    def queued(self, block: Deliveries) -> None:
        """Count the redeliveries among events that were queued for the application."""
        if block.delivered_through:
            self.redelivered += int((block.rows.g <= block.delivered_through).sum())

    def lost(self, effect: DeliverLost) -> None:
        """Report a skipped loss."""
        self.losses += 1
        label = f"{effect.source.topic}[{effect.source.partition}]@{effect.begin}"
        more = f" to {effect.end - 1}" if effect.end > effect.begin + 1 else ""
        at = f"at g {effect.g}"
        if (passed := effect.passed_over) is not None:
            at = (
                f"so the order of events of {named(passed.topics)} after g {passed.after_g} through g {effect.g} is "
                "unknown"
            )
        self._emit(self._watch.lost(f"{label}{more}, {at}", self._clock()))

    def unsaved(self, error: Error) -> None:
        """Report that the position could not be saved on close."""
        self._emit(self._watch.unsaved(str(error)))

    def vanished(self, topic: str, topic_id: str) -> None:
        """Report a deleted topic."""
        self._emit(self._watch.vanished(topic, topic_id))

    def renewal_sent(self) -> None:
        """Record that a lease renewal was sent."""
        self._watch.renewal_sent()

    def renewal_done(self) -> None:
        """Record that the renewal got a response."""
        self._watch.renewal_done()

    def refused(self, why: str) -> None:
        """Report that the renewal was rejected."""
        self._emit(self._watch.refused(why))

    def holds_back(self, next_g: int | None) -> bool:
        """Report the changes before `next_g` (all changes if None), and return whether there were any."""
        due = 0
        while self._changes and (next_g is None or self._changes[0][0] < next_g):
            self._emit(self._watch.changed(*self._changes.popleft()))
            due += 1
        return bool(due)

    @property
    def through(self) -> int | None:
        """The g of the next change. A batch must not contain events from both sides of it."""
        return self._changes[0][0] if self._changes else None

    def drop(self) -> None:
        """Discard the queued changes, because the pending events were discarded."""
        self._changes.clear()

    # --- waits and stalls ---------------------------------------------------------------------------------------------

    def check(self, waits: Callable[[], Iterable[Wait]]) -> None:
        """Pass the current waits to the monitor, at most once a second."""
        now = self._clock()
        if now >= self._check_at:
            self._check_at = now + _CHECK_S
            self._emit(self._watch.check(now, waits(), silent_s=self._silent_s()))
            for listener in self.on_tick:
                listener()

    @property
    def hold(self) -> Hold | None:
        """The longest current wait."""
        return self._watch.hold

    @property
    def stalled(self) -> bool:
        """Whether a reported stall is still in progress."""
        return self._watch.stalled
