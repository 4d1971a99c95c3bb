"""`PartitionQueue`: the records that a producer has yet to write to one partition. Does no I/O."""

import numpy as np

from totalorder.kafka.producing.encoding import BATCH_BYTES, RECORD_BYTES, Author, encode_batch

_SEQUENCES = 1 << 31


class PartitionQueue:
    """It has one unacknowledged batch at a time. A retry sends the same bytes, so the broker recognises a repeat."""

    def __init__(self) -> None:
        self.bodies: list[bytes] = []
        self.times: list[int] = []
        self.sequence = 0
        self._batch = b""

    def __bool__(self) -> bool:
        return bool(self.bodies or self._batch)

    def batch(self, author: Author, max_bytes: int, compression: str) -> bytes:
        """Returns the unacknowledged batch, or else the next. Only a single record may exceed `max_bytes`."""
        if not self._batch:
            sizes = np.fromiter(map(len, self.bodies[: max_bytes // RECORD_BYTES]), np.int64) + RECORD_BYTES
            count = max(1, int(sizes.cumsum().searchsorted(max_bytes - BATCH_BYTES, "right")))
            self._batch = encode_batch(self.bodies[:count], self.times[:count], author, self.sequence, compression)
            self.sequence = (self.sequence + count) % _SEQUENCES
            del self.bodies[:count], self.times[:count]
        return self._batch

    def acknowledge(self) -> None:
        """Notes that the broker has the batch."""
        self._batch = b""
