"""Reads, appends to, verifies and trims the domain's Kafka topics."""

import hashlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

from totalorder.config import Settings
from totalorder.errors import PreflightFailed, StateError
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.log.reader import LogReader, Ranges
from totalorder.kafka.log.writer import LogWriter
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Record
from totalorder.upgrade.conversion import NewRecord

_IN_FLIGHT, _IN_FLIGHT_BYTES = 1_000, 16_000_000
"""A copy waits for the broker after this many records or bytes."""
_STOP_ALL = "Stop the domain's job and all its subscribers, and run this command again"


@dataclass
class Checksum:
    """The number and hash of a sequence of records."""

    count: int = 0
    _hash: Any = field(default_factory=hashlib.blake2b)

    def add(self, record: NewRecord | Record) -> None:
        """Adds the next record."""
        self.count += 1
        self._hash.update(repr((record.key, tuple(record.headers), len(record.value or b""))).encode())
        self._hash.update(record.value or b"")

    def matches(self, other: "Checksum") -> bool:
        """Returns whether both cover the same records."""
        return bool(self._hash.digest() == other._hash.digest())


class Logs:
    """The domain's topics. Call `close` afterwards. Every method can raise BrokerUnavailable."""

    def __init__(self, settings: Settings) -> None:
        self._settings, self._names = settings, settings.own_topics
        self._reader, self.topics = LogReader.of(settings), TopicAdmin(settings)  # The reader connects on first use.

    def __enter__(self) -> "Logs":
        return self

    def __exit__(self, *_: object) -> None:
        self._reader.close()
        self.topics.close()

    def require(self, topic_ids: Mapping[str, str]) -> None:
        """Raises PreflightFailed unless Kafka has these topics with these ids."""
        present = self.topics.ids(topic_ids)
        if changed := sorted(name for name, topic_id in topic_ids.items() if present.get(name) != topic_id):
            raise PreflightFailed(
                f"Topics do not match the checkpoint: {', '.join(changed)} on {self._settings.bootstrap_servers} "
                "were deleted or recreated",
                remedy="Check --bootstrap-servers and --checkpoint-dir",
            )

    def ranges(self, *topics: str) -> Ranges:
        """Returns the offset range of each partition of those topics that exist."""
        return {
            NamedPartition(name, partition): (facts.earliest[partition], end)
            for name, facts in self.topics.facts(topics).items()
            for partition, end in sorted(facts.latest.items())
        }

    def read(self, ranges: Ranges) -> Iterator[Record]:
        """Yields the committed records of the ranges. Starting another read ends this one."""
        return self._reader.records(ranges)

    def append(self, at: NamedPartition, records: Iterable[NewRecord]) -> Checksum:
        """Writes records to a partition, and returns once the broker has acknowledged all of them."""
        checksum, held_bytes = Checksum(), 0
        with closing(LogWriter.of(self._settings, at.topic, at.partition)) as writer:
            for record in records:
                checksum.add(record)
                writer.send(record.value, record.headers, record.key)
                held_bytes += len(record.value)
                if checksum.count % _IN_FLIGHT == 0 or held_bytes >= _IN_FLIGHT_BYTES:
                    writer.await_acknowledged(self._settings.broker_timeout_s)
                    held_bytes = 0
            writer.await_acknowledged(self._settings.broker_timeout_s)
        return checksum

    def verify(self, at: NamedPartition, start: int, written: Checksum, check: Callable[[Record], object]) -> None:
        """Raises StateError unless the partition has exactly the written records from `start` on.

        `check` is called with each record.
        """
        end, found = self._reader.ends([at])[at], Checksum()
        if end == start + written.count:
            for record in self.read({at: (start, end)}):
                found.add(record)
                check(record)
        if end != start + written.count or not found.matches(written):
            raise StateError(
                f"Domain is still active: another client wrote to {at.topic}[{at.partition}] during the upgrade",
                remedy=f"No old record was deleted. {_STOP_ALL}",
            )

    def require_quiet(self, before: Ranges, settle_s: float) -> None:
        """Waits for `settle_s`, and raises StateError if one of the partitions has grown since `before`."""
        time.sleep(settle_s)
        ends = self._reader.ends(list(before))
        if grown := sorted({at.topic for at, (_, end) in before.items() if ends[at] != end}):
            raise StateError(f"Domain is still active: {', '.join(grown)} received new records", remedy=_STOP_ALL)

    def set_compaction(self, *, enabled: bool, check: bool = False) -> None:
        """Switches compaction of the grants and positions topics. With `check`, the broker only validates the request.

        Compaction would replace old records with their unverified copies, and it forbids deleting records. The
        retention settings have no effect on a compacted topic, so they stay unlimited afterwards.
        """
        configs = {"cleanup.policy": "compact" if enabled else "delete", "retention.ms": "-1", "retention.bytes": "-1"}
        names = (self._names.grants, self._names.positions)
        for name, reason in self.topics.set_configs(names, configs, check=check).items():
            raise PreflightFailed(
                f"Cannot change the configuration of {name}: {reason}",
                remedy="Run this command as a principal that has AlterConfigs on the domain's topics",
            )
        deadline = time.monotonic() + self._settings.broker_timeout_s
        while not check and set(self.topics.policies(names).values()) != {configs["cleanup.policy"]}:
            if time.monotonic() > deadline:
                raise StateError("Topic configuration did not take effect", remedy="It is safe to try again")
            time.sleep(0.05)

    def trim(self, topic: str, starts: Sequence[int]) -> None:
        """Deletes the records before the given offset in each partition of a topic."""
        for (_, partition), (begin, _) in self.ranges(topic).items():
            if begin < starts[partition]:
                self.topics.trim(topic, starts[partition], partition)
