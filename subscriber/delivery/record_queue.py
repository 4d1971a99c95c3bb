"""`RecordQueue`: the buffered records of one partition."""

from collections import deque

from totalorder.kafka.block import TIMESTAMP, RecordBlock


class RecordQueue:
    """Blocks in log order, none of them empty. No method copies a record or takes time for each."""

    __slots__ = ("blocks", "count")

    def __init__(self) -> None:
        self.blocks: deque[RecordBlock] = deque()
        self.count = 0

    @property
    def first_timestamp(self) -> int:
        """The timestamp of the first record."""
        return self.blocks[0].table.item(0, TIMESTAMP)

    def append(self, block: RecordBlock) -> None:
        """Add the next records."""
        if count := len(block.table):
            self.blocks.append(block)
            self.count += count

    def take(self, count: int) -> list[RecordBlock]:
        """Remove and return the first records."""
        taken, blocks = [], self.blocks
        self.count -= count
        while count:
            if count < (size := len(blocks[0].table)):
                taken.append(blocks[0][:count])
                blocks[0] = blocks[0][count:]
                break
            taken.append(blocks.popleft())
            count -= size
        return taken

    def drop_below(self, offset: int) -> None:
        """Discard the records before an offset."""
        blocks = self.blocks
        while blocks and blocks[0].end_offset <= offset:
            self.count -= len(blocks.popleft().table)
        if blocks:
            self.take(blocks[0].count_below(offset))

    def between(self, begin: int, end: int) -> list[RecordBlock]:
        """Return the records from offset `begin` up to but excluding `end`."""
        found = []
        for block in self.blocks:
            start, stop, size = block.count_below(begin), block.count_below(end), len(block.table)
            if start < stop:
                found.append(block if stop - start == size else block[start:stop])
            if stop < size:
                break
        return found
