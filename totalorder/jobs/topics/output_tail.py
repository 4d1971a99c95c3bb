"""Reads the end of the stamps and grants topics, to detect a checkpoint that is older than the job's output."""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Self

from totalorder.config import Settings
from totalorder.errors import WireError
from totalorder.kafka.log.reader import LogReader, Ranges
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.chain import is_of_earlier_trigger
from totalorder.sequencer.wire.control import Answer, decode_answer
from totalorder.sequencer.wire.limits import MAX_CUTS_PER_TRIGGER
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import VERSION, decode_heading, decode_part

_FIRST_LOOK_BACK = 4
"""How many offsets to read first from the end of each partition. Each further read takes twice as many."""


@dataclass(frozen=True, kw_only=True)
class Tail:
    """The newest batch in a stamps partition. It may be incomplete, since each of its records carries these fields."""

    batch: int
    time_ms: int
    digest: str
    g: int | None = field(default=None, compare=False)
    cut: int = field(default=0, compare=False)
    version: int = field(default=VERSION, compare=False)


@dataclass(frozen=True, kw_only=True)
class OutputTail:
    """The job's most recent output. The defaults describe a domain that has written nothing.

    Attributes:
        tails: The newest batch in each stamps partition.
        next_offsets: The next offset of each event partition that the newest stamped batches advanced.
        answered: The batch number and the control offset of the newest response to a control record.
        answers: The last responses, which include all of an unfinished trigger.
    """

    tails: Mapping[int, Tail] = field(default_factory=dict)
    next_offsets: Mapping[Source, int] = field(default_factory=dict)
    answered: tuple[int, int] = (0, -1)
    answers: tuple[Answer, ...] = field(default=(), compare=False)

    def without(self, topic_ids: Collection[str]) -> Self:
        """Returns a copy without the offsets of these topics."""
        kept = {source: offset for source, offset in self.next_offsets.items() if source.topic_id not in topic_ids}
        return replace(self, next_offsets=kept)

    @property
    def stamped(self) -> Tail | None:
        """The newest batch in any stamps partition."""
        return max(self.tails.values(), key=lambda tail: tail.batch, default=None)

    @property
    def newest(self) -> int:
        """The newest batch that wrote anything, or 0."""
        return max(self.stamped.batch if self.stamped else 0, self.answered[0])

    def is_past(self, offsets: Mapping[Source, int], starts: Mapping[Source, int], control: Source) -> bool:
        """Returns whether a record at or after `offsets` was stamped or answered. `starts` supplies missing offsets."""
        return self.answers_are_past(offsets, control) or self.stamps_are_past(offsets, starts, control)

    def stamps_are_past(self, offsets: Mapping[Source, int], starts: Mapping[Source, int], control: Source) -> bool:
        """Like `is_past`, but only for stamped batches. Their responses show which control records they read."""
        if any(end > offsets.get(at, starts.get(at, 0)) for at, end in self.next_offsets.items()):
            return True
        stamped = self.stamped.batch if self.stamped else 0
        answered = [self.answered, *((answer.batch, answer.offset) for answer in self.answers)]
        return any(batch <= stamped and offset >= offsets.get(control, 0) for batch, offset in answered)

    def answers_are_past(self, offsets: Mapping[Source, int], control: Source) -> bool:
        """Returns whether a control record at or after `offsets` was answered."""
        return self.answered[1] >= offsets.get(control, 0)


def read_written(settings: Settings, partitions: Mapping[str, int] | None = None) -> OutputTail:
    """Reads the end of the stamps and grants topics. `partitions` has the partition count of each existing topic.

    By default, both exist with the partition counts of the settings. Raises WireError for a record that the sequencer
    cannot have written, or BrokerUnavailable.
    """
    topics = settings.own_topics
    if partitions is None:
        partitions = {topics.stamps: settings.stamps_partitions, topics.grants: 1}
    counts = {topic: partitions.get(topic, 0) for topic in (topics.stamps, topics.grants)}
    if not any(counts.values()):
        return OutputTail()
    with LogReader.of(settings) as reader:
        ranges = reader.held(counts)
        stamps = _Stamps(settings.domain)
        of_stamps = {at: bounds for at, bounds in ranges.items() if at.topic == topics.stamps}
        for record in _backwards(reader, of_stamps, stamps.spans_a_trigger):
            stamps.add(record)

        of_grants = {at: bounds for at, bounds in ranges.items() if at.topic == topics.grants}
        answers = _last_answers(reader, of_grants, stamps.finished())

    return OutputTail(
        tails={partition: _newest(found) for partition, found in stamps.found.items()},
        next_offsets=stamps.next_offsets,
        answered=max(((answer.batch, answer.offset) for answer in answers if answer.offset >= 0), default=(0, -1)),
        answers=answers,
    )


