"""Tests that a job that cannot start, or whose JVM exits, reports the real cause even if its shutdown fails too."""

import errno
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from py4j.protocol import Py4JError
from structlog.testing import capture_logs

from totalorder.config import make_settings
from totalorder.errors import Error, SettingsError
from totalorder.jobs.spark.worker_errors import error_from, explained
from totalorder.jobs.storage.files import LocalStore
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.streaming.driver import query_runner
from totalorder.streaming.runner import Sequencer


class OfJava(Py4JError):  # type: ignore[misc]
    """An error that gets its message from the JVM, as py4j's errors do."""

    java_runs = True

    def __str__(self) -> str:
        if not self.java_runs:
            raise ConnectionRefusedError("[Errno 111] Connection refused")
        return "java.lang.OutOfMemoryError: Java heap space"


@pytest.fixture
def sequencer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Sequencer:
    """A job that cannot start, and whose JVM exits during its clean-up."""

    class Failing(Sequencer):
        def _prepare(self) -> None:
            raise OfJava

        def _stop_query(self) -> None:
            OfJava.java_runs = False
            raise OfJava

    monkeypatch.setattr(OfJava, "java_runs", True)
    return Failing(make_settings(topics=("a",), checkpoint_dir=str(tmp_path)))


def test_a_start_that_fails_is_explained_before_java_is_ended(sequencer: Sequencer) -> None:
    with capture_logs() as logs, pytest.raises(Error, match=r"JVM ran out of memory: .*OutOfMemoryError"):
        sequencer.start()
    assert [line["event"] for line in logs] == ["while stopping", "sequencer stopped"]
    assert sequencer.wait(0) is True


def test_a_start_failure_after_a_stop_request_counts_as_a_stop(sequencer: Sequencer) -> None:
    sequencer.request_stop()
    with capture_logs() as logs:
        sequencer.start()
    assert logs[-1] == {
        "event": "stopped before it was ready",
        "log_level": "warning",
        "domain": sequencer.settings.domain,
        "reason": "Spark's JVM ran out of memory: java.lang.OutOfMemoryError: Java heap space",
    }
    assert sequencer.wait(0) is True


def test_failed_cleanup_hides_no_error_and_skips_no_later_step(sequencer: Sequencer) -> None:
    ended = []
    sequencer._ends.append(("unlock", lambda: ended.append("unlocked")))
    with capture_logs():
        sequencer._release()
    assert ended == ["unlocked"]


def test_enospc_is_explained_as_a_full_disk(tmp_path: Path) -> None:
    told = explained(OSError(errno.ENOSPC, "No space left on device", "x"), "the sequencer", (str(tmp_path),))
    assert told.what.startswith("Disk is full: [Errno 28] No space left on device: 'x'; free now: ")


class NoWorker(Py4JError):  # type: ignore[misc]
    """The error that warming up Spark's workers raises on a busy machine."""

    def __str__(self) -> str:
        return "org.apache.spark.SparkException: Python worker failed to connect back."


@pytest.fixture
def begin(sequencer: Sequencer, monkeypatch: pytest.MonkeyPatch) -> Callable[[type[Exception]], None]:
    """Returns a function that makes the job start a query that fails with the given error."""

    def run(error: type[Exception]) -> None:
        monkeypatch.setattr("totalorder.streaming.query.plan.start_query", lambda *_, **__: _raise(error))
        record = DomainRecord.begin(sequencer.settings, topics=[], own_ids={})
        store = LocalStore(Path(sequencer.settings.checkpoint_dir))
        sequencer._keeper = SimpleNamespace(record=record, store=store, written=None)  # type: ignore[assignment]
        sequencer._spark = object()  # type: ignore[assignment]
        with capture_logs():
            sequencer._start_query()

    return run


def _raise(error: type[Exception]) -> None:
    raise error


def test_a_query_that_cannot_be_started_is_explained_before_it_is_stopped(
    begin: Callable[[type[Exception]], None],
) -> None:
    with pytest.raises(Error, match="JVM ran out of memory"):
        begin(OfJava)


def test_workers_that_are_slow_to_be_warmed_are_waited_for(
    begin: Callable[[type[Exception]], None], sequencer: Sequencer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query_runner, "_RESTART_PAUSE_S", 0)
    for _ in range(5):
        begin(NoWorker)
        assert not sequencer._is_running()


def test_unsupported_kafka_reader_settings_are_refused_before_startup(tmp_path: Path) -> None:
    given = make_settings(topics=("a",), checkpoint_dir=str(tmp_path), kafka={"ssl.truststore.location": "/trust.jks"})
    with pytest.raises(SettingsError, match=r"trust\.jks is not marked as PEM or PKCS12"):
        Sequencer(given).start()


def test_a_refused_login_restarts_the_query_only_after_a_batch(tmp_path, monkeypatch):
    monkeypatch.setattr(query_runner, "_RESTART_PAUSE_S", 0)
    job = Sequencer(make_settings(topics=("a",), checkpoint_dir=str(tmp_path)))
    text = "org.apache.kafka.common.errors.SaslAuthenticationException: Access denied"
    with pytest.raises(SettingsError, match="Access denied"):
        job._runner.pause_or_raise(error_from(text), text)
    job._runner._has_worked = True
    with capture_logs() as logs:
        job._runner.pause_or_raise(error_from(text), text)
    assert [line["event"] for line in logs] == ["starting the query again"]
