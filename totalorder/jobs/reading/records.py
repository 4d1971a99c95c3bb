"""The interface that both range readers implement, and the per-partition columns that they return."""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from totalorder.errors import Error, StateError
from totalorder.jobs.reading.ranges import Range, ReadPlan
from totalorder.sequencer.wire.limits import MAX_TOPIC_CHARS

Ints = npt.NDArray[np.int64]
NONE = -1
Place = tuple[str, int]
"""Kafka topic and partition."""
OnQuiet = Callable[[], None]
"""Called repeatedly while none of the remaining records arrive. It may block and may raise."""


class Records(NamedTuple):
    """Records of one partition as columns, in offset order.

    `topic` is the pub/sub topic's number in `Names`, or NONE. `control` maps each control record's row to its value.
    """

    offset: Ints
    timestamp_ms: Ints
    crc: Ints
    topic: Ints
    control: Mapping[int, bytes]

    def part(self, begin: int, end: int) -> "Records":
        """Returns the rows from `begin` to `end`, exclusive."""
        if end - begin == len(self.offset):
            return self
        control = {place - begin: value for place, value in self.control.items() if begin <= place < end}
        offset, timestamp_ms, crc, topic = (column[begin:end] for column in self[:4])
        return Records(offset, timestamp_ms, crc, topic, control)


class Names:
    """Numbers the pub/sub topic names found in keys or headers, starting at 0."""

    def __init__(self) -> None:
        self._codes: dict[bytes, int] = {}
        self._names: list[str] = []

    def code(self, raw: bytes | None) -> int:
        """Returns a name's number, or NONE if the name is missing, empty, too long or not UTF-8."""
        if not raw:
            return NONE
        code = self._codes.get(raw)
        return self._new(raw) if code is None else code

    def _new(self, raw: bytes) -> int:
        try:
            name = raw.decode()
        except UnicodeDecodeError:
            return NONE
        if len(name) > MAX_TOPIC_CHARS:
            return NONE
        self._codes[raw] = len(self._names)
        self._names.append(name)
        return self._codes[raw]

    def recoded(self, codes: Ints, counted: "Names") -> Ints:
        """Converts numbers from the table `counted` to this table."""
        used, places = np.unique(codes, return_inverse=True)
        here = [NONE if code == NONE else self.code(counted[code].encode()) for code in used.tolist()]
        return np.array(here, dtype=np.int64)[places]

    def __getitem__(self, code: int) -> str:
        return self._names[code]


class RangeReader(Protocol):
    """A Kafka consumer that reads exact offset ranges, for one set of connection settings."""

    def read(self, plan: ReadPlan, names: Names, on_quiet: OnQuiet) -> Iterator[tuple[int, Records]]:
        """Yields all committed records of the plan's ranges as pairs of a range's index and some non-empty records.

        Records are in offset order within a range, and ranges come in any order. Raises StateError for offsets that
        Kafka no longer has, BrokerUnavailable if nothing arrives for `silence_s`, and any error from `on_quiet`.
        """

    def forget(self, topic: str) -> None:
        """Drops the prefetched records of a topic."""

    def close(self) -> None:
        """Closes the connections."""


def by_place(plan: ReadPlan) -> dict[Place, int]:
    """Maps each partition to the index of its range in the plan. Raises Error if a partition has two ranges."""
    places = {(wanted.topic, wanted.partition): at for at, wanted in enumerate(plan.ranges)}
    if len(places) < len(plan.ranges):
        raise Error("Read plan has two ranges of one partition", remedy="Report this as a bug")
    return places


def removed(wanted: Range, reason: str) -> StateError:
    """Returns the error for a range whose first records Kafka has removed."""
    return StateError(
        f"Records were removed before they were stamped: {wanted.topic}[{wanted.partition}], in offsets {wanted.begin} "
        f"to {wanted.end} ({reason})",
        remedy="Set retention.ms and retention.bytes to cover the longest downtime of the job. "
        'Set on_data_loss = "record" to continue and record the loss in the total order',
    )
