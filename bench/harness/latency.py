"""Records when events arrive at a worker process, and computes their latencies."""

import contextlib
import gc
import math
import struct
import time
from array import array
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import Connection

import numpy as np
from numpy.typing import ArrayLike

from totalorder.bench.harness.worker import Worker
from totalorder.bench.workload import Floats
from totalorder.errors import Error

READY_TIMEOUT_S = 120.0
SENT = struct.Struct("<d")
"""Each value starts with its send time."""
_POLL_S = 0.05
_END_S = 30.0
_STALL_S = 120.0


class Receiver(Worker):
    """A worker that records each event's arrival time. The constructor waits until it is ready."""

    def __init__(self, work: Callable[..., None], *arguments: object) -> None:
        super().__init__(work, *arguments)
        try:
            self.receive("Starting a receiver", READY_TIMEOUT_S)
        except BaseException:
            self.__exit__()
            raise

    def all_of(self, expected: int, timeout_s: float) -> Floats:
        """Waits for `expected` events or the timeout, and returns a (sent, received) row in seconds per event so far.

        The worker keeps receiving, so this can be called again.
        """
        with contextlib.suppress(ConnectionError):  # If the worker has exited, `receive` reports it.
            self.pipe.send((expected, timeout_s))
        rows: Floats = self.receive("Receiving events", timeout_s + _END_S)
        return rows


def note_arrivals(pipe: Connection, values: Callable[[], Sequence[bytes]]) -> None:
    """Records each value's arrival time until the parent closes the pipe.

    Responds to each request with all rows so far, once the expected number has arrived or the request has timed out.
    """
    gc.freeze()  # Otherwise a collection scans all imported objects, which takes 0.1 s on busy cores.
    pipe.send("ready")
    sent, received = array("d"), array("d")
    expected, deadline, check_at = None, float("inf"), 0.0
    with contextlib.suppress(EOFError, ConnectionError):
        while True:
            found = values()
            now = time.time()
            sent.extend([SENT.unpack_from(value)[0] for value in found])
            received.extend([now] * len(found))
            if expected is not None and (len(sent) >= expected or time.monotonic() >= deadline):
                pipe.send(np.column_stack((sent, received)))
                expected = None
            if expected is None and now >= check_at:
                check_at = now + _POLL_S
                if pipe.poll():
                    expected, timeout_s = pipe.recv()
                    deadline = time.monotonic() + timeout_s


def arrivals(receivers: Mapping[str, Receiver], events: int) -> dict[str, Floats]:
    """Returns each receiver's (sent, received) rows, and waits for them as long as it makes progress.

    Raises Error unless all have received the same `events` events, once each.
    """
    found, expected = {}, None
    for name, receiver in receivers.items():
        before = -1
        while before < len(rows := receiver.all_of(events, _STALL_S)) < events:
            before = len(rows)
        distinct = np.unique(rows[:, 0])
        expected = distinct if expected is None else expected
        if not len(rows) == len(distinct) == events or not np.array_equal(distinct, expected):
            raise Error(
                f"Events missing or repeated: {name} has {np.isin(distinct, expected).sum():,} of {events:,}, "
                f"in {len(rows):,} deliveries",
                remedy="Please report this as a bug",
            )
        found[name] = rows
    return found


def delays_of(rows: Floats, began: float = -math.inf, end: float = math.inf) -> Floats:
    """Returns the latencies of the (sent, received) rows that were sent in [began, end)."""
    sent = rows[:, 0]
    found: Floats = (rows[:, 1] - sent)[(sent >= began) & (sent < end)]
    return found


def percentiles_ms(*seconds: ArrayLike) -> tuple[float, float]:
    """Returns the median and 99th percentile of all these times combined, in milliseconds."""
    p50, p99 = np.percentile(np.concatenate(seconds, axis=None), (50, 99)) * 1_000
    return float(p50), float(p99)
