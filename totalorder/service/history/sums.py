"""Each replica's sum of digests after each event. A sum covers all earlier events, so comparing the last is enough."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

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
        offset: The run's place in the history.
    """

    keys: Keys
    sums: Sums
    at_ms: int
    release: str
    failed: tuple[int, ...] = ()
    offset: int = 0

    def __len__(self) -> int:
        return len(self.keys)

    @classmethod
    def decoded(cls, run: EncodedRun, offset: int) -> Self:
        """Convert the run of a record."""
        keys = np.frombuffer(run.keys, "<u8")
        sums = np.frombuffer(run.sums, "<u4")
        return cls(keys=keys, sums=sums, at_ms=run.at_ms, release=run.release, failed=run.failed, offset=offset)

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
    )


class Trail:
    """The runs of one replica: those that the reader has yet to reach, and the last `kept` events before them.

    Attributes:
        runs: The run of each event.
        failed: See Run.
    """

    def __init__(self, kept: int) -> None:
        self.runs: dict[int, Run] = {}
        self.failed: set[int] = set()
        self._kept = kept
        self._ahead: deque[Run] = deque()
        self._passed: deque[Run] = deque()
        self._passed_events = 0

    def add(self, run: Run) -> None:
        """Add the replica's next run."""
        self.runs.update(dict.fromkeys(run.keys.tolist(), run))
        self.failed.update(run.failed)
        self._ahead.append(run)

    def pass_before(self, offset: int) -> None:
        """Note that the reader has committed all events of the runs before this offset."""
        while self._ahead and self._ahead[0].offset < offset:
            self._passed.append(self._ahead.popleft())
            self._passed_events += len(self._passed[-1]) + 1

        while self._passed_events > self._kept and len(self._passed) > 1:
            run = self._passed.popleft()
            self._passed_events -= len(run) + 1
            self.failed.difference_update(run.failed)
            for key in run.keys.tolist():
                if self.runs.get(key) is run:
                    del self.runs[key]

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
