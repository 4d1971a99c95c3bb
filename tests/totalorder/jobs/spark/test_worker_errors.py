"""Tests how errors travel from a worker to the driver in Spark's messages."""

import re
import socket
import traceback
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import structlog
from pyspark.sql.streaming.stateful_processor_api_client import StatefulProcessorApiClient
from pyspark.sql.types import StructType
from structlog.testing import capture_logs

from totalorder.errors import BrokerUnavailable, Defect, Error, EventsLost, LimitExceeded, SettingsError, StateError
from totalorder.jobs.spark import worker_errors
from totalorder.jobs.spark.worker_errors import (
    WorkerFailure,
    error_from,
    explained,
    failure_message,
    is_refused_for_now,
    is_transient_failure,
    log_trace,
    text_of,
)

SPARK = "[STREAM_FAILED] Query [id = x] terminated with exception: Job aborted\nTraceback:\n  File x\n{}\n\tat java\n"


@pytest.mark.parametrize("kind", [Error, StateError, LimitExceeded, Defect])
def test_a_worker_error_keeps_its_type_message_and_remedy(kind: type[Error]) -> None:
    sent = kind('topic "ä"\nof two lines {x}', remedy="do this")
    found = error_from(SPARK.format(f"totalorder.jobs.spark.worker_errors.WorkerFailure: {WorkerFailure(sent)}"))
    assert type(found) is kind
    assert (found.what, found.remedy) == (sent.what, sent.remedy)


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("[KAFKA_DATA_LOSS.START_OFFSET_RESET] Some data may have been lost", EventsLost),
        ("[CANNOT_LOAD_STATE_STORE.UNCATEGORIZED] error", StateError),
        ("java.lang.IllegalStateException: Incomplete log file in the offset log", StateError),
        ("org.apache.kafka.common.errors.TimeoutException: Timed out waiting for a node assignment", BrokerUnavailable),
        ("org.apache.kafka.common.errors.NotLeaderOrFollowerException: not the leader", BrokerUnavailable),
        ("java.lang.OutOfMemoryError: Java heap space", Error),
        ("something else", Error),
    ],
)
def test_sparks_own_errors_become_ours(text: str, kind: type[Error]) -> None:
    found = error_from(SPARK.format(text))
    assert type(found) is kind
    assert "\n" not in str(found)


def test_the_whole_trace_of_what_is_no_error_of_ours_is_logged() -> None:
    ours, others = (SPARK.format(f"x: {what}") for what in (WorkerFailure(BrokerUnavailable("no broker")), "KeyError"))
    with capture_logs() as logs:
        log_trace(structlog.get_logger(), ours)
        log_trace(structlog.get_logger(), f"{others}\n=== Streaming Query ===\na plan")
    assert logs == [{"event": "spark failed", "log_level": "error", "trace": f"{others}\n"}]


def test_the_trace_of_a_defect_of_ours_which_is_to_be_reported_is_logged_too() -> None:
    ours = SPARK.format(f"x: {WorkerFailure(Defect('a state is broken'))}")
    assert not is_transient_failure(ours)
    with capture_logs() as logs:
        log_trace(structlog.get_logger(), ours)
    assert logs == [{"event": "spark failed", "log_level": "error", "trace": ours}]


def test_internal_assertion_is_reported_as_a_defect() -> None:
    ours: dict[str, Any] = {"__name__": "totalorder.told"}
    exec("def fail():\n    raise AssertionError('out of turn')", ours)
    with pytest.raises(AssertionError) as failed:
        ours["fail"]()
    found = explained(failed.value, "the sequencer")
    assert isinstance(found, Defect)
    assert "does not hold: out of turn" in str(found)
    assert "will run again after a restart" in str(found)
    assert type(explained(AssertionError("of theirs"), "the sequencer")) is Error


def test_an_empty_message() -> None:
    assert "no reason given" in str(error_from(""))


def test_a_jvm_out_of_memory_error_names_the_memory_setting() -> None:
    assert "spark.driver.memory" in str(error_from(SPARK.format("java.lang.OutOfMemoryError: Java heap space")))


