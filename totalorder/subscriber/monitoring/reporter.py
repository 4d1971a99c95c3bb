"""Logs a session's grants, changes and losses, and queues their notifications for the polling thread."""

import logging
from collections import deque
from collections.abc import Callable, Iterable

from totalorder.errors import Error
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.subscriber.delivery.effects import Deliveries, DeliverLost, Finished, Switched
from totalorder.subscriber.delivery.waits import Wait
from totalorder.subscriber.monitoring.monitor import LOG_INTERVAL_S, Changed, Granted, Monitor, named
from totalorder.subscriber.monitoring.slow_saves import SlowSaves

LOG = logging.getLogger("totalorder.subscriber")
_CHECK_S = 1.0


class Reporter(Monitor):
    """Reports one process's activity. `silent_s` returns for how long no broker has responded."""

    def __init__(
        self, who: str | None, domain: str, stalled_s: float, clock: Callable[[], float], silent_s: Callable[[], float]
    ) -> None:
        super().__init__(id=who, domain=domain, stalled_after_s=stalled_s)
        self.on_tick: list[Callable[[], None]] = []
        """Functions that the polling thread calls about once a second."""
        self.redelivered = self.losses = 0
        self._clock = clock
        self._silent_s = silent_s
        self._check_at = 0.0
        self._changes: deque[tuple[int, tuple[str, ...]]] = deque()
        """Topic changes that delivery to the application has not passed yet."""
        self._in_force: tuple[str, ...] = ()
        self._incarnation = self._unreported_losses = 0
        self._lost_at: float | None = None
        self._vanished = ""
        """The id of the last topic reported as deleted."""

    def started(self, topics: tuple[str, ...]) -> None:
        """Set the topics with which delivery starts."""
        self._in_force = topics

    def granted(self, g: int, topics: tuple[str, ...], generation: int, *, first: bool) -> None:
        """Report a grant. `first` is true for this process's first one."""
        over = f", after generation {generation - 1} of another process" if first and generation > 1 else ""
        text = f"granted to {self._who} at g {g}: {named(topics)} (generation {generation}{over})"
        self._report(logging.INFO, text, Granted(g=g, topics=topics, generation=generation))
        self._in_force = self._in_force or topics

    def predicted(self, generation: int) -> None:
        """Report a start before the grant."""
        self._report(logging.INFO, f"{self._who} resumes without waiting for the job (generation {generation})")

    def switched(self, effect: Switched | Finished) -> None:
        """Queue a topic change that applies after the events that are ready."""
        topics = effect.topics if isinstance(effect, Switched) else ()
        if topics != self._in_force:
            self._in_force = topics
            self._changes.append((effect.g, topics))

    def stamped(self, batch: StampedBatch, now_s: float) -> None:
        """Record that a batch of stamps arrived at wall-clock time `now_s`."""
        self.note_stamps(batch.partition, now_s - batch.time_ms / 1000)
        before = self._incarnation
        self._incarnation = max(batch.incarnation, self._incarnation)
        if self._id is not None and 0 < before < batch.incarnation:  # for a Reader, a recovery is just history
            text = f"the sequencer of domain {self._domain!r} was replaced by a recovered one"
            self._report(logging.WARNING, f"{text}, incarnation {batch.incarnation}")

    def queued(self, block: Deliveries) -> None:
        """Count the redeliveries among events that were queued for the application."""
        if block.delivered_through:
            self.redelivered += int((block.rows.g <= block.delivered_through).sum())

    def lost(self, effect: DeliverLost) -> None:
        """Count a skipped loss, and report losses at most once a minute."""
        self.losses += 1
        now = self._clock()
        if self._lost_at is not None and now < self._lost_at + LOG_INTERVAL_S:
            self._unreported_losses += 1
            return

        label = f"{effect.source.topic}[{effect.source.partition}]@{effect.begin}"
        more = f" to {effect.end - 1}" if effect.end > effect.begin + 1 else ""
        at = f"at g {effect.g}"
        if (passed := effect.passed_over) is not None:
            at = (
                f"so the order of events of {named(passed.topics)} after g {passed.after_g} through g {effect.g} is "
                "unknown"
            )

        others = self._unreported_losses
        self._unreported_losses = 0
        self._lost_at = now
        since = f", and {others} more losses since the last report" if others else ""
        self._report(logging.WARNING, f"{self._who} skips records that Kafka has deleted: {label}{more}, {at}{since}")

    def unsaved(self, error: Error) -> None:
        """Report that the position could not be saved on close."""
        text = "was closed without saving its position: events acknowledged since the last save will be redelivered"
        self._report(logging.WARNING, f"{self._who} {text}. {error}")

    def slowed_by(self, saves: SlowSaves, *, can_be_live: bool) -> None:
        """Report that saving every `ack` keeps the subscriber behind."""
        self._report(logging.WARNING, saves.warning(self._who, can_be_live=can_be_live))

    def vanished(self, topic: str, topic_id: str) -> None:
        """Report a deleted topic once, although this is called for each of its partitions."""
        if topic_id != self._vanished:
            self._vanished = topic_id
            self._report(logging.WARNING, f"Kafka topic {topic!r} with id {topic_id} was deleted or recreated")

    def refused(self, why: str) -> None:
        """Report a rejected renewal, which also counts as a response."""
        self.renewal_done()
        self._report(logging.WARNING, f"{self._who} will stop when its lease expires: {why}")

    def holds_back(self, next_g: int | None) -> bool:
        """Report the changes before `next_g` (all changes if None), and return whether there were any."""
        due = 0
        while self._changes and (next_g is None or self._changes[0][0] < next_g):
            g, topics = self._changes.popleft()
            text = f"{self._who} continues after g {g} with {named(topics)}"
            self._report(logging.INFO, text, Changed(g=g, topics=topics))
            due += 1
        return bool(due)

    @property
    def through(self) -> int | None:
        """The g of the next change. A batch must not contain events from both sides of it."""
        return self._changes[0][0] if self._changes else None

    def drop(self) -> None:
        """Discard the queued changes, because the pending events were discarded."""
        self._changes.clear()

    def check(self, waits: Callable[[], Iterable[Wait]]) -> None:
        """Update the current waits, at most once a second."""
        now = self._clock()
        if now >= self._check_at:
            self._check_at = now + _CHECK_S
            self.update(now, waits(), silent_s=self._silent_s())
            for listener in self.on_tick:
                listener()
