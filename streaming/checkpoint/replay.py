"""Checks that a batch which runs again has the positions and responses that an earlier attempt has written.

The cut fixes a batch's offset ranges, but log compaction can remove records from them between two attempts. Every shard
makes this check, so none writes stamps that contradict another shard's.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from totalorder.config import Settings
from totalorder.errors import StateError
from totalorder.jobs.topics.output_tail import OutputTail, read_written
from totalorder.sequencer.wire.control import Answer, encode_answer
from totalorder.sequencer.wire.stamps import StampedBatch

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


def require_identical(written: OutputTail, stamped: StampedBatch, answers: Sequence[Answer]) -> None:
    """Raises StateError if an earlier attempt of a batch wrote something else than this one will.

    `stamped` is this attempt's batch for any stamps partition, and `answers` are all its responses.
    """
    for partition, tail in sorted(written.tails.items()):
        # Another time shows another batch, which `require_agreement` explains.
        if (tail.batch, tail.time_ms) == (stamped.batch, stamped.time_ms) and tail.g not in (None, stamped.g):
            raise StateError(
                f"Replayed batch differs: batch {stamped.batch} ends at g {tail.g} in stamps partition {partition}, "
                f"but at g {stamped.g} with the records that Kafka has now",
                remedy=_REMEDY,
            )
    made = {answer.g: encode_answer(answer) for answer in answers}
    for answer in written.answers:
        is_of_batch = (answer.incarnation, answer.batch) == (stamped.incarnation, stamped.batch)
        if is_of_batch and made.get(answer.g) != encode_answer(answer):
            raise StateError(
                f"Replayed batch differs: batch {stamped.batch} has written a response at g {answer.g}, but gives "
                "another one with the records that Kafka has now",
                remedy=_REMEDY,
            )