@pytest.mark.parametrize("word", ["", "[CANNOT_LOAD_STATE_STORE.UNCATEGORIZED] ", "Incomplete log file "])
def test_full_disk_is_reported_instead_of_the_errors_that_it_causes(word: str, tmp_path: Path) -> None:
    text = SPARK.format(f"{word}java.io.IOException: No space left on device")
    found = error_from(text, (str(tmp_path), "/no/such"))
    assert type(found) is Error
    assert re.fullmatch(rf"Disk is full: .*; free now: [\d.,]+ MB under {tmp_path}", found.what)
    assert not is_transient_failure(text)


def test_a_state_that_cannot_be_written_is_not_a_damaged_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = SPARK.format("[CANNOT_WRITE_STATE_STORE.CANNOT_COMMIT] Error writing state store files")
    disks = (str(tmp_path), "/no/such")
    assert type(found := error_from(text, disks)) is Error
    assert "The Spark query failed" in found.what
    monkeypatch.setattr("totalorder.jobs.spark.worker_errors._FULL_BYTES", 1 << 62)
    assert error_from(text, disks).what.startswith("Disk is full")


def test_full_disk_is_detected_from_the_stack_trace_alone() -> None:
    failure = OfQuery("org.apache.spark.SparkException: x\nCaused by: java.io.IOException: No space left on device\n")
    assert error_from(failure_message(failure)).what == "Disk is full: No space left on device"


@pytest.mark.parametrize("name", ["Timeout", "Disconnect", "NotLeaderOrFollower", "NotEnoughReplicasAfterAppend"])
def test_broker_outage_or_leader_election_is_transient(name: str) -> None:
    text = SPARK.format(f"org.apache.kafka.common.errors.{name}Exception: words")
    assert is_transient_failure(text)
    assert not is_transient_failure(f"{text} KAFKA_DATA_LOSS")
    assert not is_transient_failure(f"{text} CANNOT_LOAD_STATE_STORE")


def test_exception_whose_str_fails_is_described_by_its_type() -> None:
    class OfJava(Exception):
        def __str__(self) -> str:
            raise ConnectionRefusedError

    assert text_of(OfJava()) == "OfJava"
    assert text_of(ValueError("x")) == "x"


def test_only_known_errors_are_transient() -> None:
    assert is_transient_failure(SPARK.format("org.apache.spark.SparkException: Python worker failed to connect back."))
    assert not is_transient_failure(SPARK.format("something else"))
    assert not is_transient_failure(SPARK.format(str(WorkerFailure(Error("Python worker failed to connect back")))))


class OfQuery(Exception):
    """A query failure as pyspark raises it, with the stack trace on its cause."""

    def __init__(self, trace: str) -> None:
        super().__init__(SPARK.format("(no cause message)"))
        self._cause = SimpleNamespace(_stackTrace=trace)


RUNNER = "\tat org.apache.spark.sql.execution.python.streaming.PythonStreamingSourceRunner.latestOffset(x.scala:235)\n"
READ = "\tat java.base/java.io.DataInputStream.readInt(DataInputStream.java:386)\n"


@pytest.mark.parametrize(
    "trace",
    [
        f"java.io.EOFException\n{READ}{RUNNER}",
        f"java.net.SocketException: Broken pipe\n{READ * 7}{RUNNER}",
        f"java.net.SocketException: Connection reset by peer\n{READ}{RUNNER}",
        f"java.io.IOException: Broken pipe\n{RUNNER}",
    ],
)
def test_killed_source_process_is_a_transient_error(trace: str) -> None:
    text = failure_message(OfQuery(trace))
    assert is_transient_failure(text)
    assert error_from(text).what == "The source's Python process exited unexpectedly"
    assert not is_transient_failure(f"{text} KAFKA_DATA_LOSS")


def test_killed_worker_is_a_transient_error() -> None:
    text = SPARK.format("org.apache.spark.SparkException: Python worker exited unexpectedly (crashed)")
    assert is_transient_failure(text)
    assert error_from(text).what == "A Spark Python worker exited unexpectedly"
    assert not is_transient_failure(f"{text} KAFKA_DATA_LOSS")
    assert not is_transient_failure(
        SPARK.format(str(WorkerFailure(Error("Python worker exited unexpectedly (crashed)"))))
    )


