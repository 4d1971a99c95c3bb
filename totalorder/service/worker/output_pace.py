"""`Pace`: keeps the replicas from taking the outbox from each other on a slow link.

Followers see only committed transactions. A publisher that needs longer for one than they wait is fenced, and so is
the next. So a transaction's size follows the link's speed, and a replica that was fenced waits longer the next time.
"""

from collections.abc import Sequence
from itertools import accumulate

from totalorder.kafka.headers import Headers

Fields = tuple[int, str, bytes | None, bytes | None, Headers]
TAKEOVER_S = 2.0
_MAX_TAKEOVER_S = 16.0
_MIN_BYTES = 32 << 10
_MAX_BYTES = 2 << 20
_TRANSACTION_S = 1.0
"""How long a transaction should take at most."""


class Pace:
    """It has no clock.

    Attributes:
        max_bytes: A transaction takes no further output beyond this size.
        takeover_s: For how long the progress must stay the same before this replica takes over.
    """

    def __init__(self) -> None:
        self.max_bytes = _MIN_BYTES
        self.takeover_s = TAKEOVER_S

    def first_of(self, outputs: Sequence[Fields]) -> Sequence[Fields]:
        """Return the outputs for the next transaction: at least one."""
        totals = accumulate(map(_size_of, outputs))
        return outputs[: 1 + sum(total < self.max_bytes for total in totals)]

    def note_committed(self, took_s: float, *, is_full: bool) -> None:
        """Adapt the size. A transaction that was not full shows nothing about a larger one."""
        if took_s > _TRANSACTION_S:
            self.max_bytes = max(self.max_bytes // 2, _MIN_BYTES)
        elif is_full and took_s < _TRANSACTION_S / 2:
            self.max_bytes = min(self.max_bytes * 2, _MAX_BYTES)

    def note_lost(self) -> None:
        """Note that another replica has taken over, or that a transaction has expired."""
        self.max_bytes = _MIN_BYTES
        self.takeover_s = min(self.takeover_s * 2, _MAX_TAKEOVER_S)

    def note_drained(self) -> None:
        """Note that all outputs are published."""
        self.takeover_s = TAKEOVER_S


def _size_of(output: Fields) -> int:
    _, topic, key, value, headers = output
    size = len(topic) + len(key or b"") + len(value or b"")
    if headers:
        size += sum(len(name) + len(content or b"") for name, content in headers)
    return size
