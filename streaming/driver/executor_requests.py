"""Requests executors during a backlog, if dynamic allocation is on (ADR 113).

Spark itself requests one only after tasks have waited for a second without a break, and withdraws the request when the
stage ends. The job's stages are shorter than that. Spark still removes the executors that become idle.
"""

import math
from typing import Any

from pyspark import SparkContext

from totalorder.jobs.spark.cores import count_cores
from totalorder.sequencer.wire.limits import MAX_CUTS_PER_TRIGGER

_TRIGGERS = 3
"""A backlog gets executors once this many triggers have had more cuts than there are cores."""
_CALM_S = 10.0
"""The backlog is over after this long without such a trigger."""


class ExecutorRequests:
    """Doubles the executors while a backlog lasts, up to a core for each cut of the largest trigger."""

    def __init__(self, context: SparkContext) -> None:
        self._context = context
        self._triggers, self._waited_s = 0, -math.inf

    def note_trigger(self, cuts: int, now_s: float) -> None:
        """Notes a trigger of several cuts, and requests executors if they are due."""
        if cuts <= (cores := count_cores(self._context)):
            return
        self._triggers, self._waited_s = self._triggers + 1, now_s
        if self._triggers >= _TRIGGERS:
            executors = self._executors()
            self._request(min(2 * executors, math.ceil(executors * MAX_CUTS_PER_TRIGGER / cores)))

    def withdraw_if_calm(self, now_s: float) -> None:
        """Withdraws what the cluster has not granted by the end of the backlog."""
        if now_s >= self._waited_s + _CALM_S:
            was_requested, self._triggers = self._triggers >= _TRIGGERS, 0
            if was_requested:
                self._request(self._executors())

    def _executors(self) -> int:
        java: Any = self._context._jsc
        return max(1, len(java.statusTracker().getExecutorInfos()) - 1)  # The list includes the driver.

    def _request(self, total: int) -> None:
        context: Any = self._context
        least = int(context._conf.get("spark.dynamicAllocation.minExecutors") or 0)
        most = int(context._conf.get("spark.dynamicAllocation.maxExecutors") or max(least, total))
        no_locality = 0, context._jvm.PythonUtils.toScalaMap({})
        context._jsc.sc().requestTotalExecutors(min(max(least, total), most), *no_locality)
