"""`PartitionQueue`: the records that a producer has yet to write to one partition. Does no I/O."""

import sys
from collections import deque

from totalorder.kafka.producing.encoding import BATCH_BYTES, Author, Framed, encode_batch, split

_SEQUENCES = 1 << 31


class PartitionQueue:
    """It has one unacknowledged batch at a time. A retry sends the same bytes, so the broker recognises a repeat."""

    def __init__(self) -> None:
        self.unsent: deque[Framed] = deque()
        self.sequence = 0
        """The sequence number of the first unacknowledged record."""
        self._sent: Framed | None = None
        self._max_bytes = sys.maxsize
        self._batch = b""

    def __bool__(self) -> bool:
        return bool(self.unsent or self._sent)

    def batch(self, author: Author, compression: str) -> bytes:
        """Returns the unacknowledged batch, or else the next."""
        if not self._batch:
            self._sent = self._sent or self.unsent.popleft()
            if self._sent.records > 1 and BATCH_BYTES + len(self._sent.data) > self._max_bytes:
                self._sent, *rest = split(self._sent, self._max_bytes)
                self.unsent.extendleft(reversed(rest))
            self._batch = encode_batch(self._sent, author, self.sequence, compression)
        return self._batch

    def shrink(self) -> int | None:
        """Limits batches to half of the one that was too large. Returns that limit, or None if it had one record."""
        assert self._sent is not None, "no batch was sent"
        if self._sent.records == 1:
            return None
        self._max_bytes = (BATCH_BYTES + len(self._sent.data)) // 2
        self._batch = b""
        return self._max_bytes

    def acknowledge(self) -> None:
        """Notes that the broker has the batch."""
        assert self._sent is not None, "no batch was sent"
        self.sequence = (self.sequence + self._sent.records) % _SEQUENCES
        self._sent, self._batch = None, b""
