"""Keeps Kafka consumers open between batches. Spark reuses its Python workers, so their connections can be reused."""

from collections.abc import Mapping
from functools import cache

import structlog
from confluent_kafka import KafkaException

from totalorder.errors import EnvironmentProblem, SettingsError
from totalorder.jobs.reading.fallback import PythonRangeReader
from totalorder.jobs.reading.ranges import ReadPlan
from totalorder.jobs.reading.records import RangeReader
from totalorder.kafka.librdkafka.config import consumer_settings
from totalorder.kafka.librdkafka.defaults import DECIDED
from totalorder.kafka.librdkafka.version import require_supported

MAX_READERS = 4
"""The maximum number of readers per process. The least recently used reader is closed first."""
_DEFAULTS = {
    # A fetch that waits at the end of a partition blocks the next fetch on the same connection.
    "fetch.wait.max.ms": "5",
    "fetch.queue.backoff.ms": "5",
    "fetch.error.backoff.ms": "50",
    "reconnect.backoff.max.ms": "1000",
    # These two settings limit the prefetched data across all partitions.
    "queued.max.messages.kbytes": "16384",
    "fetch.max.bytes": "8388608",
    "max.partition.fetch.bytes": "2097152",
    "check.crcs": "true",
    "receive.message.max.bytes": "1000000000",  # This must exceed any value of fetch.max.bytes.
}
_DECIDED = DECIDED | {"log_level": "0"}  # Client errors are reported in the timeout error instead of being logged.
_Key = tuple[str, frozenset[tuple[str, str]]]
_readers: dict[_Key, RangeReader] = {}


def of(plan: ReadPlan) -> RangeReader:
    """Returns this process's reader for the plan's connection settings. Raises SettingsError if they are invalid."""
    key = (plan.bootstrap_servers, frozenset(plan.kafka.items()))
    reader = _readers.pop(key, None)
    if reader is None:
        while len(_readers) >= MAX_READERS:
            _readers.pop(next(iter(_readers))).close()
        reader = make(client_settings(plan.bootstrap_servers, plan.kafka))
    _readers[key] = reader  # The most recently used reader is last.
    return reader


def client_settings(bootstrap_servers: str, kafka: Mapping[str, str]) -> dict[str, str]:
    """Returns the librdkafka settings for a reader. Raises SettingsError or EnvironmentProblem."""
    require_supported()
    return {**_DEFAULTS, **consumer_settings(bootstrap_servers, kafka), **_DECIDED}


def make(settings: Mapping[str, str]) -> RangeReader:
    """Creates a native reader, or a Python reader if librdkafka cannot be called directly."""
    if is_fast():
        from totalorder.jobs.reading.native import NativeRangeReader

        return NativeRangeReader(settings)
    return plain(settings)


def plain(settings: Mapping[str, str]) -> RangeReader:
    """Creates a Python reader. Raises SettingsError if librdkafka rejects the settings."""
    try:
        return PythonRangeReader(settings)
    except KafkaException as error:
        raise SettingsError(f"librdkafka rejected its settings: {error}", remedy="Fix the Kafka settings") from error


@cache
def is_fast() -> bool:
    """Returns whether compiled code can call librdkafka directly. If it cannot, logs one warning."""
    try:
        from totalorder.kafka.librdkafka import ffi_columns

        ffi_columns.warm()
    except (EnvironmentProblem, ImportError) as error:
        structlog.get_logger().warning("using the slower Python reader for events", reason=str(error))
        return False
    return True


def close() -> None:
    """Closes all readers of this process."""
    while _readers:
        _readers.popitem()[1].close()
