"""Each replica's sum of digests after each event. A sum covers all earlier events, so comparing the last is enough."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from totalorder.service.history.records import EncodedRun, Vote

Keys = npt.NDArray[np.uint64]
Sums = npt.NDArray[np.uint32]


@dataclass(frozen=True, kw_only=True, eq=False)
class Run:
    """Consecutive events of one replica.

    Attributes:
        at_ms: When the first was computed.
        release: The code that has computed them.
        failed: The ids of the events and timers that a verdict has failed.
        is_stored: Whether it is a database's last event, which a worker has found at its start. `failed` is unknown.
        offset: The run's place in the history.
    """

    keys: Keys
    sums: Sums
    at_ms: int
    release: str
    failed: tuple[int, ...] = ()
    is_stored: bool = False
    offset: int = 0

    def __len__(self) -> int:
        return len(self.keys)

    @classmethod
    def decoded(cls, run: EncodedRun, offset: int) -> Self:
        """Convert the run of a record."""
        arrays: dict[str, Any] = {"keys": np.frombuffer(run.keys, "<u8"), "sums": np.frombuffer(run.sums, "<u4")}
        return cls(**vars(run) | arrays, offset=offset)

    def vote_on(self, key: int) -> Vote:
        """Return the sum after one of the events."""
        return Vote(int(self.sums[(self.keys == np.uint64(key)).argmax()]), self.at_ms)


def encoded(runs: Sequence[Run]) -> EncodedRun:
    """Join consecutive runs of one release."""
    return EncodedRun(
        keys=np.concatenate([run.keys for run in runs]).astype("<u8").tobytes(),
        sums=np.concatenate([run.sums for run in runs]).astype("<u4").tobytes(),
        at_ms=runs[0].at_ms,
        release=runs[0].release,
        failed=tuple(each for run in runs for each in run.failed),
        is_stored=runs[0].is_stored,
    )


class Trail:
    """The runs of one replica: those that the reader has yet to reach, and the last `kept` events before them.

    Attributes:
        runs: The run of each event.
        failed: See Run.
        ahead_events: How many events the reader has yet to reach.
    """

    def __init__(self, kept: int) -> None:
        self.runs: dict[int, Run] = {}
        self.failed: set[int] = set()
        self.ahead_events = 0
        self._kept = kept
        self._ahead: deque[Run] = deque()
        self._passed: deque[Run] = deque()
        self._passed_events = 0

    def add(self, run: Run) -> int:
        """Add a run, and return the offset from which the history has this one and all of later events."""
        keys = run.keys.tolist()
        if run.is_stored and self.last_known(keys) is not None and self.first_difference(run, keys) is None:
            return self.runs[keys[0]].offset  # the first record of an event has its release, time and verdicts

        place = len(self._ahead)
        while place and self._ahead[place - 1].at_ms > run.at_ms:  # a fenced worker has published it late
            place -= 1
            run = replace(run, offset=self._ahead[place].offset)
        self._ahead.insert(place, run)
        self.ahead_events += len(run)
        self.runs.update(dict.fromkeys(keys, run))
        self.failed.update(run.failed)
        return run.offset

    def pass_before(self, offset: int) -> None:
        """Note that the reader has committed all events of the runs before this offset."""
        while self._ahead and self._ahead[0].offset < offset:
            self._passed.append(self._ahead.popleft())
            self.ahead_events -= len(self._passed[-1])
            self._passed_events += len(self._passed[-1]) + 1

        while self._passed_events > self._kept and len(self._passed) > 1:
            run = self._passed.popleft()
            self._passed_events -= len(run) + 1
            self.failed.difference_update(run.failed)
            for key in run.keys.tolist():
                if (later := self.runs.pop(key, run)) is not run:
                    self.runs[key] = later

    def last_known(self, keys: Sequence[int]) -> int | None:
        """Return the index of the last of these events that the replica has committed."""
        if self.runs.keys().isdisjoint(keys):
            return None
        return next(index for index in reversed(range(len(keys))) if keys[index] in self.runs)

    def first_difference(self, other: Run, keys: Sequence[int]) -> int | None:
        """Return the first event of another replica's run after which the sums differ. `keys` are the run's."""

        def differs(index: int) -> bool:
            run = self.runs.get(keys[index])
            return run is not None and run.vote_on(keys[index]).sum != other.sums[index]

        last = self.last_known(keys)
        if last is None or not differs(last):
            return None
        return keys[next(filter(differs, range(len(keys))))]
