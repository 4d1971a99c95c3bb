"""In-memory Kafka for simulations: partition logs, and a Transport whose polls are unfair in a seeded way."""

import random
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

import numpy as np
import numpy.typing as npt

from totalorder.errors import Error, EventsLost
from totalorder.kafka.transport import Partition, Record


@dataclass
class SimKafka:
    """Topics, partitions and records. An offset can be skipped (a transaction marker) or deleted (retention).

    A Partition without an id refers to the current topic of that name. One with an id may refer to a deleted topic.
    """

    topics: dict[str, int] = field(default_factory=dict)
    ids: dict[str, str] = field(default_factory=dict)
    policies: dict[str, str] = field(default_factory=dict)
    """The cleanup.policy of each topic for which it is not "delete". An empty string means that ACLs hide it."""
    made: int = 0
    """How many topics were created."""
    logs: dict[Partition, list[Record]] = field(default_factory=dict)
    ends: dict[Partition, int] = field(default_factory=dict)
    begins: dict[Partition, int] = field(default_factory=dict)
    held: dict[Partition, int] = field(default_factory=dict)
    """The first offset of each open transaction. Records from there on are invisible until it ends."""
    moment: int = 0
    """Logical time: the number of records written so far."""
    written: dict[tuple[Partition, int], int] = field(default_factory=dict)
    """The moment at which each record was written, keyed by (partition with id, offset)."""
    history: dict[Partition, list[Record]] = field(default_factory=dict)
    """All records that were ever readable, including deleted ones, keyed by partition with id."""

    def create(self, topic: str, partitions: int) -> None:
        """Create a topic, or add partitions to it."""
        self.topics[topic] = partitions
        if topic not in self.ids:
            self.made += 1
            self.ids[topic] = f"id{self.made}"

    def delete(self, topic: str) -> None:
        """Delete a topic and its records. The name can be reused."""
        del self.topics[topic], self.ids[topic]
        for known in (self.logs, self.ends, self.begins, self.held):
            for partition in [partition for partition in known if partition.topic == topic]:
                del known[partition]

    def has(self, partition: Partition) -> bool:
        """Whether the topic exists and has the partition's topic id."""
        return partition.topic in self.ids and partition.topic_id in ("", self.ids[partition.topic])

    def begin(self, partition: Partition) -> int:
        """Return the log start offset."""
        return self.begins.get(_named(partition), 0) if self.has(partition) else 0

    def end(self, partition: Partition) -> int:
        """Return the end offset as a read_committed consumer sees it."""
        named = _named(partition)
        return self.held.get(named, self.ends.get(named, 0)) if self.has(partition) else 0

    def append(
        self,
        partition: Partition,
        *,
        key: bytes | None = None,
        value: bytes | None = None,
        headers: Iterable[tuple[str, bytes | None]] = (),
        timestamp_ms: int = 0,
    ) -> int:
        """Writes a record; returns its offset."""
        assert partition.number < self.topics.get(partition.topic, 0), f"there is no {partition}"
        offset = self.ends.get(partition, 0)
        at = (partition.topic, partition.number, offset)
        record = Record(*at, key, value, tuple(headers), timestamp_ms, self.ids[partition.topic])
        self.logs.setdefault(partition, []).append(record)
        self.ends[partition] = offset + 1
        self.moment += 1
        self.written[record.at, offset] = self.moment
        self.history.setdefault(record.at, []).append(record)
        return offset

    def hold(self, partition: Partition) -> None:
        """Begin a transaction unless one is open."""
        self.held.setdefault(partition, self.ends.get(partition, 0))

    def release(self, partition: Partition, aborted: Callable[[Record], bool]) -> None:
        """End the transaction with a marker.

        The records selected by `aborted` are dropped and the rest become visible.
        """
        begin = self.held.pop(partition)
        kept = [record for record in self.logs.get(partition, []) if record.offset < begin or not aborted(record)]
        self.logs[partition] = kept
        full = partition._replace(topic_id=self.ids[partition.topic])
        before = [record for record in self.history.get(full, []) if record.offset < begin]
        self.history[full] = [*before, *(record for record in kept if record.offset >= begin)]
        self.moment += 1
        self.written |= {(record.at, record.offset): self.moment for record in kept if record.offset >= begin}
        self.skip(partition)

    def skip(self, partition: Partition, count: int = 1) -> None:
        """Add offsets that hold no record, like those of markers and aborted records."""
        self.ends[partition] = self.ends.get(partition, 0) + count

    def trim(self, partition: Partition, offset: int) -> None:
        """Retention removes everything before `offset`."""
        self.begins[partition] = max(self.begins.get(partition, 0), offset)
        self.logs[partition] = [record for record in self.logs.get(partition, []) if record.offset >= offset]

    def compact(self, partition: Partition, before: int | None = None) -> None:
        """Keep the last record of each key below `before`. Later records are too recent to be compacted."""
        log = self.logs.get(partition, [])
        old = [record for record in log if before is None or record.offset < before]
        last = {record.key: record.offset for record in old}
        kept = [record for record in old if last[record.key] == record.offset]
        self.logs[partition] = [*kept, *log[len(old) :]]

    def ever(self, partition: Partition) -> list[Record]:
        """Return all records that were ever readable in a partition.

        Without an id, use the current topic of that name.
        """
        id_ = partition.topic_id or self.ids.get(partition.topic, "")
        return self.history.get(partition._replace(topic_id=id_), [])

    def offsets_at(self, asked: Sequence[tuple[str, int]], time_ms: int) -> npt.NDArray[np.int64]:
        """Return each partition's first offset with at least this timestamp, or -1. Open transactions count."""
        logs = [self.logs.get(Partition(*at), []) for at in asked]
        return np.array([next((one.offset for one in log if one.timestamp_ms >= time_ms), -1) for log in logs])

    def records(self, partition: Partition, offset: int, count: int) -> list[Record]:
        """Up to `count` records from `offset` on."""
        log = self.logs.get(_named(partition), []) if self.has(partition) else []
        end = self.end(partition)
        first = bisect_left(log, offset, key=attrgetter("offset"))
        found = log[first : first + count]
        while found and found[-1].offset >= end:
            found.pop()
        return found


