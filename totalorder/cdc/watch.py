"""The decisions that need a clock: when a wait is a stall, and when a silent connector has sent all that it has."""

import logging

from totalorder.cdc.assembly.assembler import Assembler
from totalorder.cdc.subscription import CursorSubscriber
from totalorder.subscriber.api.subscriber import Subscriber
from totalorder.subscriber.monitoring.monitor import Hold, Stalled, Wait
from totalorder.subscriber.options import Options

LOG = logging.getLogger("totalorder.cdc")
SILENCE_S, REPEATED_SILENCE_S = 5.0, 30.0
"""A snapshot is delivered after this much silence. A repeated one is certainly inconsistent if there were writes."""
LONG_WAIT_S = 60.0
"""Delivery stops after this long without progress, if restarts of the connector have made the counts ambiguous."""
_STEP_S = 2.0
"""At most this much time counts between two checks, because an application that is not polling is not waiting."""
_MAX_AGAIN_S = 600.0
_CAUGHT_UP_S = 2.0


class Watch:
    """Observes an assembler. Call `check` about once a second while polling."""

    def __init__(self, assembler: Assembler, subscriber: CursorSubscriber, options: Options) -> None:
        self._assembler, self._subscriber = assembler, subscriber
        self._stalled_after_s, self._on_stalled = options.stalled_after_s, options.on_stalled
        self._checked_at: float | None = None
        self._silences: dict[str, tuple[int | None, float]] = {}
        self._waiting: tuple[str, str] | None = None
        self._waited_s = self._report_at_s = 0.0

    def check(self, now: float) -> None:
        """Report warnings and what is stalled, and end the wait of a snapshot whose connector is silent."""
        step_s = 0.0 if self._checked_at is None else min(now - self._checked_at, _STEP_S)
        self._checked_at = now
        self.report_notices()
        self._check_silence(step_s)
        self._check_wait(step_s)

    def report_notices(self) -> None:
        """Log the assembler's warnings."""
        for what in dict.fromkeys(self._assembler.notices()):
            LOG.warning("%s", what)

    def _check_silence(self, step_s: float) -> None:
        for prefix, connector in self._assembler.connectors.items():
            activity, (before, silent_s) = connector.activity(), self._silences.get(prefix, (None, 0.0))
            silent_s = silent_s + step_s if activity is not None and activity == before and self._is_current() else 0.0
            self._silences[prefix] = (activity, silent_s)
            if silent_s >= (REPEATED_SILENCE_S if connector.is_repeated else SILENCE_S):
                connector.settle()

    def _is_current(self) -> bool:
        """Return whether silence is the connector's, and not that of a broker, the sequencer or a backlog."""
        metrics = Subscriber.metrics(self._subscriber)
        is_held = metrics.hold is not None and metrics.hold.for_s >= _CAUGHT_UP_S
        return not (is_held or metrics.silent_s or metrics.lag_s >= _CAUGHT_UP_S)

    def _check_wait(self, step_s: float) -> None:
        subscriber, waiting = self._subscriber, self._assembler.waiting()
        if waiting != self._waiting:  # also when more of its rows have arrived
            ended, was_stalled = subscriber.hold, subscriber.is_stalled
            self._waiting, self._waited_s, self._report_at_s = waiting, 0.0, self._stalled_after_s
            subscriber.hold, subscriber.is_stalled = None, False
            if ended is not None and was_stalled:
                LOG.warning("No longer stalled by %s, after %.0f s", ended.wait, ended.for_s)
                self._notify(Stalled(wait=ended.wait, for_s=ended.for_s, stamps_s=None, over=True))
        elif waiting is not None:
            if self._waited_s < LONG_WAIT_S <= self._waited_s + step_s:
                self._assembler.check_long_wait()
            self._waited_s += step_s
            hold = subscriber.hold = Hold(wait=Wait(kind="transaction", topic=waiting[0]), for_s=self._waited_s)
            if self._waited_s >= self._report_at_s:
                subscriber.is_stalled = True
                self._report_at_s += min(self._waited_s, _MAX_AGAIN_S)
                LOG.warning(
                    "Waited %.0f s for %s: %s. Check that the connector is running, and that the domain reads all its "
                    "topics",
                    *(hold.for_s, *waiting),
                )
                self._notify(Stalled(wait=hold.wait, for_s=hold.for_s, stamps_s=None))

    def _notify(self, news: Stalled) -> None:
        if self._on_stalled is not None:
            self._on_stalled(news)
