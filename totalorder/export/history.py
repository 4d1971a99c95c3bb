"""The rules by which an export mirrors the other sites' `<domain>.history` into its home's. It does no I/O.

The home's topic is the only state. Each copy names its source record, and how many seals its site had. Several exports
may write at once, and one of them may not know of a seal yet. So each one reads back what all have written. If that
shows a copy from the wrong side of a seal record, it appends another seal record and copies again.
"""

import json
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.safe_json import number, parse_json, text
from totalorder.sites.core.membership import NEVER, Absence
from totalorder.subscriber.api.ordered_records import SITE, Headers

MIRROR = "totalorder.mirror"
SEAL = b'{"v":1,"kind":"seal"}'
"""The value of a seal record. Workers forget all earlier records that have its SITE header, or lack it as it does."""
_MAX_MARK_BYTES = 256


class Mark(NamedTuple):
    """The MIRROR header. A seal record has only `seals`.

    Attributes:
        seals: The number of seals that the site has had.
        topic_id, offset: The source record of a copy.
        first: Whether a copy follows no other one since the last seal record.
    """

    seals: int
    topic_id: str = ""
    offset: int = 0
    first: bool = False

    @property
    def header(self) -> tuple[str, bytes]:
        """The name and the value."""
        fields = self._asdict() if self.topic_id else {"seals": self.seals}
        return MIRROR, json.dumps(fields, separators=(",", ":")).encode()


class Write(NamedTuple):
    """A record to append to the home's topic."""

    key: bytes | None
    value: bytes | None
    headers: Headers


def seal_record(site: str | None, seals: int) -> Write:
    """Returns the seal record of another site, or with None that of the home."""
    named = () if site is None else ((SITE, site.encode()),)
    return Write(None, SEAL, (*named, Mark(seals).header))


def mark_of(record: Record, site: str | None) -> Mark | None:
    """Returns the mark of a record in the home's topic, if an export has written it for this site."""
    headers = dict(record.headers)
    if MIRROR not in headers or headers.get(SITE) != (site and site.encode()):
        return None
    try:
        found = parse_json(headers[MIRROR] or b"", _MAX_MARK_BYTES)
        if "topic_id" not in found:
            return Mark(number(found["seals"]))
        return Mark(number(found["seals"]), text(found["topic_id"]), number(found["offset"]), found["first"] is True)
    except ValueError, KeyError, TypeError:
        return None


def is_local(record: Record) -> bool:
    """Returns whether a replica at the record's own site has written it."""
    is_seal = record.key is None and record.value == SEAL
    return not is_seal and all(name != SITE for name, _ in record.headers)


def may_need_own_seal(absence: Absence, oldest_ms: int | None) -> bool:
    """Returns whether the home's topic, whose first record has this time, must have a record for the home's seal.

    After the rejoin, a topic that starts later than the seal is new, or has lost the seal record to retention.
    """
    return absence.rejoined_ms == NEVER or (oldest_ms is not None and oldest_ms <= absence.sealed_ms)


class Progress:
    """What the home's topic shows about one other site.

    Attributes:
        last: The mark of the furthest copy since the last seal record, or else of that record.
        is_spoiled: Whether the copies since that record must be forgotten.
        restarts: It changes whenever the next record to copy may lie before the previous one.
    """

    def __init__(self, site: str) -> None:
        self._site = site
        self._seals = 0
        """The highest number in any mark."""
        self.last: Mark | None = None
        self.is_spoiled = False
        self.restarts = 0

    def note(self, record: Record) -> None:
        """Takes the next record of the home's topic."""
        if (mark := mark_of(record, self._site)) is None:
            return
        last = self.last
        self._seals = max(self._seals, mark.seals)

        if not mark.topic_id:
            self.last = mark
            self.is_spoiled = False
            self.restarts += 1
        elif last is not None and (mark.seals != last.seals or not (last.topic_id or mark.first)):
            self.is_spoiled = True
        elif last is None or mark.topic_id != last.topic_id or mark.offset > last.offset:
            self.last = mark

    def next_step(self, absences: Sequence[Absence]) -> Literal["seal", "wait", "copy"]:
        """Returns what to do for a site with these seals. An export waits for a seal that only another one knows."""
        if len(absences) < self._seals:
            return "wait"
        is_sealed = bool(absences) and absences[-1].rejoined_ms == NEVER

        is_marked = not is_sealed if self.last is None else self.last.seals == len(absences)
        if self.is_spoiled or not is_marked:
            return "seal"
        return "wait" if is_sealed else "copy"

    def next_offset(self, topic_id: str) -> int | None:
        """Returns the offset after the copied records of a source topic, or None if it has none since the seal."""
        return self.last.offset + 1 if self.last is not None and self.last.topic_id == topic_id else None

    def copies(self, records: Iterable[Record], topic_id: str, seals: int) -> list[Write]:
        """Returns the copies of those of the site's next records that the home's topic lacks."""
        is_first = self.last is None or not self.last.topic_id
        writes: list[Write] = []
        for record in filter(is_local, records):
            if record.offset >= (self.next_offset(topic_id) or 0):
                mark = Mark(seals, topic_id, record.offset, is_first and not writes)
                added = (SITE, self._site.encode()), mark.header
                writes.append(Write(record.key, record.value, (*record.headers, *added)))
        return writes
