"""`LiveMonitor`: measures the share of live deliveries, and warns when delivery has stopped being live."""

import logging
import math
from collections import deque
from typing import NamedTuple

from totalorder.subscriber.live.ledger import Ledger
from totalorder.subscriber.live.ordering.machine import LiveMachine
from totalorder.subscriber.live.ordering.obstacles import Obstacle
from totalorder.subscriber.options import Options

_LOG = logging.getLogger("totalorder.subscriber")
_SHARE_S = 10.0
"""The period of `share`."""
_BEHIND_S = 1.0
"""Delivery is late if its next slice is this much older than the newest, or if stamps come first."""
_WARN_S = 5.0
"""How long it must be late for a warning."""
_QUIET_S = 60.0
"""No warning follows another for this long, which a first backlog may take too."""
_SLOW = (
    "more events are waiting than this process has been able to take. If no outage or failing event explains that, "
    "give it more CPU time. A Subscriber can also use poll_batch or run(concurrency=)"
)
_UNFETCHED = "it waits for records from Kafka. Check the brokers and the network"


class _Count(NamedTuple):
    at: float
    live: int
    stamped: int


class LiveMonitor:
    """The session calls `check` a few times a second while it is polled."""

    def __init__(self, machine: LiveMachine, ledger: Ledger, options: Options) -> None:
        self._machine = machine
        self._ledger = ledger
        self._options = options
        self._last = self._oldest = self._count(options.clock())
        self._counts: deque[_Count] = deque()
        """The counts after `_oldest`, about one for each second with deliveries."""
        self._late_since = self._late_at = math.inf
        self._warned_at = -math.inf
        self._has_warned = self._is_limit_reported = False
        self._awaited_slice: tuple[int, int] | None = None
        self._awaited_until = math.inf

    def _count(self, now: float) -> _Count:
        live = self._ledger.delivered_live
        return _Count(now, live, self._ledger.last_delivered - live)

    @property
    def share(self) -> float | None:
        """The share of recent deliveries that came before their stamps, or None before the first."""
        oldest = self._oldest
        newest = self._count(0.0)
        live = newest.live - oldest.live
        stamped = newest.stamped - oldest.stamped
        return live / (live + stamped) if live + stamped else None

    def check(self, now: float, obstacle: Obstacle | None, *, is_paused: bool) -> None:
        """Log what is due. `obstacle` is what keeps the next event from being delivered live."""
        before = self._last
        self._last = count = self._count(now)
        has_live = count.live > before.live
        has_stamped = count.stamped > before.stamped
        if has_live or has_stamped:
            self._remember(count)

        self._check_limit()
        self._check_records(now, None if is_paused else self._machine.waiting_slice)

        if is_paused or not self._options.live or obstacle in (Obstacle.END, Obstacle.UNCONFIRMED):
            self._late_since = math.inf
        elif has_stamped or self._machine.queue.span_s > _BEHIND_S:
            self._note_late(now, obstacle, is_delivering=has_live or has_stamped)
        elif has_live or now > self._late_at + _WARN_S:
            self._late_since = math.inf
            if has_live and self._has_warned:
                self._has_warned = False
                _LOG.info("delivery is live again")

    def _remember(self, count: _Count) -> None:
        if self._counts and int(self._counts[-1].at) == int(count.at):
            self._counts.pop()
        self._counts.append(count)
        while self._counts[0].at < count.at - _SHARE_S:
            self._oldest = self._counts.popleft()

    def _note_late(self, now: float, obstacle: Obstacle | None, *, is_delivering: bool) -> None:
        self._late_since = min(self._late_since, now)
        self._late_at = now
        late_s = now - self._late_since
        is_first_backlog = not self._last.live and self._last.stamped > 0
        if self._has_warned or late_s < (_QUIET_S if is_first_backlog else _WARN_S) or now < self._warned_at + _QUIET_S:
            return
        self._has_warned = True
        self._warned_at = now
        if obstacle is not None:
            reason = f"{obstacle.value}. Events wait for their stamps from `totalorder sequence`"
        else:
            reason = _UNFETCHED if self._machine.builder.awaited and not is_delivering else _SLOW
        who = f"subscriber {self._options.id!r}" if self._options.id else "a reader"
        _LOG.warning("delivery to %s has not been live for %.0f s: %s", who, late_s, reason)

    def _check_limit(self) -> None:
        pending = self._ledger.pending
        self._is_limit_reported &= pending > 0
        if pending >= self._ledger.unconfirmed.limit and not self._is_limit_reported:
            self._is_limit_reported = True
            _LOG.warning(
                "live delivery waits for the job: %d events are delivered but not stamped, which is the limit "
                "(max_unconfirmed). Check that `totalorder sequence` is running and keeps up",
                pending,
            )

    def _check_records(self, now: float, waiting: tuple[int, int] | None) -> None:
        if waiting != self._awaited_slice:
            self._awaited_slice = waiting
            self._awaited_until = math.inf if waiting is None else now + self._options.stalled_after_s
        elif waiting is not None and now >= self._awaited_until:
            self._awaited_until = math.inf
            source = next(iter(self._machine.builder.awaited))
            _LOG.warning(
                "live delivery waits for records of %s[%d] that offset %d of the slice log announces. Kafka has not "
                "returned them: the partition is unavailable, or that record is forged",
                source.topic or f"{self._options.domain}.control",
                source.partition,
                waiting[0],
            )
