"""Converts Spark failures to totalorder errors. A worker's error travels as a line of JSON in Spark's message."""

import errno
import json
import math
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from py4j.protocol import Py4JError, Py4JNetworkError
from pyspark.errors import PySparkException

from totalorder import errors
from totalorder.common.defects import defect_in
from totalorder.errors import BrokerUnavailable, Defect, Error, EventsLost, StateError, TopicChanged
from totalorder.kafka.auth.history import REFUSED_REMEDY, is_transient_refusal
from totalorder.kafka.auth.java import java_failure

STOPPED = "The current batch is not committed and will run again after a restart"
"""Describes the state of a job that stopped because of a bug in totalorder."""
SESSION_ERRORS = (PySparkException, Py4JError, AttributeError, OSError)
"""What a call to Spark can raise. The last two come from a stopped session and from a JVM that has exited."""
_MARK = "totalorder-error "
_LINE = re.compile(re.escape(_MARK) + r"(\{.*\})")
_EVENTS_LOST = re.compile(r"KAFKA_DATA_LOSS|[Ss]ome data may have been|failOnDataLoss|OffsetOutOfRangeException")
_DAMAGED = re.compile(
    r"STREAMING_STATEFUL_OPERATOR|CANNOT_LOAD_STATE_STORE|CANNOT_READ_STREAMING_STATE|(?<!WRITE_)STATE_STORE|MALFORMED_LOG_FILE|MISSING_LOG"
    r"|Incomplete log file|malformed|SST|RocksDBException|CHECKSUM|[Cc]hecksum"
)
_NO_WORKER = re.compile(r"Python worker failed to connect back")
"""Spark gives the Python process of a new query 10 s to start, which a busy machine can exceed."""
_WORKER_KILLED = re.compile(r"Python worker exited unexpectedly \(crashed\)")
"""A worker was killed during a task. If it had failed by itself, it would have reported an error."""
_SOURCE_ENDED = re.compile(
    r"java\.(?:io|net)\.(?:EOFException|\w+: (?:Broken pipe|Connection reset))[^\n]*\n(?:[^\n]*\n){0,12}?"
    r"\s*at [\w.]*\.PythonStreamingSourceRunner\."
)
"""The JVM's stack trace when the source's process is killed. The closed socket is the only symptom."""
_ENDED = "The source's Python process exited unexpectedly"
_WORKER_ENDED = "A Spark Python worker exited unexpectedly"
_RETRIABLE = re.compile(
    r"org\.apache\.kafka\.common\.errors\.(Retriable|Timeout|Disconnect|Network|NotLeaderOrFollower|LeaderNotAvailable"
    r"|NotController|NotCoordinator|CoordinatorNotAvailable|CoordinatorLoadInProgress|NotEnoughReplicas\w*|KafkaStorage"
    r"|ReplicaNotAvailable|BrokerNotAvailable|FencedLeaderEpoch|UnknownLeaderEpoch|OffsetNotAvailable"
    r"|UnknownTopicOrPartition|UnknownTopicId|ConcurrentTransactions|ThrottlingQuotaExceeded)Exception"
    r"|Cannot fetch record for offset"
)
"""The exceptions that the Java Kafka client throws when its own retries time out, after a minute or two."""
_NO_BROKER = re.compile(
    r"TimeoutException|DisconnectException|[Tt]imed out|Failed to update metadata|No resolvable bootstrap urls"
    rf"|{_RETRIABLE.pattern}"
)
_REFUSED_LOGIN = re.compile(r"(?:SaslAuthenticationException|refused the login(?: of Spark's client)?): ([^\n]{1,300})")
STATE_TIMEOUT_S = 120.0
"""The timeout for a call to the state. The JVM's thread can die silently, for example when memory or disk is full."""
_STATE_SILENT = re.compile(r"stateful_processor_api_client\.py.*\n(?:[ \t].*\n)*TimeoutError")
_NO_MEMORY = re.compile(r"OutOfMemoryError|GC overhead limit")
_NO_ROOM = re.compile(r"No space left on device|Disk quota exceeded")
_UNWRITTEN = re.compile(r"CANNOT_WRITE_STATE_STORE")
"""Some of these failures do not state their cause."""
_AWAITED = "Exception thrown in awaitResult"
"""The whole message of the exception in which Spark wraps a failure of another thread."""
_CAUSE = re.compile(r"^Caused by: (.+)", re.MULTILINE)
_NO_ROOM_CODES = (errno.ENOSPC, errno.EDQUOT)
_FULL_BYTES = 16 << 20


