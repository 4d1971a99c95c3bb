"""Reports the waits of a Subscriber or Reader to the log, callbacks and metrics. Uses no clock.

The sequencer writes stamps only for events and responses only for requests. So the monitor watches for output that is
due: the stamps of fetched events and the response to a lease renewal. An idle topic is never a stall.
"""

import logging
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from totalorder.common.text import few
from totalorder.subscriber.delivery.waits import Wait as Wait

_LOG = logging.getLogger("totalorder.subscriber")
LOG_WAIT_S: Final = 3.0
"""A wait of at least this many seconds is logged."""
_AGAIN_S, _MAX_AGAIN_S = 10.0, 600.0
"""The first and the longest interval between reports of a continuing stall."""
LOG_INTERVAL_S = 60.0
_ADVANCING_S = 20.0
"""For how long after a batch the job counts as busy with older events."""
_MAX_NAMED = 10
_STEP_S = 2.0
"""At most this much time counts between two checks, because an application that is not polling is not waiting."""


@dataclass(frozen=True, kw_only=True)
class Granted:
    """Passed to `on_granted` when the sequencer grants this process's subscription request.

    Attributes:
        g: The global sequence number from which the grant applies.
        topics: The granted topics.
        generation: The id's generation, which increases with each new process and each change of topics.
    """

    g: int
    topics: tuple[str, ...]
    generation: int


@dataclass(frozen=True, kw_only=True)
class Changed:
    """Passed to `on_change` when delivery reaches a change of the subscribed topics.

    Attributes:
        g: The global sequence number of the change. All events of the previous set up to it have been delivered.
        topics: The topics from the next event on.
    """

    g: int
    topics: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class Stalled:
    """Passed to `on_stalled` when delivery is stalled, and when the stall ends.

    Attributes:
        wait: What delivery is waiting for.
        for_s: The duration of the wait, in seconds.
        stamps_s: The seconds since any stamps last arrived, or None if none have since this process started.
        over: Whether the stall has ended, because the data arrived or is no longer needed.
    """

    wait: Wait
    for_s: float
    stamps_s: float | None
    over: bool = False


News = Granted | Changed | Stalled


@dataclass(frozen=True, kw_only=True)
class Hold:
    """The longest current wait of a subscriber.

    Attributes:
        wait: What delivery is waiting for.
        for_s: The duration of the wait, in seconds.
    """

    wait: Wait
    for_s: float


@dataclass(kw_only=True)
class _ReportedStall:
    """A reported stall that has not ended."""

    wait: Wait
    since: float
    again_at: float
    pause_s: float = _AGAIN_S