@pytest.mark.parametrize(
    "trace",
    [
        "",
        f"java.io.EOFException\n{READ}\tat org.apache.hadoop.fs.FSDataInputStream.readInt(x.java:1)\n",
        f"java.io.EOFException\n{READ * 13}{RUNNER}",
        f"org.apache.spark.api.python.PythonException: Traceback\njava.io.EOFException\n{RUNNER}",
    ],
)
def test_other_source_failures_are_not_transient(trace: str) -> None:
    text = failure_message(OfQuery(trace))
    assert text == SPARK.format("(no cause message)")
    assert not is_transient_failure(text)


def test_a_failure_without_a_cause_keeps_its_message() -> None:
    assert failure_message(ValueError("x")) == "x"


def test_a_state_server_that_does_not_respond_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_errors, "STATE_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = StatefulProcessorApiClient(silent.getsockname()[1], StructType())
        worker_errors.limit_state_calls(client)
        with pytest.raises(TimeoutError) as raised:
            client.remove_implicit_key()
        client.sockfile.close()
    message = "".join(traceback.format_exception(raised.value))
    assert str(error_from(message)).startswith("Spark's state server did not respond")


def test_a_failed_call_to_java_is_reported_with_its_cause() -> None:
    message = "An error occurred while calling o310.start.\n: java.io.IOException: no such bucket\n\tat a.B(B.java:1)"
    assert error_from(message).what == "The Spark query failed: java.io.IOException: no such bucket"


JAVA_REFUSAL = "org.apache.kafka.common.errors.SaslAuthenticationException: "


@pytest.mark.parametrize("reason", ["[4b1f]: Too many connects", "Cannot change principals during re-authentication"])
def test_a_refusal_that_is_not_about_the_credentials_is_transient(reason):
    text = SPARK.format(JAVA_REFUSAL + reason)
    assert is_refused_for_now(text, has_worked=False)
    assert isinstance(error_from(text), BrokerUnavailable)
    assert reason in error_from(text).what


@pytest.mark.parametrize(
    "cause",
    [
        f"{JAVA_REFUSAL}Invalid password",
        str(WorkerFailure(SettingsError("The Kafka broker at b:1 refused the login: Invalid password", remedy="Fix"))),
    ],
)
def test_a_wrong_password_is_transient_only_after_a_batch(cause):
    text = SPARK.format(cause)
    assert not is_refused_for_now(text, has_worked=False)
    assert not is_transient_failure(text)
    assert is_refused_for_now(text, has_worked=True)
    assert isinstance(error_from(text), SettingsError)
    assert not is_refused_for_now(SPARK.format("something else"), has_worked=True)


AWAITED = """org.apache.spark.SparkException: Exception thrown in awaitResult:
\tat org.apache.spark.util.ThreadUtils$.awaitResult(ThreadUtils.scala:359)
Caused by: org.apache.spark.SparkException: Job aborted due to stage failure
\tat org.apache.spark.rdd.RDD.iterator(RDD.scala:338)
Caused by: org.apache.kafka.common.KafkaException: Record batch for partition t-0 at offset 4 is invalid
"""


def test_a_failure_of_an_awaited_result_names_its_cause() -> None:
    of_query = Exception("[STREAM_FAILED] Query terminated with exception: Exception thrown in awaitResult:  SQLSTATE")
    of_query._cause = SimpleNamespace(_stackTrace=AWAITED)
    for message in (AWAITED, f"An error occurred while calling o1.getResult.\n: {AWAITED}", failure_message(of_query)):
        assert error_from(message).what.endswith(
            "KafkaException: Record batch for partition t-0 at offset 4 is invalid"
        )


def test_an_internal_error_arrives_as_its_public_class() -> None:
    class Internal(StateError):
        pass

    assert type(error_from(str(WorkerFailure(Internal("damaged"))))) is StateError
