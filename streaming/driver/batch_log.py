"""Logs finished batches: a summary every few seconds, or one line per batch."""

import time
from collections.abc import Callable
from statistics import median
from typing import Any

from totalorder.streaming.query.progress import BatchProgress

PERIOD_S = 5.0
"""The minimum time between summaries. The first batch after a longer idle period is logged immediately."""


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
        "trigger_ms": durations_ms.get("triggerExecution"),
        "plan_ms": durations_ms.get("queryPlanning"),
        "add_batch_ms": durations_ms.get("addBatch"),
        "log_ms": durations_ms.get("walCommit", 0) + durations_ms.get("commitOffsets", 0),
        "events_per_s": round(1000 * figures["events"] / max(1, durations_ms.get("triggerExecution", 0))),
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
