"""Decides whether a standby has the database of the active process, and not a copy of it (docs/adr/0098).

A copy has the id's row too, with the active process's nonce. But that row never changes. So the active process reports
its row with each response, until the standby has seen that process change the row in the standby's own database.
"""

import hashlib
from enum import Enum, auto
from typing import NamedTuple

from totalorder.sequencer.wire.names import FEDERATION_PREFIX
from totalorder.subscriber.options import Options
from totalorder.subscriber.positions.store import Holder
from totalorder.subscriber.standby.messages import Message


class Row(NamedTuple):
    """The id's row in a position store: the nonce of its process, or empty, and a digest of all its columns."""

    nonce: str
    digest: str


def read_row(options: Options) -> Row:
    """Return the committed row. Raises StoreUnavailable."""
    assert options.positions is not None, "only processes with a database forward their calls"
    order = options.domain if options.federation is None else FEDERATION_PREFIX + options.federation.name
    row = options.positions.read(Holder(id=options.id, domain=order, generation=0, nonce=""))
    text = " ".join(map(str, row or ()))
    return Row(row.nonce if row else "", hashlib.blake2b(text.encode(), digest_size=8).hexdigest())


class Verdict(Enum):
    """What a response shows about the standby's database."""

    SHARED = auto()
    """The responding process writes to it."""
    CURRENT = auto()
    """It has all that the response covers, although it may be a copy."""
    UNKNOWN = auto()
    """A later response must decide."""
    OTHER = auto()
    """The responding process writes to another one."""


class Evidence:
    """What a standby has read from its database. It uses no clock and no I/O."""

    def __init__(self) -> None:
        self._row: Row | None = None
        self._sent = 0
        """The last request that had begun when `_row` was first read."""

    def judge(self, response: Message, row: Row, *, sent: int) -> Verdict:
        """`row` was read after the response had arrived, and `sent` is the last request that had begun after that."""
        has_changed = bool(self._row and self._row.nonce) and row != self._row  # a restore may insert the first row
        if row != self._row:
            self._row = row
            self._sent = sent

        is_responders = bool(row.nonce) and row.nonce == response.active
        if is_responders and has_changed:
            return Verdict.SHARED
        if response.row in (None, row.digest):  # earlier releases report no row
            return Verdict.CURRENT if is_responders else Verdict.UNKNOWN
        # If the row was the same before the request and after the response, the other process would have read that.
        return Verdict.OTHER if response.number > self._sent else Verdict.UNKNOWN
