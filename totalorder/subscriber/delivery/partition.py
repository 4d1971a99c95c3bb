"""A subscriber's view of one stamps partition: how far it is complete, its pending rows, and where to resume."""

from collections import deque
from dataclasses import dataclass

from totalorder.sequencer.wire.chain import Chain
from totalorder.sequencer.wire.position import StampsMark
from totalorder.sequencer.wire.stamps import Source, StampedBatch


@dataclass(slots=True, eq=False)
class BatchMark:
    """A batch in the log: the `offset` of its first part and the number of its unacknowledged rows."""

    offset: int
    batch: int
    digest: str
    outstanding: int = 0
    released: bool = False


class StampsPartition:
    """The state of one stamps partition, which is read starting at `mark`."""

    def __init__(self, domain: str, partition: int, mark: StampsMark) -> None:
        self.partition = partition
        self.name = f"{domain}.stamps[{partition}]"
        self.next_offset = mark.offset
        self.reading = True
        self.paused = False

        self.waiting = 0
        """The number of rows that are released but not delivered."""
        self.held_rows = 0
        """The number of rows in batches that are not released."""
        self.held: deque[tuple[StampedBatch, BatchMark]] = deque()
        self.split_into = 0
        """The new partition count once the next batch is due and follows a split. Nothing more is released then."""

        self.complete_g = 0
        self.complete_batch = mark.batch
        """The last batch whose rows have been taken. No earlier batch has rows left to take."""
        self.frontier: dict[Source, int] = {}
        """The next offset of each event partition that batches have named, at the end of the last released batch."""

        self._skipped = mark.batch
        """The last batch before those read from this partition."""
        self._marks: deque[BatchMark] = deque()
        self._done = (mark.batch, mark.digest)
        self._chain = Chain(domain, partition, batch=mark.batch, digest=mark.digest)

    @property
    def repeated(self) -> int:
        """The number of duplicate batches ignored."""
        return self._chain.repeated

    def read_again(self, mark: StampsMark) -> None:
        """Resume reading at `mark` after a stop. The batches in between were not needed."""
        self.reading = True
        self.next_offset = mark.offset
        self.complete_batch = self._skipped = mark.batch
        self._chain.resume_after(mark.batch, mark.digest)
        self._marks.append(BatchMark(offset=mark.offset, batch=mark.batch, digest=mark.digest, released=True))

    def stop(self) -> None:
        """Stop reading. Batches that are not released contain no pending rows."""
        while self._marks and not self._marks[-1].released:
            self.next_offset = self._marks.pop().offset
        self.held.clear()
        self.held_rows = self.split_into = 0
        self.reading = self.paused = False

    def admit(self, batch: StampedBatch, *, offset: int, next_offset: int) -> bool:
        """Accept the log's next batch, or return False if it is ignored. Raises the errors of Chain."""
        if not self._chain.admit(batch):
            # An ignored batch may end between the parts of the next one, so the resume offset must not advance.
            return False
        self.next_offset = next_offset
        mark = BatchMark(offset=offset, batch=batch.batch, digest=batch.digest)
        self._marks.append(mark)
        self.held.append((batch, mark))
        self.held_rows += len(batch.rows)
        return True

    def release(self, answers_g: int, partitions: int) -> tuple[StampedBatch, BatchMark] | None:
        """Return the next batch once all responses up to its end are read, unless it has more than `partitions`."""
        if not self.held or self.held[0][0].control_g > answers_g:
            return None
        if self.held[0][0].partitions > partitions:
            self.split_into = self.held[0][0].partitions
            return None
        batch, mark = self.held.popleft()
        self.held_rows -= len(batch.rows)
        assert self.held_rows >= 0, f"{self.name} released more rows than it held"
        mark.released = True
        return batch, mark

    def complete(self, batch: StampedBatch) -> None:
        """Advance the frontier after all rows of a released batch are taken."""
        assert batch.batch > self.complete_batch, f"{self.name} completes batch {batch.batch} after a later one"
        self.complete_g = batch.g
        self.complete_batch = batch.batch
        self.frontier |= batch.next_offsets

    def after_split(self, number: int) -> StampsMark:
        """Return where partition `number`, which is this one or one split from it, continues after the split."""
        batch, mark = self.held[0]
        if number != self.partition:
            return StampsMark(offset=0, batch=batch.batch - 1)
        return StampsMark(offset=mark.offset, batch=batch.batch - 1, digest=batch.previous_digest)

    @property
    def is_acknowledged(self) -> bool:
        """Whether all released rows are acknowledged."""
        return not any(mark.outstanding for mark in self._marks)

    def learn(self, batch: StampedBatch) -> None:
        """Update the frontier from a batch that another partition released and this one did not read.

        This is valid because a batch has the same event offsets in every stamps partition.
        """
        if batch.batch <= self._skipped:
            offsets = batch.next_offsets.items()
            self.frontier |= {source: max(end, self.frontier.get(source, 0)) for source, end in offsets}

    def check_whole(self, max_waiting: int) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py)."""
        numbers = [batch.batch for batch, _ in self.held]
        assert numbers == sorted(set(numbers)), f"{self.name} holds batches out of order"
        assert not numbers or numbers[0] > self.complete_batch, f"{self.name} holds a batch that is complete"
        rows = sum(len(batch.rows) for batch, _ in self.held)
        assert rows == self.held_rows, f"{self.name} holds {rows} rows but counts {self.held_rows}"
        assert self.reading or not (self.held or self.paused), f"{self.name} is not read but holds batches or is paused"
        load = self.waiting + self.held_rows
        may_pause = self.split_into or load > max_waiting // 2
        assert not self.paused or may_pause, f"{self.name} is paused with only {load} rows"

    def resume_mark(self) -> StampsMark:
        """Return where a later process must resume: at the oldest batch with an unacknowledged row."""
        while self._marks and self._marks[0].released and not self._marks[0].outstanding:
            mark = self._marks.popleft()
            self._done = (mark.batch, mark.digest)
        offset = self._marks[0].offset if self._marks else self.next_offset
        batch, digest = self._done
        return StampsMark(offset=offset, batch=batch, digest=digest)
