"""Reads a domain's history from its state, stamps, control, grants and cuts topics, for start-up and recovery."""

import contextlib
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass
from operator import gt
from typing import TYPE_CHECKING

from totalorder.config import Settings
from totalorder.errors import StateError, WireError
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.jobs.topics.output_tail import read_written
from totalorder.kafka.log.reader import LogReader, Ranges
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Record, headers_of
from totalorder.sequencer.snapshot import Snapshot, SnapshotAssembler, SnapshotMark, decode_mark
from totalorder.sequencer.wire.control import Answer, Grant, decode_answer
from totalorder.sequencer.wire.cuts import Cut, CutsAssembler, TriggerVersions
from totalorder.sequencer.wire.damage import Damage, damage_in
from totalorder.sequencer.wire.limits import MAX_CONTROL_BYTES, MAX_CUTS_PER_TRIGGER
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.streaming.checkpoint.directory import CheckpointFacts
from totalorder.streaming.checkpoint.domain_record import FIRST_INCARNATION
from totalorder.streaming.driver import claims
from totalorder.streaming.driver.preflight import Facts, control_of

if TYPE_CHECKING:
    from totalorder.sequencer.recovery import StampsLog, Verdicts

_MAX_SNAPSHOTS = 4
"""How many snapshots recovery tries, newest first. There are normally at most two. There can be more if another client
writes to the state topic or the sequencer has no permission to delete from it."""
_AHEAD, _AHEAD_BYTES = 256, 64_000_000
"""A stamps partition is paused when this many of its batches, or bytes, are waiting for another partition."""
_LAST_CUTS = MAX_CUTS_PER_TRIGGER + 8
"""The last records of the cuts topic can be stale duplicates of a whole trigger."""
_NEWEST_CUTS = 512
"""This many records at the end of the cuts topic usually include a key cut before the newest trigger."""


def preflight_facts(settings: Settings, topics: Mapping[str, TopicFacts], checkpoint: CheckpointFacts) -> Facts:
    """Reads the claims and the job's last output, which the preflight checks need. `topics` are those that exist."""
    record, claim, successor = checkpoint.record, None, None
    has_control = settings.own_topics.control in topics
    if has_control and (record is None or record.claim is None):
        claim = claims.known(settings).get(record.incarnation if record else FIRST_INCARNATION)
    written = read_written(settings, {name: len(topic.latest) for name, topic in topics.items()})
    if has_control and record is not None:
        successor = claims.successor(settings, record, checkpoint.next_offsets.get(control_of(settings, record), 0))
    cut = _last_cut_number(settings) if checkpoint.committed_cut and settings.own_topics.cuts in topics else None
    return Facts(topics=topics, checkpoint=checkpoint, written=written, claim=claim, successor=successor, last_cut=cut)


def _last_cut_number(settings: Settings) -> int | None:
    """Returns the number of the newest cut, 0 if none was ever written, or None if all have expired."""
    with LogReader.of(settings) as reader:
        ((at, (begin, end)),) = reader.held({settings.own_topics.cuts: 1}).items()
        records = reader.records({at: (max(begin, end - _LAST_CUTS), end)}, trimmed=True)
        numbers = [headers_of(record).get("cut", b"") for record in records]
    return max((int(number) for number in numbers if number.isdigit()), default=None if end else 0)


def recorded_damage(settings: Settings) -> list[Damage]:
    """Returns the damaged ranges that the grants topic records."""
    with LogReader.of(settings) as reader:
        ranges = reader.held({settings.own_topics.grants: 1})
    return [damage for answer, _ in _answers(settings, ranges) if (damage := damage_in(answer)) is not None]


def written_ranges(settings: Settings) -> Ranges:
    """Returns the current offset ranges of the stamps, grants and cuts topics."""
    topics = settings.own_topics
    with LogReader.of(settings) as reader:
        return reader.held({topics.stamps: settings.stamps_partitions, topics.grants: 1, topics.cuts: 1})


