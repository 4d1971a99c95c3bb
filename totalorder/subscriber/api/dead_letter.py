"""Writes and reads parked events: events that a handler failed on, moved to a dead-letter topic.

The record key identifies the subscriber and the event. Parking an event again after a crash therefore replaces the
earlier record, also under compaction, and a tombstone removes it. docs/reference/formats.md specifies the format.
"""

import json
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

from totalorder.errors import BrokerUnavailable, Error, SettingsError, WireError
from totalorder.kafka.topic_names import is_topic_name
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.names import DomainTopics, stamps_partition
from totalorder.sequencer.wire.safe_json import number, parse_json, text
from totalorder.subscriber.event import Event, Lost, describe_error
from totalorder.subscriber.monitoring.reporter import LOG

VERSION = 1
HEADER = "totalorder.parked"
KEY_HEADER = "totalorder.key"
NOTE_PREFIX = b"/replayed/"
"""What starts the key of a note that `parked replay` keeps on the topic. No subscriber id has a slash."""
_ANNOUNCEMENT_PREFIX = b"/parked/"
_MAX_BYTES = 1 << 20
"""The header's size limit, the same as a record's. Names and error text are bounded; each null header adds a number."""
_POLL_S = 0.2
_SILENT_POLLS = 300
Headers = tuple[tuple[str, bytes | None], ...]


@dataclass(frozen=True, kw_only=True)
class DeadLetterHeader:
    """The metadata of a parked event.

    `id` is the subscriber id, the location fields are as in Event, and times are milliseconds since the Unix epoch.
    `g` and `n` are 0 if the event was parked before its stamp.
    """

    domain: str
    id: str
    g: int
    n: int
    topic: str
    kafka_topic: str
    topic_id: str
    partition: int
    offset: int
    timestamp_ms: int
    attempts: int
    error: str
    parked_ms: int

    @property
    def key(self) -> bytes:
        """The key of the dead-letter record and of its tombstone."""
        return _key(self.id, self)

    @property
    def label(self) -> str:
        """The event's location, as `event_label` describes it."""
        record = f"{self.kafka_topic}[{self.partition}]@{self.offset}"
        return f"{self.topic}#{self.n} ({record}, g {self.g})" if self.g else f"{self.topic} ({record})"


def _key(subscriber: str, event: DeadLetterHeader | Event) -> bytes:
    return "/".join((subscriber, event.kafka_topic, event.topic_id, str(event.partition), str(event.offset))).encode()


_TEXTS = ("domain", "id", "topic", "kafka_topic", "topic_id", "error")


@dataclass(frozen=True, kw_only=True)
class ParkedEvent:
    """A parked event with its original key, value and headers."""

    about: DeadLetterHeader
    key: bytes | None
    value: bytes | None
    headers: Headers

    def written(self) -> tuple[bytes, list[tuple[str, bytes]]]:
        """Return the value and headers of the dead-letter record.

        Nulls are written as empty bytes: a null value would be a tombstone, and kafka-python cannot write null headers.
        """
        given = (*self.headers, (KEY_HEADER, self.key))
        nulls = [at for at, (_, value) in enumerate(given) if value is None]
        head = {"v": VERSION, **asdict(self.about), "null_value": self.value is None, "null_headers": nulls}
        packed = json.dumps(head, ensure_ascii=False, separators=(",", ":")).encode()
        return self.value or b"", [*((name, value or b"") for name, value in given), (HEADER, packed)]

    @classmethod
    def read(cls, record: Record) -> "ParkedEvent":
        """Decode a record that is not a tombstone. Raises WireError if it is not a parked event."""
        try:
            return cls._read(record)
        except ValueError as error:
            raise WireError(f"Not a parked event: {error}") from None

    @classmethod
    def _read(cls, record: Record) -> "ParkedEvent":
        if len(record.headers) < 2 or [name for name, _ in record.headers[-2:]] != [KEY_HEADER, HEADER]:
            raise ValueError(f"its last headers are not {KEY_HEADER} and {HEADER}")
        head = parse_json(record.headers[-1][1] or b"", _MAX_BYTES)
        if not isinstance(head, dict) or head.get("v") != VERSION:
            raise ValueError(f"its header {HEADER} is not of version {VERSION}")
        about = _about(head)
        if record.key != about.key:
            raise ValueError("its key does not match the event in its header")
        nulls = _nulls(head, record)
        given = [(name, None if at in nulls else value) for at, (name, value) in enumerate(record.headers[:-1])]
        value = None if head["null_value"] else record.value
        return cls(about=about, key=given[-1][1], value=value, headers=tuple(given[:-1]))


