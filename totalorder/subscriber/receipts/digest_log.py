"""`DigestLog`: the running sum of a service's digests at each delivery number, in four bytes per event."""

from array import array
from collections import deque
from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.receipts import NO_DIGEST

_MAX_JOINED = 4_096
"""Small batches are joined up to this length. A live subscriber keeps them for as long as the job is down."""


class _Run(NamedTuple):
    """Consecutive events. `sums` has the sum before the first one, and then the sum after each."""

    first: int
    sums: "array[int]"

    @property
    def end(self) -> int:
        return self.first + len(self.sums) - 1


class DigestLog:
    """Sums are appended in ascending order of their numbers, and are forgotten from the oldest on."""

    def __init__(self) -> None:
        self._runs: deque[_Run] = deque()

    def __bool__(self) -> bool:
        return bool(self._runs)

    def add(self, numbers: Iterable[int], sums: "array[int]", before: int) -> None:
        """Store the sum after each of these events. `before` is the sum before the first one."""
        if not sums:
            return
        numbered = np.fromiter(numbers, np.int64, len(sums))
        is_consecutive = numbered.item(-1) - numbered.item(0) == len(sums) - 1
        gaps = [] if is_consecutive else (np.flatnonzero(np.diff(numbered) != 1) + 1).tolist()

        for start, end in pairwise((0, *gaps, len(sums))):
            self._run_at(numbered.item(start), before).sums.extend(sums[start:end])
            before = sums[end - 1]

    def _run_at(self, number: int, before: int) -> _Run:
        """Return the run that this event continues, which may be a new one."""
        last = self._runs[-1] if self._runs else None
        if last is None or last.end != number or last.sums[-1] != before or len(last.sums) > _MAX_JOINED:
            self._runs.append(_Run(number, array("I", [before])))
        return self._runs[-1]

    def between(self, first: int, last: int) -> tuple[Ints, Ints]:
        """Return the own digest and the sum of each event from `first` through `last`, or NO_DIGEST for both."""
        digests, sums = np.full((2, last - first + 1), NO_DIGEST, np.int64)
        for run in self._runs:
            if run.first > last:
                break
            start, end = max(first, run.first), min(last + 1, run.end)
            if start < end:
                known = np.array(run.sums[start - run.first : end - run.first + 1], np.uint32)
                digests[start - first : end - first] = known[1:] - known[:-1]  # modulo 2**32
                sums[start - first : end - first] = known[1:]
        return digests, sums

    def forget(self, through: int) -> None:
        """Free the runs that end at this number or earlier."""
        while self._runs and self._runs[0].end <= through + 1:
            self._runs.popleft()
