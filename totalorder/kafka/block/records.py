# cython: nonecheck=True
"""A block of records, and a queue of blocks. They run as Python, or compiled with the types in records.pxd."""

from collections import deque
from collections.abc import Sequence
from zlib import crc32

import numpy as np
import numpy.typing as npt

from totalorder.kafka.block import primitives
from totalorder.kafka.block.columns import (
    CRC,
    END_AT,
    HEADERS_AT,
    KEY_AT,
    KEY_SIZE,
    MANY,
    OFFSET,
    ROW_BYTES,
    TIMESTAMP,
    VALUE_AT,
    VALUE_SIZE,
    WIDTH,
    Ints,
)
from totalorder.kafka.headers import Headers, decode_headers, encode_headers
from totalorder.kafka.transport import Partition, Record, records_of

_BLOCK_BYTES = 300
"""The memory of a block apart from its table and buffer."""


class RecordBlock:
    """Records without a Python object for each. `table` has one row for each record. Neither part is ever changed.

    A transport returns blocks *in log order*: of one partition, with rows that ascend in offset and in the buffer.

    Attributes:
        count: The number of records.
        memory: The bytes that the block keeps alive, including those of records that it was sliced from.
        first_offset: The offset of the first record, and `end_offset` that after the last. An empty block has neither.
    """

    __slots__ = ("count", "data", "end_offset", "first_offset", "memory", "table")

    def __init__(self, table: Ints, data: bytes) -> None:
        self.table, self.data, self.count = table, data, len(table)
        self.memory = len(data) + ROW_BYTES * self.count + _BLOCK_BYTES
        if self.count:
            self.first_offset: int = primitives.cell(table, 0, OFFSET)
            self.end_offset: int = primitives.cell(table, self.count - 1, OFFSET) + 1

    @classmethod
    def of(cls, records: Sequence[Record]) -> "RecordBlock":
        """Convert records."""
        numbers: list[int] = []
        pieces: list[bytes] = []
        at = 0
        for record in records:
            key, value, headers = record.key or b"", record.value or b"", encode_headers(record.headers)
            key_size, value_size = -1 if record.key is None else len(key), -1 if record.value is None else len(value)
            value_at = at + len(key)
            headers_at = value_at + len(value)
            numbers += (
                record.offset,
                record.timestamp_ms,
                crc32(value),
                key_size,
                value_size,
                at,
                value_at,
                headers_at,
            )
            numbers.append(at := headers_at + len(headers))
            pieces += (key, value, headers)
        return cls(np.array(numbers, np.int64).reshape(-1, WIDTH), b"".join(pieces))

    @classmethod
    def joined(cls, blocks: Sequence["RecordBlock"]) -> "RecordBlock":
        """Concatenate blocks that are each in log order and not empty. The result has only their own bytes."""
        if not blocks:
            return EMPTY
        table = np.empty((sum([block.count for block in blocks]), WIDTH), np.int64)
        data = primitives.join([block.table for block in blocks], [block.data for block in blocks], table)
        return cls(table, data)

    @classmethod
    def without_contents(cls, offsets: Ints, crcs: Ints) -> "RecordBlock":
        """Return stand-ins for records of which only these two columns are known."""
        table = np.tile(np.array([0, -1, 0, -1, -1, 0, 0, 0, 1]), (len(offsets), 1))
        table[:, OFFSET], table[:, CRC] = offsets, crcs
        return cls(table, b"\0")

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, rows: slice | Ints | npt.NDArray[np.bool_]) -> "RecordBlock":
        """Return some of the rows. They share the buffer."""
        return RecordBlock(self.table[rows], self.data)

    @property
    def sizes(self) -> Ints:
        """The bytes of each record."""
        return self.table[:, END_AT] - self.table[:, KEY_AT]

    @property
    def payload(self) -> int:
        """The bytes of all records, in whatever order they are."""
        return primitives.payload(self.table)

    def count_reaching(self, size: int) -> int:
        """Return the number of records up to and including the one with which they reach `size` bytes."""
        if len(self.data) < size or self.payload < size:
            return self.count
        return min(len(self.table), int(self.sizes.cumsum().searchsorted(size)) + 1)

    # --- blocks in log order ------------------------------------------------------------------------------------------

    @property
    def size(self) -> int:
        """The number of bytes from the first record to the last."""
        return primitives.cell(self.table, self.count - 1, END_AT) - primitives.cell(self.table, 0, KEY_AT)

    def detached(self) -> "RecordBlock":
        """Return the block, with a buffer of its own if it uses only a small part of the present one."""
        return self if 2 * self.size >= len(self.data) else RecordBlock.joined([self])

    def only(self, wanted: npt.NDArray[np.bool_]) -> "RecordBlock":
        """Return some of the rows. If they are a small part, they get a buffer of their own, to bound the memory."""
        table = self.table[wanted]
        sizes = table[:, END_AT] - table[:, KEY_AT]
        if 2 * sizes.sum() >= len(self.data):
            return RecordBlock(table, self.data)
        data = b"".join([self.data[begin:end] for begin, end in table[:, [KEY_AT, END_AT]].tolist()])
        table[:, KEY_AT:] += (sizes.cumsum() - table[:, END_AT])[:, None]
        return RecordBlock(table, data)

    def count_below(self, offset: int) -> int:
        """Return the number of records before an offset."""
        if offset >= self.end_offset:
            return self.count
        if offset <= (first := self.first_offset):
            return 0
        return offset - first if self.end_offset - first == self.count else int(self.offsets.searchsorted(offset))

    # --- columns ------------------------------------------------------------------------------------------------------

    @property
    def offsets(self) -> Ints:
        """The offsets."""
        return self.table[:, OFFSET]

    @property
    def timestamps(self) -> Ints:
        """The timestamps in milliseconds."""
        return self.table[:, TIMESTAMP]

    @property
    def crcs(self) -> Ints:
        """The crc32 of each value."""
        return self.table[:, CRC]

    def keys(self) -> list[bytes | None]:
        """Return the keys."""
        return primitives.pieces(self.table, self.data, KEY_AT, KEY_SIZE)

    def values(self) -> list[bytes | None]:
        """Return the values."""
        return primitives.pieces(self.table, self.data, VALUE_AT, VALUE_SIZE)

    def headers(self) -> list[Headers]:
        """Return the headers of each record."""
        data = self.data
        if len(self.table) >= MANY and (self.table[:, END_AT] - self.table[:, HEADERS_AT]).max() == 1:
            return [()] * len(self.table)  # each has only the count, which is 0
        return [decode_headers(data, at) if data[at] else () for at in self.table[:, HEADERS_AT].tolist()]

    def records(self, at: Partition) -> list[Record]:
        """Return the records as objects."""
        columns = self.offsets.tolist(), self.keys(), self.values(), self.headers(), self.timestamps.tolist()
        return records_of((at.topic, at.number), at.topic_id, *columns)


