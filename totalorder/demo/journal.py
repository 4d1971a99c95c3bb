"""A file of fixed-size rows in which a demo process records what it published or delivered, in order."""

import io
import struct
from pathlib import Path

import numpy as np
import numpy.typing as npt

ROW = np.dtype([("event", "<i8"), ("topic", "<i8"), ("g", "<i8"), ("at_ms", "<i8"), ("again", "<i8")])
"""The row format. event: see `event_number`; topic: the airport's index in the run's list; g: the global sequence
number, or 0 if unknown; at_ms: wall-clock time; again: 1 if the delivery was flagged `redelivered`.
"""

_PACK = struct.Struct("<qqqqq")
assert _PACK.size == ROW.itemsize
_OFFSET_BITS = 48


def event_number(partition: int, offset: int) -> int:
    """Identifies a record by one number, made from its offset and its partition's index in `scenario.partitions()`."""
    return partition << _OFFSET_BITS | offset


class Journal(io.BufferedWriter):
    """Appends rows to a file. They survive a kill of this process only after `flush` or `close`."""

    def __init__(self, path: Path) -> None:
        super().__init__(io.FileIO(path, "a"), 1 << 16)

    def add(self, *, event: int, topic: int, g: int, at_ms: int, again: bool = False) -> None:
        """Appends one row."""
        self.write(_PACK.pack(event, topic, g, at_ms, again))


def read_journal(path: Path) -> npt.NDArray[np.void]:
    """Returns all complete rows of a file, with the fields of `ROW`. A missing file has no rows."""
    if not path.exists():
        return np.zeros(0, dtype=ROW)
    content = path.read_bytes()
    return np.frombuffer(content, dtype=ROW, count=len(content) // ROW.itemsize)