def ends_of(ranges: Ranges) -> dict[NamedPartition, int]:
    """Returns only the end offsets. Retention can move the start offsets at any time."""
    return {at: end for at, (_, end) in ranges.items()}


def marks(settings: Settings, limit: int = _MAX_SNAPSHOTS) -> list[SnapshotMark]:
    """Returns the marks of up to `limit` complete snapshots, newest first. Can raise BrokerUnavailable.

    Malformed records are ignored, because an older mark may still be valid.
    """
    found: deque[SnapshotMark] = deque(maxlen=limit)
    for record in _state_records(settings):
        with contextlib.suppress(WireError):
            if (mark := decode_mark(record.value, headers_of(record), settings.domain)) is not None:
                found.append(mark)
    return list(reversed(found))


def snapshot(settings: Settings, mark: SnapshotMark) -> Snapshot:
    """Reads the snapshot of a mark. Raises StateError or WireError if it is incomplete or malformed."""
    assembler = SnapshotAssembler(mark=mark)
    for record in _state_records(settings):
        with contextlib.suppress(WireError):
            assembler.add(record.value, headers_of(record))
    return assembler.snapshot()


def _state_records(settings: Settings) -> Iterator[Record]:
    with LogReader.of(settings) as reader:
        yield from reader.records(reader.held({settings.own_topics.state: 1}), trimmed=True)


def ranges_after(ranges: Ranges, mark: SnapshotMark, stamps: str) -> Ranges:
    """Narrows the stamps ranges to the offsets that can contain batches after the snapshot."""
    begins = dict(enumerate(mark.stamps_begins))
    return {
        at: (max(begin, begins.get(at.partition, 0)) if at.topic == stamps else begin, end)
        for at, (begin, end) in ranges.items()
    }


def batches(settings: Settings, ranges: Ranges, log: "StampsLog") -> Iterator[tuple[StampedBatch, ...]]:
    """Yields, in order, every batch that all stamps partitions have. The remaining records stay in `log`.

    Raises WireError, Contradiction or StateError if the history is damaged or incomplete, or BrokerUnavailable.
    """
    mine = {at: bounds for at, bounds in ranges.items() if at.topic == settings.own_topics.stamps}

    def is_ahead(at: NamedPartition) -> bool:
        return any(map(gt, log.waiting(at.partition), (_AHEAD, _AHEAD_BYTES)))

    with LogReader.of(settings) as reader:
        unread = dict(mine)
        for record in reader.records(mine, is_ahead=is_ahead):
            at = NamedPartition(record.topic, record.partition)
            unread[at] = (record.offset + 1, mine[at][1])
            log.add(record.partition, record.value, headers_of(record), record.offset)
            while (batch := log.take()) is not None:
                yield batch

        # Some partition has ended, and others may be paused with the rest of a large trigger unread.
        log.drop_rows()
        for record in reader.records(unread):
            log.add(record.partition, record.value, headers_of(record), record.offset)


def requests(settings: Settings, wanted: int) -> Generator[tuple[int, bytes]]:
    """Yields the offset and value of each control record from offset `wanted`, truncated as a batch would.

    Raises StateError if that offset has been deleted.
    """
    with LogReader.of(settings) as reader:
        ((control, (begin, end)),) = reader.held({settings.own_topics.control: 1}).items()
        if begin > wanted:
            raise StateError(
                f"Subscription history lost: {control.topic} starts at offset {begin}, but offset {wanted} is needed",
                remedy="Start a new domain, and keep unlimited retention on its control topic",
            )
        for record in reader.records({control: (wanted, end)}):
            yield record.offset, (record.value or b"")[: MAX_CONTROL_BYTES + 1]


@dataclass(frozen=True, kw_only=True)
class LastResponses:
    """The end of the grants topic.

    Attributes:
        answers: The responses that may belong to the newest trigger, in log order, with their Kafka timestamps.
        topic_by: The `topic_by` setting that the grants record, or None if there is no grant.
    """

    answers: tuple[tuple[Answer, int], ...]
    topic_by: str | None


