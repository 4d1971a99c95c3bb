"""The waits and worker processes that all benchmarks use."""

import os
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from totalorder.bench.harness.lifecycle import Resource, wait_until
from totalorder.bench.harness.usage import descendants
from totalorder.bench.harness.worker import Task
from totalorder.errors import Error
from totalorder.local.processes import StallTimer


def test_a_wait_ends_with_its_timeout_or_with_the_error_of_its_check():
    with pytest.raises(Error, match="Stamping took longer than 0 s"):
        wait_until(lambda: False, "Stamping", 0)
    with pytest.raises(ZeroDivisionError):
        wait_until(lambda: False, "Stamping", 0, check=lambda: 1 / 0)


def test_progress_restarts_a_stall_timer(monkeypatch):
    now = [0]
    monkeypatch.setattr("totalorder.local.processes.time", SimpleNamespace(monotonic=lambda: now[0]))
    timer, found = StallTimer(10), []
    for now[0], count in ((0, 0), (9, 0), (12, 1), (21, 1), (23, 1)):
        found.append(timer.has_stalled(count))
    assert found == [False, False, False, False, True]


def test_a_resource_that_fails_to_open_is_cleaned_up():
    closed = []

    class Failing(Resource):
        def _open(self, stack: ExitStack) -> None:
            stack.callback(closed.append, "broker")
            raise Error("no Spark")

    with pytest.raises(Error, match="no Spark"):
        Failing().__enter__()
    assert closed == ["broker"]


def test_a_task_returns_its_result_or_reports_its_failure():
    with Task(divmod, 7, 2) as good, Task(sys.exit, 1) as bad:
        assert good.pid in [process.pid for process in descendants(os.getpid())]
        assert good.receive("Dividing", 120) == (3, 1)
        with pytest.raises(Error, match="Worker process failed: Exiting"):
            bad.receive("Exiting", 120)