def _nulls(head: dict[str, Any], record: Record) -> set[int]:
    """Return the indexes of the null headers. Raises ValueError if anything marked as null is not empty."""
    is_null = head.get("null_value")
    nulls = head.get("null_headers")
    if type(is_null) is not bool or not isinstance(nulls, list) or not all(type(at) is int for at in nulls):
        raise ValueError(f"its header {HEADER} has no valid null_value and null_headers")
    written = dict(enumerate(value for _, value in record.headers[:-1]))
    if (is_null and record.value) or any(written.get(at) != b"" for at in nulls):
        raise ValueError(f"its header {HEADER} marks a non-empty field as null")
    return set(nulls)


def _about(head: dict[str, Any]) -> DeadLetterHeader:
    try:
        values = {name: text(head[name]) for name in _TEXTS}
        names = (name for name in DeadLetterHeader.__dataclass_fields__ if name not in _TEXTS)
        numbers = {name: (_time if name == "timestamp_ms" else number)(head[name]) for name in names}
    except KeyError as error:
        raise ValueError(f"its header {HEADER} lacks the field {error}") from None
    return DeadLetterHeader(**values, **numbers)  # type: ignore[arg-type]


def _time(value: object) -> int:
    """Validate a producer's timestamp, which may be negative: -1 for none, or a time before 1970."""
    if type(value) is not int:
        raise ValueError(f"{value!r:.60} is not a timestamp")
    return value


def announced_topic(key: bytes | None) -> str | None:
    """Return the dead-letter topic that a key of the positions topic names, or None for any other key."""
    if key is None or not key.startswith(_ANNOUNCEMENT_PREFIX):
        return None
    topic = key.removeprefix(_ANNOUNCEMENT_PREFIX).decode(errors="replace")
    return topic if is_topic_name(topic) else None


class SideReader(NamedTuple):
    """A Kafka client that may read the dead-letter topic. `poll_aside` polls it if it also reads other topics."""

    transport: Transport
    poll_aside: Callable[[str, float], list[Record]] | None = None


def _parked_keys(reader: SideReader, at: Partition, offsets: range, prefix: bytes) -> frozenset[bytes]:
    """Return the keys with a prefix whose last record is no tombstone. It keeps no payloads."""
    transport = reader.transport
    keys = set[bytes]()
    position = offsets.start
    silent_polls = 0
    transport.read(at, position)
    try:
        while position < offsets.stop:
            records = transport.poll(_POLL_S) if reader.poll_aside is None else reader.poll_aside(at.topic, _POLL_S)
            for record in records:
                if record.key is not None and record.key.startswith(prefix):
                    (keys.discard if record.value is None else keys.add)(record.key)

            before, position = position, transport.position(at)
            silent_polls = silent_polls + 1 if position == before else 0
            if silent_polls > _SILENT_POLLS:
                raise BrokerUnavailable(
                    f"Read timed out: the dead-letter topic {at.topic} returned no records before its end",
                    remedy="Check that the broker is healthy, and create a new Subscriber; nothing is lost",
                )
    finally:
        transport.stop(at)
    return frozenset(keys)


