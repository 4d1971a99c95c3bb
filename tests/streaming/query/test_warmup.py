"""Tests that the log message for slow Python workers mentions compiling only if the kernel is not cached."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs
from waiting import wait_until

from totalorder.common import wait_notice
from totalorder.sequencer import kernel
from totalorder.streaming.query import warmup


def test_a_kernel_is_kept_where_an_earlier_process_compiled_it(tmp_path: Path) -> None:
    kernel.warm()
    assert warmup.is_kept()
    asked = "from totalorder.streaming.query import warmup; print(warmup.is_kept())"
    said = subprocess.run(
        [sys.executable, "-c", asked],
        env=os.environ | {"NUMBA_CACHE_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=True,
        timeout=120,
    ).stdout
    assert said == "False\n", "a new cache directory has no kernel"


class SlowSpark:
    """A fake session whose workers respond only after the message about the long wait has been logged."""

    def __init__(self, logs: list[Any], have_decoder: tuple[bool, ...] = (True, True)) -> None:
        self._logs, self._have_decoder = logs, have_decoder
        self.sparkContext = self

    def range(self, *_: int, numSlices: int) -> "SlowSpark":  # noqa: N803
        assert numSlices == 2
        return self

    def map(self, _: object) -> "SlowSpark":
        return self

    def collect(self) -> tuple[bool, ...]:
        wait_until(lambda: bool(self._logs), "a log line about the wait")
        return self._have_decoder


@pytest.mark.parametrize(("kept", "word"), [(True, warmup.STARTING), (False, warmup.COMPILING)])
def test_compilation_is_logged_only_if_the_kernel_is_not_cached(
    kept: bool, word: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wait_notice, "LONG_S", 0.01)
    monkeypatch.setattr(warmup, "count_cores", lambda _: 2)
    monkeypatch.setattr(warmup, "is_kept", lambda: kept)
    with capture_logs() as logs:
        warmup.warm(SlowSpark(logs))  # type: ignore[arg-type]
    assert [line["event"] for line in logs] == [word]
    assert ("compiling" in word) is not kept


def test_the_driver_warns_if_any_executor_lacks_the_compiled_decoder(monkeypatch):
    monkeypatch.setattr(wait_notice, "LONG_S", 0.01)
    monkeypatch.setattr(warmup, "count_cores", lambda _: 2)
    with capture_logs() as logs:
        warmup.warm(SlowSpark(logs, (True, False)))
    assert [line["event"] for line in logs[1:]] == [warmup.NOT_COMPILED]
