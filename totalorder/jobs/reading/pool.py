"""Keeps readers open between batches. Spark reuses its Python workers, so their connections can be reused."""

from totalorder.jobs.reading.ranges import ReadPlan
from totalorder.jobs.reading.reader import RangeReader

MAX_READERS = 4
"""The maximum number of readers per process. The least recently used reader is closed first."""
_Key = tuple[str, frozenset[tuple[str, str]]]
_readers: dict[_Key, RangeReader] = {}


def of(plan: ReadPlan) -> RangeReader:
    """Returns this process's reader for the plan's connection settings. Raises SettingsError if they are invalid."""
    key = (plan.bootstrap_servers, frozenset(plan.kafka.items()))
    reader = _readers.pop(key, None)
    if reader is None:
        while len(_readers) >= MAX_READERS:
            _readers.pop(next(iter(_readers))).close()
        reader = RangeReader(plan.bootstrap_servers, plan.kafka, timeout_s=plan.silence_s)
    _readers[key] = reader  # The most recently used reader is last.
    return reader


def close() -> None:
    """Closes all readers of this process."""
    while _readers:
        _readers.popitem()[1].close()