class WorkerFailure(Exception):
    """Carries an Error from a Python worker to the driver. Spark preserves an exception's text but not its class."""

    def __init__(self, error: Error) -> None:
        public = next(kind.__name__ for kind in type(error).__mro__ if hasattr(errors, kind.__name__))
        content = {"error": public, "what": error.what, "remedy": error.remedy}
        super().__init__(_MARK + json.dumps(content))


@contextmanager
def for_the_driver() -> Iterator[None]:
    """Wraps an Error or a failed assertion in a worker, so that it survives the trip through Spark."""
    try:
        yield
    except Error as error:
        raise WorkerFailure(error) from error
    except AssertionError as error:
        if (defect := defect_in(error, stopped=STOPPED)) is None:
            raise
        raise WorkerFailure(defect) from error


def limit_state_calls(client: Any) -> None:
    """Sets a timeout on the connection of pyspark's state client, which would otherwise wait forever."""
    if (connection := getattr(client, "_client_socket", None)) is not None:
        connection.settimeout(STATE_TIMEOUT_S)


def failure_message(failure: BaseException) -> str:
    """Returns Spark's message for a failed query. A cause that only the JVM's stack trace shows is put first."""
    trace = getattr(getattr(failure, "_cause", None), "_stackTrace", "")
    if _SOURCE_ENDED.match(trace):
        return f"{_ENDED}\n{failure}"
    if no_room := _NO_ROOM.search(trace):
        return f"{no_room[0]}\n{failure}"
    if _AWAITED in str(failure) and (causes := _CAUSE.findall(trace)):
        return f"{causes[-1]}\n{failure}"
    return str(failure)


def is_refused_for_now(message: str, *, has_worked: bool) -> bool:
    """Returns whether a query failed because Kafka refused a login that may succeed later.

    The JVM and a new worker do not know of earlier logins. `has_worked` is whether the job has completed a batch.
    """
    found = _REFUSED_LOGIN.search(message)
    return found is not None and (has_worked or is_transient_refusal(found[1]))


def is_transient_failure(message: str) -> bool:
    """Returns whether a query failure is transient, so that a restart may help. `message` comes from `failure_message`.

    A killed source or worker counts as transient. Its replacement starts from Spark's log and Kafka, as it would if the
    whole job had been killed, and supersedes any cut that was published but never run.
    """
    if (ours := _LINE.search(message)) is not None:
        return isinstance(_ours(ours[1]), BrokerUnavailable | TopicChanged)
    lost = _EVENTS_LOST.search(message) or _DAMAGED.search(message)
    passing = message.startswith(_ENDED) or any(
        cause.search(message) for cause in (_NO_WORKER, _WORKER_KILLED, _RETRIABLE)
    )
    return lost is None and passing


def error_from(message: str, disks: Iterable[str] = ()) -> Error:
    """Converts the message of a failed query to a totalorder error. `disks` are the directories the job writes to."""
    if (found := _LINE.search(message)) is not None:
        return _ours(found[1])
    first = _first_line(message)
    if first == _ENDED:
        return _ended(first)
    if _NO_ROOM.search(message) or (_UNWRITTEN.search(message) and any(_free(disk) < _FULL_BYTES for disk in disks)):
        return no_room(first, disks)  # Check this first, because a full disk also causes the errors below.
    if (login := _REFUSED_LOGIN.search(message)) is not None and is_transient_refusal(login[1]):
        return BrokerUnavailable(f"Kafka refused the login of Spark's client: {login[1]}", remedy=REFUSED_REMEDY)
    if (refusal := java_failure(message)) is not None:
        return refusal
    if "Failed to find data source: kafka" in message:
        return errors.EnvironmentProblem(
            "The Spark session has no Kafka connector",
            remedy="Start it with the package spark-sql-kafka-0-10, or let the job start its own session",
        )
    if _EVENTS_LOST.search(message):
        return EventsLost(
            f"Records were removed before they were stamped: {first}",
            remedy="Nothing was skipped. Increase the retention, and start a new domain if the records are lost",
        )
    if _DAMAGED.search(message):
        return StateError(
            f"Spark cannot read the checkpoint: {first}",
            remedy="Restore the whole checkpoint from a backup, or rebuild it with `totalorder recover`. Never delete "
            "individual files from it",
        )
    if _NO_MEMORY.search(message):
        return Error(f"Spark's JVM ran out of memory: {first}", remedy="Give it more: --spark spark.driver.memory=4g")
    if _STATE_SILENT.search(message):
        return Error(
            f"Spark's state server did not respond within {STATE_TIMEOUT_S:g} s",
            remedy="Check the log for a JVM error, usually a lack of memory or disk space. It is safe to restart",
        )
    if _WORKER_KILLED.search(message):
        return _ended(_WORKER_ENDED)
    if _NO_BROKER.search(message):
        return BrokerUnavailable(f"The Kafka brokers stopped responding: {first}", remedy="Start the job again")
    return Error(f"The Spark query failed: {first}", remedy="The log has the full stack trace. It is safe to restart")


