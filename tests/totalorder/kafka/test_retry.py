"""Transient errors are retried for a fixed time, regardless of the number of attempts."""

import threading
from pathlib import Path

import pytest
import structlog
from structlog.testing import capture_logs

from totalorder.config import make_settings
from totalorder.errors import BrokerUnavailable, Error
from totalorder.kafka import retry as patience
from totalorder.kafka.retry import BrokerMonitor, RetryDeadline, retry_until
from totalorder.streaming.driver import query_runner
from totalorder.streaming.runner import Sequencer

NO_WORKER = "org.apache.spark.SparkException: Python worker failed to connect back."


def test_deadline_expires_by_time_and_resets_after_a_success() -> None:
    patience = RetryDeadline(10)
    assert [patience.tolerates(at) for at in (100, 101, 110, 110.5)] == [True, True, True, False]
    assert (patience.lasts_s, patience.left_s) == (10.5, -0.5)
    patience.end()
    assert not patience.tried
    assert patience.tolerates(111)
    assert patience.lasts_s == 0


def test_failures_far_apart_reset_the_deadline_if_so_configured() -> None:
    for apart_s, borne_both in ((10, True), (30, False)):
        patience = RetryDeadline(10, apart_s=apart_s)
        assert [patience.tolerates(at) for at in (0, 21)] == [True, borne_both]


def unavailable() -> None:
    raise BrokerUnavailable("the broker at h:1 is stalled")


def test_outage_is_logged_at_its_start_and_end_and_has_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    with capture_logs() as logs:
        watch = BrokerMonitor(structlog.get_logger())
        assert not watch.is_unreachable
        assert [watch.answers(unavailable), watch.answers(unavailable)] == [False, False]
        assert watch.is_unreachable
        assert watch.answers(lambda: None)
        assert not watch.is_unreachable
        assert not watch.answers(unavailable)
    begins, ends = "the broker does not answer", "the broker answers again"
    assert [line["event"] for line in logs] == [begins, ends, begins]
    assert logs[0]["gives_up_in_s"] == patience.OUTAGE_S
    monkeypatch.setattr(patience, "OUTAGE_S", 0.0)
    watch = BrokerMonitor(structlog.get_logger())
    watch.answers(unavailable)
    with pytest.raises(BrokerUnavailable):
        watch.answers(unavailable)


def test_request_is_retried_until_the_timeout_or_a_stop() -> None:
    asked: list[int] = []

    def third() -> str:
        asked.append(1)
        if len(asked) < 3:
            unavailable()
        return "answer"

    assert retry_until(third, 60, threading.Event()) == "answer"
    with pytest.raises(BrokerUnavailable):
        retry_until(unavailable, 0, threading.Event())
    stopping = threading.Event()
    stopping.set()
    with pytest.raises(BrokerUnavailable):
        retry_until(unavailable, 60, stopping)


def test_a_worker_that_a_busy_machine_keeps_from_answering_is_tried_more_than_three_times(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(query_runner, "_RESTART_PAUSE_S", 0)
    sequencer = Sequencer(make_settings(topics=("a",), checkpoint_dir=str(tmp_path)))
    for _ in range(10):
        sequencer._runner.pause_or_raise(Error("no worker"), NO_WORKER)
    with pytest.raises(Error, match="else"):
        sequencer._runner.pause_or_raise(Error("something else"), "something else")
    sequencer._runner._restarts.bound_s = -1
    with pytest.raises(Error, match="no worker"):
        sequencer._runner.pause_or_raise(Error("no worker"), NO_WORKER)
