"""`PartitionQueue`: the records that a producer has yet to write to one partition. Does no I/O."""

from collections import deque

from totalorder.kafka.producing.encoding import Author, Framed, encode_batch

_SEQUENCES = 1 << 31


class PartitionQueue:
    """It has one unacknowledged batch at a time. A retry sends the same bytes, so the broker recognises a repeat."""

    def __init__(self) -> None:
        self.unsent: deque[Framed] = deque()
        self.sequence = 0
        self._batch = b""

    def __bool__(self) -> bool:
        return bool(self.unsent or self._batch)

    def batch(self, author: Author, compression: str) -> bytes:
        """Returns the unacknowledged batch, or else the next."""
        if not self._batch:
            framed = self.unsent.popleft()
            self._batch = encode_batch(framed, author, self.sequence, compression)
            self.sequence = (self.sequence + framed.records) % _SEQUENCES
        return self._batch

    def acknowledge(self) -> None:
        """Notes that the broker has the batch."""
        self._batch = b""