def _backwards(reader: LogReader, ranges: Ranges, is_enough: Callable[[NamedPartition], bool]) -> Iterator[Record]:
    """Yields growing blocks of records from the ends of the ranges, until a partition's records are enough."""
    size = _FIRST_LOOK_BACK
    while ranges:
        blocks = {at: (max(begin, end - size), end) for at, (begin, end) in ranges.items()}
        yield from reader.records(blocks, trimmed=True)

        rest = {at: (begin, blocks[at][0]) for at, (begin, _) in ranges.items()}
        ranges = {at: (begin, end) for at, (begin, end) in rest.items() if begin < end and not is_enough(at)}
        size *= 2


class _Stamps:
    """What the last records of the stamps partitions contain, apart from their rows."""

    def __init__(self, domain: str) -> None:
        self._domain = domain
        self._decoded: set[int] = set()
        self.found: dict[int, dict[int, Tail]] = {}
        """The batch of each record, by partition and offset."""
        self.next_offsets: dict[Source, int] = {}

    def add(self, record: Record) -> None:
        """Adds a record. Raises WireError if the sequencer cannot have written it."""
        part = decode_heading(record.value)
        if (part.domain, part.partition) != (self._domain, record.partition):
            raise WireError(
                f"Stamp in the wrong partition: {record.topic}[{record.partition}] has a stamp for "
                f"{part.domain}[{part.partition}] at offset {record.offset}",
                remedy="Find the other client that writes to this topic, and revoke its access",
            )
        self.found.setdefault(record.partition, {})[record.offset] = Tail(
            batch=part.batch, time_ms=part.time_ms, digest=part.digest, g=part.g, cut=part.cut, version=part.version
        )

        if part.batch not in self._decoded:  # All records of a batch have the same offsets.
            self._decoded.add(part.batch)
            for source, end in decode_part(record.value).next_offsets.items():
                self.next_offsets[source] = max(end, self.next_offsets.get(source, 0))

    def spans_a_trigger(self, at: NamedPartition) -> bool:
        """Returns whether the partition's records reach back to before its newest trigger."""
        found = self.found.get(at.partition)
        return found is not None and is_of_earlier_trigger(found[min(found)], _newest(found))

    def finished(self) -> int:
        """Returns the newest batch whose trigger is known to have finished, because another followed it, or 0."""
        tails = [tail for found in self.found.values() for tail in found.values()]
        newest = max(tails, key=lambda tail: tail.batch, default=None)
        return max((tail.batch for tail in tails if newest and is_of_earlier_trigger(tail, newest)), default=0)


def _newest(found: Mapping[int, Tail]) -> Tail:
    """Returns the last record of the newest batch. `found` has a partition's records by offset."""
    return found[max(found, key=lambda offset: (found[offset].batch, offset))]


def _last_answers(reader: LogReader, ranges: Ranges, finished: int) -> tuple[Answer, ...]:
    """Returns the last responses in log order. They reach back to the batch `finished`, or over a whole trigger."""
    found: dict[int, Answer] = {}

    def is_enough(_: NamedPartition) -> bool:
        newest = max((answer.batch for answer in found.values()), default=0)
        return bool(found) and found[min(found)].batch <= max(finished, newest - MAX_CUTS_PER_TRIGGER)

    for record in _backwards(reader, ranges, is_enough):
        found[record.offset] = decode_answer(record.value or b"")
    return tuple(found[offset] for offset in sorted(found))
