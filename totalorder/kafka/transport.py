"""The interface between the subscriber and a Kafka client.

It deliberately omits consumer groups, commits and offset resets. The subscriber chooses every partition and offset.
"""

from collections.abc import Collection, Iterable, Sequence
from itertools import repeat
from typing import NamedTuple, Protocol, Self

from totalorder.errors import EventsLost
from totalorder.sequencer.wire.stamps import Source


class NeedsRepair(EventsLost):
    """An event partition seems truncated, and no repair is recorded. Positions stay valid, so do not discard them."""


class Partition(NamedTuple):
    """A partition of the Kafka topic with this name and id. With an empty id, any topic of this name matches."""

    topic: str
    number: int
    topic_id: str = ""

    @classmethod
    def of(cls, source: Source) -> Self:
        """Converts an event source to a partition."""
        return cls(source.topic, source.partition, source.topic_id)

    @property
    def source(self) -> Source:
        """This partition as an event source."""
        return Source(self.topic, self.topic_id, self.number)


class Record(NamedTuple):
    """A Kafka record."""

    topic: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    timestamp_ms: int
    topic_id: str = ""
    """The topic id of the Partition that was passed to `read`."""

    @property
    def at(self) -> Partition:
        """The Partition that was passed to `read`."""
        return Partition(self.topic, self.partition, self.topic_id)


def headers_of(record: Record) -> dict[str, bytes]:
    """Returns the record's non-null headers by name."""
    return {name: value for name, value in record.headers if value is not None}


def records_of(at: tuple[str, int], topic_id: str, *columns: Iterable[object]) -> list[Record]:
    """Builds the records of one partition from equally long columns, `offset` to `timestamp_ms`.

    For many records this takes half the time of Record(...), which calls a Python function for each.
    """
    topic, partition = at
    rows = zip(repeat(topic), repeat(partition), *columns, repeat(topic_id), strict=False)
    return list(map(tuple.__new__, repeat(Record), rows))


class Transport(Protocol):
    """The operations that a subscriber needs from a Kafka client. Not thread-safe.

    Reads return committed records only. Every method has a time limit and raises BrokerUnavailable when an outage
    exceeds the transport's timeout. `poll` raises EventsLost if a requested record no longer exists. The exception is a
    deleted topic that is read by id, which `vanished` reports instead.
    """

    def partitions(self, topic: str, *, once: bool = False) -> int:
        """Returns a topic's partition count, or 0 if it does not exist. See `end_offsets` for `once`."""
        ...

    def topic_id(self, topic: str) -> str:
        """Returns Kafka's id of a topic, or "" if it does not exist. A recreated topic has a new id."""
        ...

    def cleanup(self, topic: str) -> frozenset[str] | None:
        """Returns an existing topic's cleanup policies ("delete", "compact" or both), or None if ACLs hide them."""
        ...

    def beginning_offsets(self, partitions: Collection[Partition]) -> dict[Partition, int]:
        """Returns the log start offset of each partition."""
        ...

    def end_offsets(self, partitions: Collection[Partition], *, once: bool = False) -> dict[Partition, int]:
        """Returns the offset after the last readable record of each partition.

        With `once`, raises BrokerUnavailable after a few seconds instead of retrying until the outage timeout.
        """
        ...

    def offsets_at(self, partitions: Collection[Partition], time_ms: int) -> dict[Partition, int]:
        """Returns the first offset with a timestamp of at least `time_ms`, for each partition that has one."""
        ...

    def read(self, partition: Partition, offset: int) -> None:
        """Assigns a partition, or seeks if it is already assigned, and reads it from `offset`, unpaused.

        If the partition has a topic id, records of a recreated topic with the same name are never returned.
        """
        ...

    def stop(self, partition: Partition) -> None:
        """Stops reading a partition. Does nothing if it is not being read."""
        ...

    def pause(self, partition: Partition) -> None:
        """Returns no more records of a partition until `resume`."""
        ...

    def resume(self, partition: Partition) -> None:
        """Ends `pause`."""
        ...

    def position(self, partition: Partition) -> int:
        """Returns the next offset to read from an assigned partition, past any trailing gap."""
        ...

    def poll(self, timeout_s: float) -> list[Record]:
        """Returns records, in offset order within each partition. Waits up to `timeout_s` for some.

        The caller owns the list and may empty it.
        """
        ...

    def vanished(self) -> list[Partition]:
        """Returns the partitions whose topic id no longer exists under that name, and stops reading them.

        Each is returned once, after its last record.
        """
        ...

    def send(
        self,
        partition: Partition,
        key: bytes | None,
        value: bytes | None,
        *,
        headers: Sequence[tuple[str, bytes | None]] = (),
        timeout_s: float | None = None,
    ) -> int:
        """Writes a record and returns its offset once it is durable.

        `timeout_s` replaces the outage timeout for this call. After BrokerUnavailable, the record may have been
        written. A later `poll` or `send` may still write it, but never after a newer record of its partition.
        """
        ...

    @property
    def silent_s(self) -> float:
        """How long brokers have been unreachable or have not accepted writes, or 0 if they are healthy."""
        ...

    def close(self) -> None:
        """Releases connections and threads. Further calls do nothing."""
        ...
