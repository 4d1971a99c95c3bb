"""Makes `totalorder parked replay` publish an event once, however many subscribers have parked it (docs/adr/0090).

The dead-letter topic keeps a note for each event and target topic. A replay writes it before it publishes, and again
afterwards. If only the first write is there, the target shows whether the copy exists.
"""

import json
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from typing import NamedTuple, Self

from totalorder.cli.replay_targets import Target
from totalorder.errors import Error, SettingsError
from totalorder.kafka.errors import is_denied
from totalorder.kafka.scan import records_of
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.safe_json import number, parse_json
from totalorder.subscriber.api.dead_letter import NOTE_PREFIX, ParkedEvent, announced_topic

_VERSION = 1
_MAX_NOTE_BYTES = 1_024


class _Note(NamedTuple):
    """Where the copy is. Until `published`, it is at this offset or a later one, if it exists."""

    partition: int
    offset: int
    published: bool

    def encode(self) -> bytes:
        return json.dumps({"v": _VERSION, **self._asdict()}, separators=(",", ":")).encode()

    @classmethod
    def of(cls, record: Record) -> Self | None:
        """Returns None for any other record."""
        if not (record.key or b"").startswith(NOTE_PREFIX):
            return None
        with suppress(ValueError, KeyError, TypeError):
            fields = parse_json(record.value or b"", _MAX_NOTE_BYTES)
            return cls(number(fields["partition"]), number(fields["offset"]), fields["published"] is True)
        return None


class Copy(NamedTuple):
    """The record that a replay has published. `is_new` is false if an earlier replay did that."""

    at: Partition
    offset: int
    is_new: bool


class ReplayLog:
    """The notes of a dead-letter topic, and of the other dead-letter topics of these domains."""

    def __init__(self, transport: Transport, topic: str, domains: Iterable[str]) -> None:
        self._transport = transport
        self._at = Partition(topic, 0)
        self._notes: dict[bytes | None, _Note] = {}
        self._next_offset: int | None = None
        """Where the notes of this topic continue."""

        others = {other for domain in domains for other in self._dead_letter_topics(domain)}
        for other in sorted(others - {topic}):
            with _unless_denied(other):
                self._read_other(other)
        self._read_own()

    def publish(self, parked: ParkedEvent, target: Target) -> Copy:
        """Publishes an event that has no `earlier_copy`."""
        key = _key(parked, target)
        self._claim(key, parked, target.at)
        offset = self._transport.send(target.at, parked.key, parked.value, headers=target.headers)
        self._write(key, _Note(target.at.number, offset, published=True))
        return Copy(target.at, offset, is_new=True)

    def earlier_copy(self, parked: ParkedEvent, target: Target) -> Copy | None:
        """Returns the copy that a replay has already published to that topic, if any."""
        key = _key(parked, target)
        if (note := self._notes.get(key)) is None:
            return None
        at = Partition(target.at.topic, note.partition)
        if note.published:
            return Copy(at, note.offset, is_new=False)

        # A replay was interrupted, before or after it published.
        first = self._transport.beginning_offsets([at])[at]
        for record in records_of(self._transport, at, max(first, note.offset)):
            if (record.key, record.value, record.headers) == (parked.key, parked.value, target.headers):
                self._write(key, _Note(at.number, record.offset, published=True))
                return Copy(at, record.offset, is_new=False)
        return None

    def _claim(self, key: bytes, parked: ParkedEvent, at: Partition) -> None:
        """Writes the first note. Raises Error if another command has written one since this one last read them."""
        known = self._notes.get(key)
        claim = _Note(at.number, self._transport.end_offsets([at])[at], published=False)
        claim_offset = self._transport.send(self._at, key, claim.encode())

        self._read_own(before=claim_offset)
        # Notes are compared by identity, because the other command's claim may equal an interrupted one.
        if (rival := self._notes.get(key)) is not None and rival is not known:
            self._write(key, rival)  # The last note counts, and this command's claim may be past the other's copy.
            raise Error(
                f"{parked.about.label!r} stays parked: another `parked replay` is publishing it",
                remedy="Let that command finish, and then run this one again",
            )
        self._next_offset = claim_offset + 1

    def _write(self, key: bytes, note: _Note) -> None:
        self._transport.send(self._at, key, note.encode())
        self._notes[key] = note

    def _read_own(self, before: int | None = None) -> None:
        for record in records_of(self._transport, self._at, self._next_offset):
            if before is not None and record.offset >= before:
                return
            self._take(record)
            self._next_offset = record.offset + 1

    def _read_other(self, topic: str) -> None:
        if self._transport.partitions(topic):
            for record in records_of(self._transport, Partition(topic, 0), None):
                self._take(record)

    def _take(self, record: Record) -> None:
        known = self._notes.get(record.key)
        if (note := _Note.of(record)) is not None and (known is None or not known.published):
            self._notes[record.key] = note

    def _dead_letter_topics(self, domain: str) -> set[str]:
        try:
            positions = DomainTopics(domain=domain).positions
        except SettingsError:  # Anyone who may write to the dead-letter topic can choose that name.
            return set()

        found = set()
        with _unless_denied(positions):
            for partition in range(self._transport.partitions(positions)):
                for record in records_of(self._transport, Partition(positions, partition), None):
                    if (topic := announced_topic(record.key)) is not None:
                        found.add(topic)
        return found


def _key(parked: ParkedEvent, target: Target) -> bytes:
    """An export's copy has no topic id, so the timestamp and the content tell recreated topics and sites apart."""
    digest = blake2b(digest_size=8)
    for part in (parked.key, parked.value):
        digest.update(blake2b(part or b"", digest_size=8).digest())
    parts = (target.at.topic, *target.source, parked.about.timestamp_ms, digest.hexdigest())
    return NOTE_PREFIX + "/".join(map(str, parts)).encode(errors="backslashreplace")


@contextmanager
def _unless_denied(topic: str) -> Iterator[None]:
    try:
        yield
    except Error as error:
        if not is_denied(error):
            raise
        print(
            f"ACLs forbid reading {topic}, so an event that was replayed from another dead-letter topic may be "
            "published again",
            file=sys.stderr,
        )
