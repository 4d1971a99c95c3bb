"""What one process does in one trial, and how it measures itself."""

import math
import signal
import struct
import sys
import time
from array import array
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

HEAD = struct.Struct("<dQ")
"""Each value starts with its send time and its number."""
BASELINES = ("confluent", "aiokafka")


@dataclass(frozen=True, kw_only=True)
class Service:
    """A service or a baseline."""

    way: str
    """run, iterator, poll_batch, or one of the BASELINES."""
    is_async: bool = False
    store: str | None = None
    """postgresql, sqlite or kafka."""
    batch_size: int | None = None
    """The most events in a transaction. None means one."""
    concurrency: int | None = None
    is_distant: bool = False
    """Whether each round trip to the database takes a millisecond longer."""

    @property
    def is_baseline(self) -> bool:
        """Whether it does without totalorder."""
        return self.way in BASELINES

    @property
    def name(self) -> str:
        """A name that can be part of an id or a file name."""
        words = (
            self.way,
            self.is_async and "asyncio",
            self.store,
            self.batch_size and f"by{self.batch_size}",
            self.concurrency and f"times{self.concurrency}",
            self.is_distant and "distant",
        )
        return "-".join(word for word in words if isinstance(word, str))


@dataclass(frozen=True, kw_only=True)
class Task:
    """The input of one process. It stops after `events` events, or `seconds` after its warm-up."""

    service: Service
    id: str
    servers: str
    domain: str
    topics: Sequence[str]
    offsets: Mapping[str, int] = field(default_factory=dict)
    """Where a baseline starts in each topic's only partition."""
    address: str = ""
    """The store's URL, file or output topic."""
    events: int
    seconds: float
    warm_up_s: float = 0.0
    caught_up_s: float = -math.inf
    """It also stops at the first event that is younger than this."""
    takes_turns: bool = False
    """Whether it stops itself once it is ready, until its first turn."""


class Meter:
    """Records each event that is handled, and decides when the trial ends. Services and baselines pay the same for it.

    The clocks run from the first event after the warm-up until `finish`, which follows the last commit. If the
    events end within the warm-up, all of them count.
    """

    def __init__(self, task: Task) -> None:
        self.is_done = False
        self._phases_s = [task.warm_up_s, task.seconds] if task.warm_up_s else [task.seconds]
        """The durations of the phases that have not started. Each one restarts the clocks."""
        self._stop: Callable[[], object] = lambda: None
        self._rows = array("d")
        """The number, send time and arrival time of each event."""
        self._full = 3 * task.events
        self._caught_up_s, self._takes_turns = task.caught_up_s, task.takes_turns
        self._next_step_s = 0.0
        self._began_s = self._began_cpu_s = self._ended_s = self._ended_cpu_s = 0.0

    def start(self, stop: Callable[[], object] = lambda: None) -> None:
        """Reports that the process is ready for events. The end of the trial calls `stop`."""
        self._stop = stop
        sys.stdout.write("{}\n")
        sys.stdout.flush()
        if self._takes_turns:
            signal.raise_signal(signal.SIGSTOP)

    def note(self, value: Any) -> int:
        """Records an event, and returns its number."""
        sent_s, number = HEAD.unpack_from(value)
        now = time.time()
        self._rows.extend((number, sent_s, now))
        if now >= self._next_step_s or len(self._rows) >= self._full or now - sent_s < self._caught_up_s:
            self._step(now)
        return number  # type: ignore[no-any-return]

    def _step(self, now: float) -> None:
        is_last = len(self._rows) >= self._full
        if self._phases_s and not (is_last and self._began_s):
            self._began_s, self._began_cpu_s = now, time.process_time()
            self._next_step_s = now + self._phases_s.pop(0)
            if not is_last:
                return
        if not self.is_done:
            self.is_done = True
            self._phases_s.clear()
            self._stop()

    def finish(self) -> None:
        """Stops the clocks."""
        self._ended_s, self._ended_cpu_s = time.time(), time.process_time()

    def report(self) -> dict[str, Any]:
        """Returns the fields of a `process.Report`."""
        peak_kb = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
        return {
            "began_s": self._began_s,
            "seconds": self._ended_s - self._began_s,
            "cpu_s": self._ended_cpu_s - self._began_cpu_s,
            "peak_mb": peak_kb * 1_024 / 1e6,
            "rows": self._rows.tolist(),
        }
