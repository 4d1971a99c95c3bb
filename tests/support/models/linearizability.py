"""Checks a history of reads and writes of registers for linearizability. It knows nothing about totalorder.

Every write has a value of its own, so each read names its write. The history of a register is then linearizable unless
a read ends before its write starts, or the periods in which two values must be current conflict.
"""

import math
from collections import defaultdict
from itertools import pairwise
from typing import NamedTuple


class Operation(NamedTuple):
    """A read of None saw the initial value. A write whose outcome is unknown ends at infinity."""

    kind: str
    key: str
    value: object
    start: float
    end: float


def violations(history: list[Operation]) -> list[str]:
    """Return a description of each violation that is found. There is one unless the history is linearizable."""
    keys = sorted({one.key for one in history})
    return [f"{key}: {what}" for key in keys for what in _of_register([one for one in history if one.key == key])]


def _of_register(history):
    writes = {one.value: one for one in history if one.kind == "write"}
    writes[None] = Operation("write", "", None, -math.inf, -math.inf)
    by_value = defaultdict(list)
    for one in (*writes.values(), *(one for one in history if one.kind == "read")):
        if one.value not in writes or one.end < writes[one.value].start:
            yield f"{one.value!r} was read before it was written"
        by_value[one.value].append(one)
    # A value is current throughout the time from its earliest end to its latest start, or else at one instant between.
    spans = [(min(one.end for one in ones), max(one.start for one in ones), repr(at)) for at, ones in by_value.items()]
    periods = sorted(span for span in spans if span[0] < span[1])
    for first, second in pairwise(periods):
        if second[0] < first[1]:
            yield f"{first[2]} and {second[2]} were both current at {second[0]}"
    for end, start, value in spans:
        for period in periods if start <= end else ():
            if period[0] < start and end < period[1]:
                yield f"{period[2]} was read after {value} had replaced it"