class DeadLetterWriter:
    """Parks one subscriber's events. It writes them all to one partition so that they stay in order."""

    def __init__(self, transport: Transport, *, domain: str, id: str, wall_clock: Callable[[], float]) -> None:  # noqa: A002
        self._transport = transport
        self._domain = domain
        self._id = id
        self._wall_clock = wall_clock
        self._at: Partition | None = None
        self._inherited: frozenset[bytes] | None = frozenset()
        """The keys of the id's parked events at `read_parked`, or None if ACLs hide them."""

    def open(self, topic: str, may_read: Callable[[str], bool]) -> None:
        """Select the dead-letter topic.

        Raises SettingsError if it is unsuitable, for example because the subscriber reads it or may read it later.
        """
        if not isinstance(topic, str) or not topic:
            raise SettingsError(
                f"Invalid dead-letter topic: park is {topic!r}", remedy="Pass the name of a Kafka topic"
            )
        if may_read(topic) or topic in DomainTopics(domain=self._domain).own():
            raise SettingsError(
                f"Invalid dead-letter topic: park is {topic!r}, which the subscriber reads or the domain writes",
                remedy="Use a dedicated topic",
            )

        count = self._transport.partitions(topic)
        if not count:
            raise SettingsError(
                f"Dead-letter topic does not exist: {topic!r}", remedy=f"totalorder parked create {topic}"
            )

        self._check_lasts(topic)
        self._announce(topic)
        self._at = Partition(topic, stamps_partition(self._id, count))

    def _announce(self, topic: str) -> None:
        """Name the topic in the positions topic, where `status` and `parked replay` find it."""
        positions = DomainTopics(domain=self._domain).positions
        if count := self._transport.partitions(positions):
            at = Partition(positions, stamps_partition(topic, count))
            self._transport.send(at, _ANNOUNCEMENT_PREFIX + topic.encode(), b"{}")

    def _check_lasts(self, topic: str) -> None:
        """Raise SettingsError unless the cleanup policy is exactly "compact"."""
        cleanup = self._transport.cleanup(topic)
        if cleanup is None:
            raise SettingsError(
                f"Cannot check the dead-letter topic: ACLs hide the cleanup.policy of {topic!r}. Unless it is "
                "compacted, parked events would expire unnoticed",
                remedy="Grant this user DescribeConfigs on the topic",
            )
        if cleanup != {"compact"}:
            raise SettingsError(
                f"Invalid dead-letter topic: park is {topic!r}, which is not compacted "
                f"(cleanup.policy={','.join(sorted(cleanup))}). It may hold ordinary events, and parked events would "
                "expire unnoticed",
                remedy="Create a dedicated topic: totalorder parked create NAME",
            )

    def read_parked(self, reading: Callable[[], AbstractContextManager[SideReader]]) -> None:
        """Find the events that are parked now. Call it once no previous process can park any more."""
        at = self._at
        transport = self._transport
        assert at is not None, "open() must be called before read_parked()"
        try:
            offsets = range(transport.beginning_offsets([at])[at], transport.end_offsets([at])[at])
            self._inherited = frozenset()
            if offsets:
                with reading() as reader:
                    self._inherited = _parked_keys(reader, at, offsets, f"{self._id}/".encode())
        except Error as error:
            from totalorder.kafka.errors import is_denied  # importing the library must not import a client

            if not is_denied(error):
                raise
            self._inherited = None
            LOG.warning(
                "ACLs forbid reading the dead-letter topic %r, so each redelivered event costs a write to it. Grant "
                "this user Read on the topic",
                at.topic,
            )

    def was_parked(self, event: Event) -> bool:
        """Return whether the event may have been parked at `read_parked`. Safe in any thread."""
        if self._inherited is None:
            return event.tag is not None
        return bool(self._inherited) and _key(self._id, event) in self._inherited

    def unpark(self, event: Event) -> None:
        """Delete the event's dead-letter record, if it has one."""
        assert self._at is not None, "open() must be called before unpark()"
        self._transport.send(self._at, _key(self._id, event), None)

    def park(self, event: Event | Lost, error: Exception, attempts: int) -> str:
        """Write the event to the dead-letter topic. Returns the record's location once it is durable."""
        assert self._at is not None, "open() must be called before park()"
        assert isinstance(event, Event), "a loss notice cannot be parked"

        names = ("g", "n", "topic", "kafka_topic", "topic_id", "partition", "offset", "timestamp_ms")
        about = DeadLetterHeader(
            domain=self._domain,
            id=self._id,
            attempts=attempts,
            error=describe_error(error),
            parked_ms=int(self._wall_clock() * 1000),
            **{name: getattr(event, name) for name in names},
        )
        parked = ParkedEvent(about=about, key=event.key, value=event.value, headers=event.headers)
        value, headers = parked.written()

        try:
            offset = self._transport.send(self._at, about.key, value, headers=headers)
        except BrokerUnavailable:
            raise
        except Error as refused:
            raise Error(
                f"Cannot park {about.label} on {self._at.topic}: {refused.what}",
                remedy="The event is not acknowledged. A parked record can be a few kB larger than its event, so "
                "increase the topic's max.message.bytes",
            ) from refused
        return f"{self._at.topic}[{self._at.number}]@{offset}"