class Monitor:
    """Decides when a wait is logged and when it is a stall. `id` is None for a Reader."""

    def __init__(self, *, id: str | None, domain: str, stalled_after_s: float) -> None:  # noqa: A002
        self._id = id
        self._domain = domain
        self._stalled_after_s = stalled_after_s

        self.news: deque[News] = deque()
        """Notifications for the callbacks. No event is delivered until they have run."""
        self._seen_s = 0.0
        """The observed time: seconds during which the application was polling."""
        self._checked_at: float | None = None
        self._since: dict[Wait, float] = {}
        """When each wait started, in observed time."""
        self._requested_at: float | None = None
        self._logged_at = -LOG_INTERVAL_S

        self._reported: _ReportedStall | None = None
        self._quiet_until = 0.0
        """After a stall ends, the waits queued after it get until this time before they count as a stall."""
        self._stamped_at: float | None = None
        self._job_advanced_at: float | None = None
        self._lagged_at: dict[int, float] = {}
        """When old stamps last arrived, by partition. They show that this process is catching up, which is no stall."""

    def _report(self, level: int, text: str, news: News | None = None) -> None:
        _LOG.log(level, "%s", text)
        if news is not None:
            self.news.append(news)

    def note_stamps(self, partition: int, age_s: float) -> None:
        """Record that a batch arrived in a stamps partition, `age_s` seconds after it was stamped."""
        self._stamped_at = self._seen_s
        if age_s > self._stalled_after_s:
            self._lagged_at[partition] = self._seen_s

    def note_job_advanced(self) -> None:
        """Record that the job has stamped events that precede the request. A stall that blamed it is reported again."""
        if self._job_advanced_at is None and self._reported is not None:
            self._reported.again_at = self._seen_s + _STEP_S  # unless the grant is in this batch
        self._job_advanced_at = self._seen_s

    @property
    def _is_job_advancing(self) -> bool:
        return self._job_advanced_at is not None and self._seen_s < self._job_advanced_at + _ADVANCING_S

    def renewal_sent(self) -> None:
        """Record that a lease renewal was sent."""
        if self._requested_at is None:
            self._requested_at = self._seen_s

    def renewal_done(self) -> None:
        """Record that the renewal got a response."""
        self._requested_at = None

    def update(self, now: float, waits: Iterable[Wait], *, silent_s: float = 0.0) -> None:
        """Update the current waits. A non-zero `silent_s` (a broker outage) explains and replaces all of them."""
        if self._checked_at is not None:
            self._seen_s += min(now - self._checked_at, _STEP_S)
        self._checked_at = now
        waited = list(waits)
        if silent_s:
            waited = [Wait(kind="broker")]
        since = {wait: max(self._since.get(wait, self._seen_s), self._read_since(wait)) for wait in waited}
        if self._requested_at is not None and not silent_s:
            since[Wait(kind="renewal")] = self._requested_at
        self._since = since
        self._report_waits()

    def _read_since(self, wait: Wait) -> float:
        """Return when this process last lagged in the stamps partition that could end the wait."""
        return 0.0 if wait.stamps_partition is None else self._lagged_at.get(wait.stamps_partition, 0.0)

    @property
    def hold(self) -> Hold | None:
        """The longest current wait."""
        if not self._since:
            return None
        wait = min(self._since, key=self._since.__getitem__)
        return Hold(wait=wait, for_s=self._seen_s - self._since[wait])

    @property
    def stalled(self) -> bool:
        """Whether a reported stall is still in progress."""
        return self._reported is not None

    def _report_waits(self) -> None:
        if self._reported is not None and self._since.get(self._reported.wait) != self._reported.since:
            self._report_stall(self._reported, over=True)
            self._reported = None
            self._quiet_until = self._seen_s + self._stalled_after_s
        hold = self.hold
        if self._reported is not None:
            if self._seen_s >= self._reported.again_at:
                self._report_stall(self._reported)
        elif hold is not None and self._is_stall(hold) and self._seen_s >= self._quiet_until:
            self._reported = _ReportedStall(wait=hold.wait, since=self._since[hold.wait], again_at=self._seen_s)
            self._report_stall(self._reported)
        elif hold is not None and hold.for_s >= LOG_WAIT_S and self._seen_s >= self._logged_at + LOG_INTERVAL_S:
            self._logged_at = self._seen_s
            self._report(logging.INFO, f"{self._who} has been waiting {hold.for_s:.0f} s for {hold.wait}")

    def _is_stall(self, hold: Hold) -> bool:
        """Return whether a wait is a stall. Reading history never is, however long it takes."""
        return hold.for_s >= self._stalled_after_s and hold.wait.kind != "history"

    def _report_stall(self, stall: _ReportedStall, *, over: bool = False) -> None:
        for_s = self._seen_s - stall.since
        stamps_s = None if self._stamped_at is None else self._seen_s - self._stamped_at
        news = Stalled(wait=stall.wait, for_s=for_s, stamps_s=stamps_s, over=over)
        if over:
            text = f"{self._who} is no longer waiting for {stall.wait}; the wait took {for_s:.0f} s"
        else:
            stall.again_at = self._seen_s + stall.pause_s
            stall.pause_s = min(2 * stall.pause_s, _MAX_AGAIN_S)
            text = f"{self._who} has waited {for_s:.0f} s for {stall.wait}. {self._remedy(stall.wait, stamps_s)}"
        self._report(logging.WARNING, text, news)

    def _remedy(self, wait: Wait, stamps_s: float | None) -> str:
        if wait.kind == "broker":
            return "Check that the broker is running"
        if wait.kind == "log":
            return "Check the broker and the load on this machine"
        if wait.kind == "event":
            return "Check that the partition's leader is running"
        if wait.kind == "grant" and self._is_job_advancing:
            return (
                "The job is running, but must first stamp older events, such as the history of its topics. The wait "
                f"continues while it advances, and `totalorder status --domain {self._domain}` shows the time left"
            )

        runs = f"Check that `totalorder sequence` is running for domain {self._domain!r}"
        if wait.kind != "stamps":
            return runs
        last = (
            "No stamps have arrived since this process started"
            if stamps_s is None
            else f"The last stamps arrived {stamps_s:.0f} s ago"
        )
        return f"{last}. {runs}" + ("" if wait.topic is None else f" and reads topic {wait.topic!r}")

    @property
    def _who(self) -> str:
        return f"{'a reader' if self._id is None else f'subscriber {self._id!r}'} of domain {self._domain!r}"


def named(topics: tuple[str, ...]) -> str:
    """Format topic names for a message, abbreviating a long list."""
    return f"topics {few(topics, _MAX_NAMED) or 'none'}"