class RecordQueue:
    """Blocks in log order, none of them empty. Only `compact` copies records or takes time for each."""

    __slots__ = ("blocks", "count", "memory")

    def __init__(self) -> None:
        self.blocks: deque[RecordBlock] = deque()
        self.count = self.memory = 0

    @property
    def first_timestamp(self) -> int:
        """The timestamp of the first record."""
        return primitives.cell(self.blocks[0].table, 0, TIMESTAMP)

    def append(self, block: RecordBlock) -> None:
        """Add the next records."""
        if block.count:
            self.blocks.append(block)
            self.count += block.count
            self.memory += block.memory

    def take(self, count: int) -> list[RecordBlock]:
        """Remove and return the first records."""
        taken, blocks = [], self.blocks
        self.count -= count
        self.memory -= ROW_BYTES * count
        while count:
            block = blocks[0]
            if count < block.count:
                taken.append(block[:count])
                blocks[0] = block[count:]
                break
            taken.append(blocks.popleft())
            self.memory -= len(block.data) + _BLOCK_BYTES
            count -= block.count
        return taken

    def drop_below(self, offset: int) -> None:
        """Discard the records before an offset."""
        blocks = self.blocks
        while blocks and blocks[0].end_offset <= offset:
            self.count -= (block := blocks.popleft()).count
            self.memory -= block.memory
        if blocks and blocks[0].first_offset < offset:
            self.take(blocks[0].count_below(offset))

    def compact(self) -> None:
        """Free the bytes of the records that were taken or discarded."""
        if len(self.blocks) > 1 or (self.blocks and self.blocks[0].size < len(self.blocks[0].data)):
            self.append(RecordBlock.joined(self.take(self.count)))

    def between(self, begin: int, end: int) -> list[RecordBlock]:
        """Return the records from offset `begin` up to but excluding `end`."""
        found = []
        for block in self.blocks:
            if block.first_offset >= end:
                break
            if begin <= block.first_offset and block.end_offset <= end:
                found.append(block)
            elif (start := block.count_below(begin)) < (stop := block.count_below(end)):
                found.append(block[start:stop])
        return found


EMPTY = RecordBlock(np.zeros((0, WIDTH), np.int64), b"")
