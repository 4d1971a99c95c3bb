"""`OffsetLookup`: which partitions to request next while brokers return offsets for only some. Does no I/O.

With tiered storage, a broker queues each partition's lookup by time for a small thread pool. It fails those that do
not fit with UNKNOWN_SERVER_ERROR, so repeating the whole request would fail for ever.
"""

import numpy as np

from totalorder.kafka.connection.protocol import Address, Offsets


class OffsetLookup:
    """A broker's next request is half as large after a failure, and twice as large after a success.

    Attributes:
        offsets: The result for each partition, by its index in the caller's list.
        pending: The indexes of the partitions without a result.
    """

    def __init__(self, count: int) -> None:
        self.offsets = np.full(count, -1, np.int64)
        self.pending = set(range(count))
        self._sizes: dict[Address, int] = {}

    def next_request(self, leader: Address, led: list[int]) -> list[int]:
        """Returns which of a leader's partitions to request now."""
        return [index for index in led if index in self.pending][: self._sizes.get(leader)]

    def take(self, leader: Address, requested: list[int], response: Offsets) -> dict[int, int]:
        """Records a response. Returns the error code of each partition that has failed."""
        failed = {requested[row]: response.error.item(row) for row in np.flatnonzero(response.error).tolist()}
        self.offsets[requested] = response.offset
        self.pending.difference_update(requested)
        self.pending.update(failed)
        self._sizes[leader] = max(1, len(requested) // 2) if failed else 2 * len(requested)
        return failed
