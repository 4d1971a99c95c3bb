"""Decides whether a row differs or the replica only lags. It has no I/O.

A row that differed in the scan is read again in rounds: first the replica's progress, then the replica's row, then the
source's row, and last the end of the source's log.
"""

from enum import Enum
from typing import NamedTuple


class Verdict(Enum):
    """The result for a row, a table or a database. The values are the command's exit codes."""

    EQUAL = 0
    DIFFERENT = 1
    UNKNOWN = 2


class KeyRows(NamedTuple):
    """The rows that have one key on one side. Without a primary key, the whole row is the key.

    Attributes:
        content: The sum of the hashes of their values.
        version: The sum of their versions. It shows a change that was undone between two reads.
    """

    copies: int = 0
    content: int = 0
    version: int = 0


def judge(replica: KeyRows, *, reached: int, had_at: int | None, unchanged_since: int | None) -> Verdict:
    """Judges one key in one round. All positions are LSNs of the source.

    Args:
        replica: The replica's rows.
        reached: The replica had applied every commit up to here before they were read.
        had_at: Where the source was first seen with the same content, if it was.
        unchanged_since: The earlier round since which neither side has changed, if there is one.
    """
    if had_at is not None:
        # A replica that has stopped also lacks a row that the source has since deleted.
        return Verdict.EQUAL if replica.copies or reached >= had_at else Verdict.UNKNOWN
    return Verdict.DIFFERENT if unchanged_since is not None and reached >= unchanged_since else Verdict.UNKNOWN