def log_trace(log: Any, message: str) -> None:
    """Logs Spark's full message for a failed query, unless it is an ordinary totalorder error.

    A Defect is logged too, for the bug report. Spark's own logging of query failures is turned off, because it would
    also print a stack trace for every ordinary error.
    """
    if (found := _LINE.search(message)) is None or isinstance(_ours(found[1]), Defect):
        log.error("spark failed", trace=message.partition("=== Streaming Query ===")[0])


def is_no_room(error: BaseException) -> bool:
    """Returns whether an operating system error means that a disk is full."""
    return isinstance(error, OSError) and error.errno in _NO_ROOM_CODES


def no_room(what: str, disks: Iterable[str]) -> Error:
    """Returns the error for a full disk, with the free space of each directory in `disks`."""
    free = [f"{_free(disk) / 1e6:,.1f} MB under {disk}" for disk in disks if Path(disk).exists()]
    now = f"; free now: {', '.join(free)}" if free else ""
    return Error(
        f"Disk is full: {what}{now}",
        remedy="Free some space and start the job again. The interrupted batch will run again, and nothing is lost",
    )


def explained(error: Exception, job: str, disks: Iterable[str] = ()) -> Error:
    """Converts any exception of a Spark job to a totalorder error. `disks` are the directories the job writes to."""
    if isinstance(error, Error):
        return error
    if (defect := defect_in(error, stopped=STOPPED)) is not None:
        return defect
    if is_no_room(error):
        return no_room(str(error), disks)
    if isinstance(error, Py4JNetworkError | ConnectionError) or type(error) is Py4JError or not has_message(error):
        return Error("Spark's JVM has exited", remedy="Check its log and its memory limit. It is safe to restart")
    if isinstance(error, PySparkException | Py4JError):
        return error_from(str(error), disks)
    return Error(f"Unexpected error in {job}: {type(error).__name__}: {error}", remedy="It is safe to restart")


def _ended(what: str) -> Error:
    return Error(what, remedy="Check the machine's memory: Linux kills processes if it runs out. It is safe to restart")


def _free(disk: str) -> float:
    """Returns the free bytes on a disk, or infinity if that cannot be determined."""
    try:
        return shutil.disk_usage(disk).free
    except OSError:
        return math.inf


def _ours(line: str) -> Error:
    content = json.loads(line)
    kind: type[Error] = getattr(errors, content["error"], Error)
    return kind(content["what"], remedy=content["remedy"])


def text_of(error: BaseException) -> str:
    """Returns the exception's message, or its class name if the message is unavailable."""
    return str(error) if has_message(error) else type(error).__name__


def has_message(error: BaseException) -> bool:
    """Returns whether the exception's message is available. A Java exception needs the JVM, which may have exited."""
    try:
        str(error)
    except Exception:
        return False
    return True


def _first_line(message: str) -> str:
    lines = [line.strip() for line in message.splitlines() if line.strip()]
    if any(_AWAITED in line for line in lines[:2]) and (causes := _CAUSE.findall(message)):
        return str(causes[-1][:500])
    if len(lines) > 1 and lines[0].startswith("An error occurred while calling"):  # py4j puts the cause on line 2.
        return lines[1].removeprefix(": ")[:500]
    if lines and lines[0].startswith("An exception was thrown from the Python worker"):  # A traceback follows.
        return lines[-1][:500]
    return lines[0][:500] if lines else "no reason given"
