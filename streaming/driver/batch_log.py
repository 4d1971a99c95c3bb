"""Logs finished batches: a summary every few seconds, or one line per batch."""

import time
from collections import deque
from collections.abc import Callable, Sequence
from statistics import median
from typing import Any

from totalorder.monitoring.assessment import duration
from totalorder.streaming.query.progress import BatchProgress

PERIOD_S = 5.0
"""The minimum time between summaries. The first batch after a longer idle period is logged immediately."""
_MIN_BATCHES = 3
"""A backlog is logged if it needs more batches than this."""
_KEPT = 6
"""The time left is estimated from the last few lines only, because the first batches are slow."""


class BatchLog:
    """Collects finished batches and logs them.

    `now_s` returns the time in seconds. `stood_s` returns the length of the longest stall since it was last called.
    """

    def __init__(
        self,
        log: Any,
        *,
        verbose: bool,
        now_s: Callable[[], float] = time.monotonic,
        stood_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._log = log
        self._stood_s = stood_s
        self._verbose = verbose
        self._now_s = now_s
        self._logged_s: float | None = None
        self._gathered: list[BatchProgress] = []
        self._warned_of_unsigned = False
        self._catch_up = CatchUpLog(log)

    def add(self, batch: BatchProgress) -> None:
        """Records a finished batch."""
        self._gathered.append(batch)

    def log_if_due(self) -> None:
        """Logs the collected batches if a summary is due."""
        if self._verbose or self._logged_s is None or self._now_s() - self._logged_s >= PERIOD_S:
            self.flush()

    def flush(self) -> None:
        """Logs the collected batches."""
        batches, self._gathered = self._gathered, []
        if not batches:
            return
        self._logged_s = self._now_s()
        self._warn_of_unroutable(batches)
        self._warn_of_late(batches)
        self._warn_of_unsigned(batches)
        if self._verbose:
            for batch in batches:
                self._log.info("batch", **_one(batch))
        else:
            stood_s = self._stood_s()
            self._log.info("batches", **_several(batches), **({"stood_s": round(stood_s, 1)} if stood_s else {}))
        self._catch_up.note(batches, self._logged_s)

    def _warn_of_unroutable(self, batches: list[BatchProgress]) -> None:
        count = sum(batch.figures["unroutable"] for batch in batches)
        if count:
            named = next(batch.figures["unroutable_at"] for batch in batches if batch.figures["unroutable"])
            self._log.warning("events without a topic left out", count=count, at=named)

    def _warn_of_late(self, batches: list[BatchProgress]) -> None:
        """Warns that a producer still writes to a retired topic, which the source reads briefly after retirement."""
        if count := sum(batch.figures["late"] for batch in batches):
            self._log.warning("events of retired topics left out", count=count)

    def _warn_of_unsigned(self, batches: list[BatchProgress]) -> None:
        """Warns only once, because a client can write any number of unsigned records. They are all still counted."""
        if not self._warned_of_unsigned and sum(batch.figures["unsigned"] for batch in batches):
            self._warned_of_unsigned = True
            self._log.warning(
                "unsigned control records rejected",
                remedy="Give each subscriber a control_key from control_key_file, or find out which client writes to "
                "the control topic",
            )


def _sampling_fields(batches: list[BatchProgress]) -> dict[str, int]:
    """Returns the log fields for offset sampling.

    `look_ms` is the duration of the slowest sample in the last minute. `silent` is present if samples had to leave out
    unresponsive partitions, and counts them. The real-time order guarantee does not hold for those partitions.
    """
    highest = {name: max(float(batch.looks.get(name, 0)) for batch in batches) for name in ("longest_ms", "silent")}
    silent = {"silent": round(highest["silent"])} if highest["silent"] else {}
    return {"look_ms": round(highest["longest_ms"]), **silent}


def _one(batch: BatchProgress) -> dict[str, Any]:
    figures, durations_ms = batch.figures, batch.durations_ms
    return {
        **{name: figures[name] for name in ("batch", "events", "controls", "unroutable", "unsigned")},
        "g": _range(figures["g_first"], figures["g_last"]),
        **({"cuts": batch.cuts} if batch.cuts > 1 else {}),
        "trigger_ms": durations_ms.get("triggerExecution"),
        "plan_ms": durations_ms.get("queryPlanning"),
        "add_batch_ms": durations_ms.get("addBatch"),
        "log_ms": durations_ms.get("walCommit", 0) + durations_ms.get("commitOffsets", 0),
        "events_per_s": round(1000 * batch.trigger_events / max(1, durations_ms.get("triggerExecution", 0))),
        **_sampling_fields([batch]),
        "looks_share": round(float(batch.looks.get("share", 0)), 3),
    }


def _several(batches: list[BatchProgress]) -> dict[str, Any]:
    """Returns the fields of a summary. `trigger_ms` is the median batch duration and `longest_ms` the maximum."""
    triggers_ms = [batch.durations_ms.get("triggerExecution", 0) for batch in batches]
    return {
        "newest": batches[-1].figures["batch"],
        "count": len(batches),
        **{name: sum(batch.figures[name] for batch in batches) for name in ("events", "controls")},
        "g": _range(batches[0].figures["g_first"], batches[-1].figures["g_last"]),
        "trigger_ms": round(median(triggers_ms)),
        "longest_ms": max(triggers_ms),
        **_sampling_fields(batches),
    }


def _range(first: int, last: int) -> str:
    return f"{first}..{last}" if last >= first else "-"


class CatchUpLog:
    """Logs the progress through a backlog, from the source's count of the offsets that no batch has taken."""

    def __init__(self, log: Any) -> None:
        self._log = log
        self._lines: deque[tuple[float, int]] = deque(maxlen=_KEPT)
        """The time and the offsets left at the last lines. It is empty unless the job is catching up."""
        self._stamped = 0

    def note(self, batches: Sequence[BatchProgress], now_s: float) -> None:
        """Counts finished batches, and logs a line if one is due."""
        left = batches[-1].looks.get("left")
        sizes = [batch.figures["events"] for batch in batches]
        is_long = left is not None and left > _MIN_BATCHES * max(sizes) > 0
        if not (self._lines or is_long):
            return

        self._stamped += sum(sizes)
        if left == 0:
            self._log.info("caught up")
            self._lines.clear()
            self._stamped = 0
        elif left is not None and (not self._lines or now_s >= self._lines[-1][0] + PERIOD_S):
            done = f"{100 * self._stamped // (self._stamped + left)}%"
            self._log.info("catching up", done=done, events_left=left, time_left=self._time_left(left, now_s))
            self._lines.append((now_s, left))

    def _time_left(self, left: int, now_s: float) -> str:
        if not self._lines:
            return "unknown"
        since_s, former = self._lines[0]
        return duration(left * (now_s - since_s) / (former - left)) if left < former else "not gaining"
