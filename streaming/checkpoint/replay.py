"""Checks that a trigger continues the job's output, and repeats exactly what an earlier attempt of it has written.

A cut fixes a batch's offset ranges, but log compaction can remove records from them between two attempts. The operator
makes these checks before any task writes, so no partition gets stamps that contradict another's. A digest covers all
earlier batches, so it is enough to compare the newest batch of each partition.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from totalorder.config import Settings
from totalorder.errors import StateError
from totalorder.jobs.topics.output_tail import OutputTail, Tail, read_written
from totalorder.sequencer.state import Hot
from totalorder.sequencer.wire.control import Answer, encode_answer
from totalorder.sequencer.wire.stamps import StampedBatch

_OLD = (
    "Possible causes: state was lost, the checkpoint is an old copy, the keys in control_key_file changed after that "
    "batch ran, compaction removed its records (raise min.compaction.lag.ms), or another sequencer writes to this "
    "domain. Restore the newest checkpoint or the keys, or rebuild the checkpoint with `totalorder recover`"
)
_REMEDY = (
    "Log compaction may have removed its records, or a topic was deleted. Set min.compaction.lag.ms of compacted event "
    "topics above the job's longest downtime. To continue, rebuild the checkpoint with `totalorder recover`, which "
    "needs the batch in every stamps partition. Otherwise, start a new domain"
)


@dataclass(frozen=True, kw_only=True)
class EarlierOutput:
    """What the job had written when its query started, and how a worker can read that again."""

    at_start: OutputTail
    settings: Settings

    def before(self, *, is_retry: bool) -> OutputTail:
        """Returns the output that precedes a task. A task that Spark retries may itself have written some."""
        return read_written(self.settings) if is_retry else self.at_start


def stamps_version(written: OutputTail, batch: int) -> int:
    """Returns the stamps format of a batch. A batch that an earlier attempt wrote in format 4 keeps that format."""
    return 4 if any(tail.batch >= batch and tail.version == 4 for tail in written.tails.values()) else 5


def require_continuation(
    written: OutputTail, before: Hot, batches: Sequence[tuple[StampedBatch, Mapping[int, str], Sequence[Answer]]]
) -> None:
    """Raises StateError if the output so far is not the output up to `before`, followed by a part of this trigger's.

    Args:
        written: The job's output before this attempt.
        before: The state before the trigger.
        batches: For each of the trigger's batches in order, its frontier, its digests by partition and its responses.
    """
    by_number = {frontier.batch: (frontier, digests) for frontier, digests, _ in batches}
    for partition, tail in sorted(written.tails.items()):
        if tail.batch == before.batch:
            _require_digest(partition, tail, before.digests, None)
        elif tail.batch in by_number:
            frontier, digests = by_number[tail.batch]
            _require_position(partition, tail, frontier)
            _require_digest(partition, tail, digests, frontier.time_ms)
        elif tail.batch > before.batch:
            raise _unreached(partition, tail, before, batches[-1][0] if batches else None)

    # Without a batch, the incarnation is unknown. The next trigger that has one compares the responses.
    if batches:
        made = [answer for _, _, answers in batches for answer in answers]
        _require_answers(written.answers, made, first=batches[0][0])


def _require_position(partition: int, tail: Tail, frontier: StampedBatch) -> None:
    # Another time shows another trigger, which `_require_digest` explains.
    if tail.time_ms == frontier.time_ms and tail.g not in (None, frontier.g):
        raise StateError(
            f"Replayed batch differs: batch {tail.batch} ends at g {tail.g} in stamps partition {partition}, "
            f"but at g {frontier.g} with the records that Kafka has now",
            remedy=_REMEDY,
        )


def _require_digest(partition: int, tail: Tail, digests: Mapping[int, str], time_ms: int | None) -> None:
    digest = digests.get(partition, tail.digest)
    if digest != tail.digest or time_ms not in (None, tail.time_ms):
        raise StateError(
            f"Checkpoint does not match the stamps: batch {tail.batch} of stamps partition {partition} has digest "
            f"{tail.digest[:12]} and time {tail.time_ms}, but the checkpoint gives {digest[:12]} and {time_ms}",
            remedy=_OLD,
        )


def _unreached(partition: int, tail: Tail, before: Hot, last: StampedBatch | None) -> StateError:
    """Explains a stamped batch after the trigger's `last` one."""
    if last is not None and last.time_ms == tail.time_ms:
        return StateError(
            f"Replayed batch differs: stamps partition {partition} has batch {tail.batch}, but its trigger ends with "
            f"batch {last.batch} with the records that Kafka has now",
            remedy=_REMEDY,
        )
    return StateError(
        f"Checkpoint is out of date: its state is at batch {before.batch}, but the stamps topic has batch {tail.batch}",
        remedy=_OLD,
    )


def _require_answers(written: Sequence[Answer], made: Sequence[Answer], *, first: StampedBatch) -> None:
    """Compares the responses that this incarnation has written from the batch `first` on with those just `made`."""
    by_position = {answer.g: answer for answer in made}
    for answer in written:
        if answer.incarnation != first.incarnation or answer.batch < first.batch:
            continue
        again = by_position.get(answer.g)
        if again is None or encode_answer(again) != encode_answer(answer):
            raise StateError(
                f"Replayed batch differs: batch {answer.batch} has written a response at g {answer.g}, but gives "
                "another one with the records that Kafka has now",
                remedy=_REMEDY,
            )
