"""Reads the end of the stamps and grants topics, to detect a checkpoint that is older than the job's output."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Self

from totalorder.config import Settings
from totalorder.errors import StateError, WireError
from totalorder.kafka.log.reader import LogReader
from totalorder.sequencer.wire.control import Answer, decode_answer
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.sequencer.wire.stamps_codec import decode_part

_LOOK_BACK = 4
"""How many records to read from the end of each partition. The sink writes at least once, so the last record can be a
duplicate from an older batch."""
_OLD = (
    "Possible causes: state was lost, the checkpoint is an old copy, the keys in control_key_file changed after that "
    "batch ran, compaction removed its records (raise min.compaction.lag.ms), or another sequencer writes to this "
    "domain. Restore the newest checkpoint or the keys, or rebuild the checkpoint with `totalorder recover`"
)


@dataclass(frozen=True, kw_only=True)
class Tail:
    """The newest batch in a stamps partition. It may be incomplete, since each of its records carries these fields."""

    batch: int
    time_ms: int
    digest: str
    g: int | None = field(default=None, compare=False)
    cut: int = field(default=0, compare=False)


@dataclass(frozen=True, kw_only=True)
class OutputTail:
    """The job's most recent output. The defaults describe a domain that has written nothing.

    Attributes:
        tails: The newest batch in each stamps partition.
        next_offsets: The next offset of each event partition that the newest stamped batches advanced.
        answered: The batch number and the control offset of the newest response to a control record.
        answers: The last few responses.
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
        """The newest batch that wrote anything, or 0. A batch writes its responses before its stamps."""
        return max(self.stamped.batch if self.stamped else 0, self.answered[0])

    def is_past(self, offsets: Mapping[Source, int], starts: Mapping[Source, int], control: Source) -> bool:
        """Returns whether a record at or after `offsets` was stamped or answered. `starts` supplies missing offsets."""
        return self.answers_are_past(offsets, control) or self.stamps_are_past(offsets, starts, control)

    def stamps_are_past(self, offsets: Mapping[Source, int], starts: Mapping[Source, int], control: Source) -> bool:
        """Like `is_past`, but only for the newest stamped batch. Its responses show which control records it read."""
        if any(end > offsets.get(at, starts.get(at, 0)) for at, end in self.next_offsets.items()):
            return True
        answered_in_it = self.stamped is not None and self.answered[0] == self.stamped.batch
        return answered_in_it and self.answers_are_past(offsets, control)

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
        last = {source: (max(begin, end - _LOOK_BACK), end) for source, (begin, end) in ranges.items()}
        found = list(reader.records(last))
    parts = [_part(settings.domain, record) for record in found if record.topic == topics.stamps]
    return _written(parts, [record.value or b"" for record in found if record.topic == topics.grants])


def _part(domain: str, record: Any) -> StampedBatch:
    part = decode_part(record.value)
    if (part.domain, part.partition) != (domain, record.partition):
        raise WireError(
            f"Stamp in the wrong partition: {record.topic}[{record.partition}] has a stamp for "
            f"{part.domain}[{part.partition}] at offset {record.offset}",
            remedy="Find the other client that writes to this topic, and revoke its access",
        )
    return part


def _written(parts: Sequence[StampedBatch], answers: Iterable[bytes]) -> OutputTail:
    newest: dict[int, StampedBatch] = {}
    for part in parts:
        if part.partition not in newest or part.batch >= newest[part.partition].batch:
            newest[part.partition] = part
    next_offsets: dict[Source, int] = {}
    for part in parts:
        next_offsets |= {source: max(end, next_offsets.get(source, 0)) for source, end in part.next_offsets.items()}
    answered = [decode_answer(value) for value in answers]
    return OutputTail(
        tails={
            partition: Tail(batch=part.batch, time_ms=part.time_ms, digest=part.digest, g=part.g, cut=part.cut)
            for partition, part in newest.items()
        },
        next_offsets=next_offsets,
        answered=max(((answer.batch, answer.offset) for answer in answered if answer.offset >= 0), default=(0, -1)),
        answers=tuple(answered),
    )


def require_reached(tails: Mapping[int, Tail], batch: int, where: str) -> None:
    """Raises StateError if the newest stamped batch is more than one batch ahead of the state after `batch`."""
    newest = max((tail.batch for tail in tails.values()), default=0)
    if batch + 1 < newest:
        raise StateError(
            f"Checkpoint is out of date: {where} is at batch {batch}, but the stamps topic has batch {newest}",
            remedy=_OLD,
        )


def require_agreement(tails: Mapping[int, Tail], batch: int, digests: Mapping[int, str], time_ms: int | None) -> None:
    """Raises StateError if the stamps topic has this batch with different content.

    `digests` covers only the caller's partitions. The batch time, if given, is compared in all partitions.
    """
    for partition, tail in tails.items():
        if tail.batch != batch:
            continue
        digest = digests.get(partition, tail.digest)
        if digest != tail.digest or time_ms not in (None, tail.time_ms):
            raise StateError(
                f"Checkpoint does not match the stamps: batch {batch} of stamps partition {partition} has digest "
                f"{tail.digest[:12]} and time {tail.time_ms}, but the checkpoint gives {digest[:12]} and {time_ms}",
                remedy=_OLD,
            )
