"""Reads topics by id through a consumer that knows them by name.

If a topic is recreated, a fetch by name returns the new topic's records at the old topic's offsets. We therefore check
the id before reading a topic, and again after each such fetch before its records are used.
"""

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple, Protocol, Self

from totalorder.kafka.transport import Partition

CERTAIN_S = 3.0
"""How long a topic must be missing to count as deleted. One broker may learn of a topic later than another."""
RECHECK_S = 0.2


class NamedPartition(NamedTuple):
    """A partition identified by topic name only. It compares equal to a client's (topic, partition) tuple."""

    topic: str
    partition: int

    @classmethod
    def of(cls, partition: Partition) -> Self:
        """Drops the topic id from a partition."""
        return tuple.__new__(cls, (partition.topic, partition.number))  # twice as fast as calling the class


class AssignedConsumer(Protocol):
    """A consumer with manually assigned partitions, identified by topic name."""

    ids: dict[str, str]
    """Kafka's id of each topic read so far. A topic that is recreated under the same name gets a new id."""

    @property
    def next(self) -> Mapping[NamedPartition, int]:
        """For each partition being read, the offset after the last returned record."""
        ...

    def read(self, at: NamedPartition, offset: int) -> None:
        """Starts or restarts reading the partition at `offset`, unpaused."""
        ...

    def stop(self, at: NamedPartition) -> None:
        """Stops reading the partition."""
        ...

    def pause(self, at: NamedPartition) -> None:
        """Holds back the partition's records until `resume`."""
        ...

    def resume(self, at: NamedPartition) -> None:
        """Ends `pause`."""
        ...

    def is_paused(self, at: NamedPartition) -> bool:
        """Returns whether the partition is paused."""
        ...

    def position(self, at: NamedPartition) -> int:
        """Returns the next offset to read, past any trailing gap. Sends no request."""
        ...

    def positions_to_check(self) -> dict[NamedPartition, int]:
        """Returns the next fetch offset of each partition that has no buffered records."""
        ...


class TopicIdGuard:
    """Lets a consumer read a partition only while its topic has the expected id. `clock` returns seconds."""

    def __init__(self, reader: AssignedConsumer, clock: Callable[[], float]) -> None:
        self._reader, self._clock = reader, clock
        self._ids: dict[str, str] = {}
        """The id of each topic that is being read, by name."""
        self._waiting: dict[Partition, int] = {}
        """The partitions whose topic id is not yet confirmed, with their start offsets."""
        self._paused: set[Partition] = set()
        """The waiting partitions that are paused."""
        self._missed_since: dict[Partition, float] = {}
        self._vanished: list[Partition] = []
        self._ask_at = 0.0

    def id_of(self, name: str) -> str:
        """Returns the id of a topic that is being read, or "" if it is read by name only."""
        return self._ids.get(name, "")

    @property
    def is_waiting(self) -> bool:
        """Whether any partition waits for its topic id to be confirmed."""
        return bool(self._waiting)

    @property
    def due(self) -> set[str]:
        """The topics with waiting partitions, if it is time to request their ids."""
        return {at.topic for at in self._waiting} if self._waiting and self._clock() >= self._ask_at else set()

    @property
    def names(self) -> set[str]:
        """The names of all topics that are being read by id."""
        return {at.topic for at in self._reader.next} & self._ids.keys()

    def waiting_at(self, partition: Partition) -> int | None:
        """Returns the offset at which a partition waits for its topic id to be confirmed, or None if it does not."""
        return self._waiting.get(partition)

    def read(self, partition: Partition, offset: int) -> None:
        self._forget(partition)
        if self._ids.get(partition.topic) == partition.topic_id:
            self._reader.read(NamedPartition.of(partition), offset)
        else:
            self._waiting[partition] = offset
            self._ask_at = 0.0

    def stop(self, partition: Partition) -> None:
        self._forget(partition)
        if self._ids.get(partition.topic) == partition.topic_id:
            self._reader.stop(NamedPartition.of(partition))

    def pause(self, partition: Partition) -> None:
        if partition in self._waiting:
            self._paused.add(partition)
        elif self._ids.get(partition.topic) == partition.topic_id:
            self._reader.pause(NamedPartition.of(partition))

    def resume(self, partition: Partition) -> None:
        self._paused.discard(partition)
        if self._ids.get(partition.topic) == partition.topic_id:
            self._reader.resume(NamedPartition.of(partition))

    def vanished(self) -> list[Partition]:
        """Returns the partitions whose topic was deleted. Each is returned once."""
        found, self._vanished = self._vanished, []
        return found

    def compare(self, names: Collection[str], present: Mapping[str, str]) -> None:
        """Compares the expected ids of `names` with `present`, the ids of those topics that exist in Kafka.

        Partitions wait if their topic is missing or has another id. Waiting partitions whose id matches start reading.
        """
        for name in names:
            if name in self._ids and self._ids[name] != present.get(name):
                self._suspend(name)
        admitted = [at for at in self._waiting if at.topic in names and present.get(at.topic) == at.topic_id]
        for partition in admitted:
            self._admit(partition)
        for partition in [at for at in self._waiting if at.topic in names]:
            since = self._missed_since.setdefault(partition, self._clock())
            if self._clock() - since >= CERTAIN_S:
                self._forget(partition)
                self._vanished.append(partition)
        # Active topics are checked after each fetch. That must not postpone the check for other, waiting topics.
        if all(at.topic in names for at in self._waiting):
            self._ask_at = self._clock() + RECHECK_S

    def _admit(self, partition: Partition) -> None:
        offset, is_paused = self._waiting[partition], partition in self._paused
        self._forget(partition)
        self._ids[partition.topic] = partition.topic_id
        self._reader.read(NamedPartition.of(partition), offset)
        if is_paused:
            self._reader.pause(NamedPartition.of(partition))

    def _suspend(self, name: str) -> None:
        """Suspends the topic's partitions until it is certain whether the topic was deleted."""
        topic_id = self._ids.pop(name)
        for at in [at for at in self._reader.next if at.topic == name]:
            partition = Partition(at.topic, at.partition, topic_id)
            self._waiting[partition] = self._reader.next[at]
            if self._reader.is_paused(at):
                self._paused.add(partition)
            self._reader.stop(at)

    def _forget(self, partition: Partition) -> None:
        self._waiting.pop(partition, None)
        self._missed_since.pop(partition, None)
        self._paused.discard(partition)
