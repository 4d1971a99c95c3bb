"""A stamps partition across restarts and changes: what it rejects and where a later process resumes."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from builders.delivery_input import BEGIN, Row, stamped

from totalorder.errors import Contradiction, EventsLost
from totalorder.sequencer.wire.chain import REMEMBERED_BATCHES
from totalorder.sequencer.wire.limits import MAX_CUTS_PER_TRIGGER
from totalorder.sequencer.wire.position import StampsMark
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.subscriber.delivery.partition import StampsPartition

FIRST = stamped([("a", 1, 2, 0, {})], partition=0, batch=5)


class Log:
    """A partition and the consecutive batches in its log."""

    def __init__(self, part: StampsPartition, last: StampedBatch) -> None:
        self.part, self.last, self.offset = part, last, part.next_offset

    def follow(self, *rows: Row, g: int | None = None, control_g: int = 1) -> StampedBatch:
        """Return the next batch without reading it."""
        number, at = self.last.batch + 1, self.last.g + 1 if g is None else g
        return stamped(rows, partition=0, batch=number, g=at, control_g=control_g, previous=self.last.digest)

    def read(self, batch: StampedBatch) -> bool:
        self.offset += 1
        taken = self.part.admit(batch, offset=self.offset - 1, next_offset=self.offset)
        self.last = batch if taken else self.last
        return taken


@pytest.fixture
def resumed() -> Log:
    """Return a log that resumes after batch 5."""
    mark = StampsMark(offset=BEGIN, batch=FIRST.batch, digest=FIRST.digest)
    return Log(StampsPartition("d", 0, mark), FIRST)


@pytest.mark.parametrize(
    ("batch", "error", "says"),
    [
        (lambda log: replace(log.follow(), batch=7).sealed(), EventsLost, "from batch 5 to 7"),
        (
            lambda log: replace(log.follow(), previous_digest="0" * 32).sealed(),
            Contradiction,
            "does not continue batch 5",
        ),
        (lambda _: replace(FIRST, time_ms=1).sealed(), Contradiction, "has batch 5 twice"),
    ],
)
def test_the_batch_before_a_position_is_part_of_the_chain(
    resumed: Log, batch: Callable[[Log], StampedBatch], error: type[Exception], says: str
) -> None:
    with pytest.raises(error, match=says):
        resumed.read(batch(resumed))


def test_the_order_never_runs_backwards_from_batch_to_batch(resumed: Log) -> None:
    assert resumed.read(resumed.follow(g=9))
    with pytest.raises(Contradiction, match="does not continue batch 6"):
        resumed.read(resumed.follow(g=8))


def test_the_latest_batches_are_those_that_are_remembered(resumed: Log) -> None:
    for _ in range(REMEMBERED_BATCHES + 3):
        assert resumed.read(resumed.follow())
    assert not resumed.read(resumed.last)
    assert not resumed.read(replace(FIRST, time_ms=1).sealed())  # a duplicate of a much older batch
    with pytest.raises(Contradiction, match="twice"):
        resumed.read(replace(resumed.last, time_ms=1).sealed())


def test_a_duplicate_from_the_previous_trigger_must_have_the_same_checksum(resumed: Log) -> None:
    first = resumed.follow().with_checksum()
    assert resumed.read(first)
    for _ in range(2 * MAX_CUTS_PER_TRIGGER - 1):
        assert resumed.read(resumed.follow())
    assert not resumed.read(first)
    with pytest.raises(Contradiction, match="twice, with checksums"):
        resumed.read(replace(first, time_ms=1).with_checksum())


def test_a_batch_that_waits_for_answers_is_read_again_by_a_later_process(resumed: Log) -> None:
    """None of its rows is counted yet, so it must not be mistaken for a finished batch."""
    assert resumed.read(resumed.follow(("a", 2, 7, 1, {}), control_g=1))
    assert resumed.read(resumed.follow(("a", 3, 9, 2, {}), control_g=8))
    assert resumed.part.release(1, partitions=4) is not None
    assert resumed.part.release(1, partitions=4) is None
    assert resumed.part.resume_mark() == StampsMark(
        offset=BEGIN + 1, batch=6, digest=resumed.part.held[0][0].previous_digest
    )


def test_reopened_partition_does_not_check_digests_across_the_gap(resumed: Log) -> None:
    assert resumed.read(resumed.follow())
    assert resumed.part.release(1, partitions=4) is not None
    resumed.part.stop()
    resumed.part.read_again(StampsMark(offset=BEGIN + 20, batch=29))
    assert resumed.part.resume_mark() == StampsMark(offset=BEGIN + 20, batch=29)
    assert not resumed.read(replace(resumed.follow(), batch=28, previous_digest="elsewhere").sealed())
    assert resumed.read(replace(resumed.follow(), batch=30, previous_digest="elsewhere").sealed())