def verdicts(settings: Settings, ranges: Ranges) -> "Verdicts":
    """Reads which requests the job accepted and rejected. Can raise WireError or BrokerUnavailable."""
    from totalorder.sequencer.recovery import Verdicts  # Most starts can sample before they import numba.

    return Verdicts.of(answer for answer, _ in _answers(settings, ranges))


def _answers(settings: Settings, ranges: Ranges) -> Iterator[tuple[Answer, int]]:
    """Yields every response on the grants topic with its Kafka timestamp."""
    grants = {at: bounds for at, bounds in ranges.items() if at.topic == settings.own_topics.grants}
    with LogReader.of(settings) as reader:
        for record in reader.records(grants):
            yield decode_answer(record.value or b""), record.timestamp_ms


def last_responses(settings: Settings, ranges: Ranges, batch: int) -> LastResponses:
    """Reads the responses of this batch's trigger and later batches. Can raise WireError or BrokerUnavailable."""
    found: list[tuple[Answer, int]] = []
    topic_by = None
    for answer, written_ms in _answers(settings, ranges):
        topic_by = answer.topic_by if isinstance(answer, Grant) else topic_by
        if answer.batch > batch - MAX_CUTS_PER_TRIGGER:
            found.append((answer, written_ms))
    return LastResponses(answers=tuple(found), topic_by=topic_by)


def first_cut(settings: Settings, ranges: Ranges) -> Cut:
    """Returns the domain's first cut. Raises StateError if it has expired."""
    at, (begin, end) = _cuts(settings, ranges)
    found = _newest(settings, at, begin, min(end, begin + 1))
    if not found or found[0][0].cut != 1:
        raise StateError(
            f"Cannot recover: {at.topic} no longer starts with cut 1, so the domain's start offsets are unknown",
            remedy="Recovery needs that cut or a snapshot. Start a new domain with longer stamps and cuts retention",
        )
    return found[0][0]


def newest_trigger(settings: Settings, ranges: Ranges, *, after: Cut | None = None) -> TriggerVersions:
    """Returns every version of the newest trigger's cuts.

    The result is empty if the topic has no key cut. If the caller passes a known cut, no key cut is needed, and the
    known cut is returned when nothing follows it.
    """
    at, (begin, end) = _cuts(settings, ranges)
    if after is not None:
        return _newest(settings, at, begin, end, after)
    found = _newest(settings, at, max(begin, end - _NEWEST_CUTS), end)
    return found if found and not found[0][0].earlier else _newest(settings, at, begin, end)


def _cuts(settings: Settings, ranges: Ranges) -> tuple[NamedPartition, tuple[int, int]]:
    (found,) = ((at, bounds) for at, bounds in ranges.items() if at.topic == settings.own_topics.cuts)
    return found


def _newest(settings: Settings, at: NamedPartition, begin: int, end: int, after: Cut | None = None) -> TriggerVersions:
    assembler = CutsAssembler(domain=settings.domain, after=after, seeks_newest=True)
    with LogReader.of(settings) as reader:
        for record in reader.records({at: (begin, end)}):
            assembler.add(record.value, headers_of(record))
    return assembler.trigger_versions()


def settle(settings: Settings, settle_s: float, on_progress: Callable[[str], None]) -> Ranges:
    """Waits until nothing is written for `settle_s` seconds, then returns the offset ranges.

    Raises StateError if the writes continue for ten times that long.
    """
    found, since_s = written_ranges(settings), time.monotonic()
    until_s = since_s + 10 * settle_s
    on_progress(f"waiting until nothing is written for {settle_s:g} s")
    while time.monotonic() < since_s + settle_s:
        time.sleep(min(0.2, settle_s))
        now = written_ranges(settings)
        if ends_of(now) == ends_of(found):
            continue
        found, since_s = now, time.monotonic()
        if since_s > until_s:
            raise StateError(
                f"Domain is still active: {settings.own_topics.stamps}, grants or cuts keep receiving writes",
                remedy="Stop the domain's sequencer and run this command again",
            )
    return found