def _named(partition: Partition) -> Partition:
    return partition._replace(topic_id="")


class SimCrash(BaseException):
    """Raised to simulate that the process is killed."""


class SimTransport:
    """A Transport whose polls return a random number of records from a random choice of partitions.

    `on_poll` runs the rest of the simulation before each poll, so that a waiting caller gets its response. With
    `crash_in` = k, the k-th next poll or send kills the process; a send may crash before or after the write. `refused`
    maps topics to the errors that sends to them raise. `sent` lists the topics of all other sends in order.
    """

    def __init__(
        self,
        kafka: SimKafka,
        rng: random.Random,
        on_poll: Callable[[float], None],
        *,
        most: int = 4,
        fair: bool = False,
    ) -> None:
        self.kafka, self.rng, self.on_poll = kafka, rng, on_poll
        self.most, self.fair = most, fair
        self.positions: dict[Partition, int] = {}
        self.paused: set[Partition] = set()
        self.gone: list[Partition] = []
        self.holes: dict[Partition, int] = {}
        self.closed = False
        self.crash_in: int | None = None
        self.refused: Mapping[str, Error] = {}
        self.silent_s = 0.0
        self.sent: list[str] = []

    def partitions(self, topic: str, *, once: bool = False) -> int:  # noqa: ARG002
        return self.kafka.topics.get(topic, 0)

    def topic_id(self, topic: str) -> str:
        return self.kafka.ids.get(topic, "")

    def cleanup(self, topic: str) -> frozenset[str] | None:
        policy = self.kafka.policies.get(topic, "delete")
        return frozenset(policy.split(",")) if policy else None

    def beginning_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        return {partition: self.kafka.begin(partition) for partition in partitions}

    def end_offsets(self, partitions: Iterable[Partition], *, once: bool = False) -> dict[Partition, int]:  # noqa: ARG002
        return {partition: self.kafka.end(partition) for partition in partitions}

    def offsets_at(self, partitions: Iterable[Partition], time_ms: int) -> dict[Partition, int]:
        found = {at: int(self.kafka.offsets_at([at[:2]], time_ms)[0]) for at in partitions}
        return {at: offset for at, offset in found.items() if offset >= 0}

    def read(self, partition: Partition, offset: int) -> None:
        self.positions[partition] = offset
        self.paused.discard(partition)

    def stop(self, partition: Partition) -> None:
        self.positions.pop(partition, None)
        self.paused.discard(partition)

    def pause(self, partition: Partition) -> None:
        assert partition in self.positions, f"{partition} is paused but not assigned"
        self.paused.add(partition)

    def resume(self, partition: Partition) -> None:
        assert partition in self.positions, f"{partition} is resumed but not assigned"
        self.paused.discard(partition)

    def try_rest(self, log: Partition) -> bool:
        if is_at_end := self.kafka.has(log) and self.positions[log] == self.kafka.end(log):
            self.pause(log)
        return is_at_end

    def position(self, partition: Partition) -> int:
        return self.positions[partition]

    def poll(self, timeout_s: float) -> list[Record]:
        assert not self.closed
        if self._is_killed():
            raise SimCrash
        self.on_poll(timeout_s)
        found: list[Record] = []
        for partition in [partition for partition in self.positions if not self.kafka.has(partition)]:
            if partition.topic_id:
                self.stop(partition)
                self.gone.append(partition)
        partitions = [partition for partition in self.positions if partition not in self.paused]
        for partition in partitions:
            self._check_range(partition)
        self.rng.shuffle(partitions)
        for partition in partitions:
            if self.fair or self.rng.random() < 0.5:
                found += self._take(partition)
        return found

    def _check_range(self, partition: Partition) -> None:
        position = self.positions[partition]
        begin, end = self.kafka.begin(partition), self.kafka.end(partition)
        if not begin <= position <= end:
            gone = {partition.source: begin} if position < begin else None
            raise EventsLost(f"{partition}@{position} is not within {begin}..{end}", gone=gone)

    def _take(self, partition: Partition) -> list[Record]:
        position, end = self.positions[partition], self.kafka.end(partition)
        count = self.most if self.fair else self.rng.randint(1, self.most)
        records = self.kafka.records(partition, position, count)
        # A consumer also skips a gap at the end of the log.
        self.positions[partition] = records[-1].offset + 1 if len(records) == count else end
        if len(records) < (reached := self.positions[partition]) - position:
            ever = self.kafka.ever(partition)
            first, last = (bisect_left(ever, offset, key=attrgetter("offset")) for offset in (position, reached))
            self.holes |= {partition: reached} if last - first > len(records) else {}
        return [record._replace(topic_id=partition.topic_id) for record in records]

    def take_holes(self) -> dict[Partition, int]:
        found, self.holes = self.holes, {}
        return found

    def vanished(self) -> list[Partition]:
        found, self.gone = self.gone, []
        return found

    def at_ends(self) -> bool:
        """Whether every assigned partition has been read to its end."""
        return all(position >= self.kafka.end(at) for at, position in self.positions.items())

    def send(
        self,
        partition: Partition,
        key: bytes | None,
        value: bytes | None,
        *,
        headers: Sequence[tuple[str, bytes | None]] = (),
        timeout_s: float | None = None,  # noqa: ARG002
    ) -> int:
        assert not self.closed
        if partition.topic in self.refused:
            raise self.refused[partition.topic]
        killed = self._is_killed()
        if killed and self.rng.random() < 0.5:
            raise SimCrash
        offset = self.kafka.append(partition, key=key, value=value, headers=headers)
        self.sent.append(partition.topic)
        if killed:
            raise SimCrash
        return offset

    def _is_killed(self) -> bool:
        if self.crash_in is not None:
            self.crash_in -= 1
        return self.crash_in == 0

    def close(self) -> None:
        self.closed = True
