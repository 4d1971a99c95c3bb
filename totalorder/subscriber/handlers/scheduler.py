"""Decides which events may be handled at the same time. Uses no clock, no I/O and no lock.

An event starts when every earlier event that shares a key with it has finished. An event without a set of keys runs
alone. Any execution that obeys these two rules has the result of handling the events one at a time.

Each event waits only for the latest earlier event of each key, so adding and finishing it cost one step per key. The
oldest event in the window never waits for another, so there is no deadlock.
"""

import math
from collections import deque
from collections.abc import Collection, Hashable
from heapq import heappop, heappush

Keys = Collection[Hashable] | None
"""The keys of an event, or None if it runs alone."""


class Job[T]:
    """An event in the window."""

    __slots__ = ("attempts", "followers", "index", "is_finished", "item", "keys", "size", "waits")

    def __init__(self, index: int, item: T, keys: Keys, size: int) -> None:
        self.index = index
        self.item = item
        self.keys = keys
        self.size = size
        self.attempts = self.waits = 0
        self.followers: list[Job[T]] = []
        """The jobs that wait for this one, once for each key. `waits` counts the other direction."""
        self.is_finished = False


class Scheduler[T]:
    """The window: the events from the oldest unfinished one on. Every job from `take` must be given back once."""

    def __init__(self) -> None:
        self.window: deque[Job[T]] = deque()
        self.bytes = self.running = 0
        self.ready: list[tuple[int, Job[T]]] = []
        """A heap of the jobs that may start. The oldest goes first, because it holds back the position."""
        self._added = 0
        self._unadmitted: deque[Job[T]] = deque()
        """The jobs that wait for a job that runs alone, or for their own turn to do so."""
        self._admitted = 0
        """The number of unfinished jobs before those."""
        self._is_alone = False
        self._latest: dict[Hashable, Job[T]] = {}
        self._postponed: list[tuple[float, int, Job[T]]] = []
        self._prefix: list[T] = []

    def add(self, item: T, keys: Keys, size: int) -> None:
        """Append the next event of the order."""
        self._added += 1
        self.window.append(job := Job(self._added, item, keys, size))
        self.bytes += size
        if keys is None or self._unadmitted or self._is_alone:
            self._unadmitted.append(job)
            self._admit_waiting()
        else:
            self._admit(job, keys)

    def _admit_waiting(self) -> None:
        waiting = self._unadmitted
        while waiting and not self._is_alone and (waiting[0].keys is not None or not self._admitted):
            job = waiting.popleft()
            self._is_alone = job.keys is None
            self._admit(job, job.keys or ())

    def _admit(self, job: Job[T], keys: Collection[Hashable]) -> None:
        self._admitted += 1
        latest = self._latest
        for key in keys:
            if key in latest and (earlier := latest[key]) is not job:
                earlier.followers.append(job)
                job.waits += 1
            latest[key] = job
        if not job.waits:
            heappush(self.ready, (job.index, job))

    def take(self, before: float = math.inf) -> Job[T]:  # noqa: ARG002
        """Start an attempt of the oldest ready job. There must be one, and its index must be below `before`."""
        job = heappop(self.ready)[1]
        job.attempts += 1
        self.running += 1
        return job

    def finish(self, job: Job[T]) -> T | None:
        """Release the jobs that wait for this one. If the finished prefix grows, return its last event."""
        assert not job.is_finished, "an event was finished twice"
        job.is_finished = True
        self.running -= 1
        self._admitted -= 1

        latest = self._latest
        window = self.window
        last = None

        for key in job.keys or ():
            if latest.get(key) is job:
                del latest[key]
        for follower in job.followers:
            follower.waits -= 1
            if not follower.waits:
                heappush(self.ready, (follower.index, follower))

        if not self._admitted:
            self._is_alone = False
            self._admit_waiting()

        while window and window[0].is_finished:
            job = window.popleft()
            self.bytes -= job.size
            self._prefix.append(last := job.item)
        return last

    def postpone(self, job: Job[T], until: float) -> None:
        """End a failed attempt. The job keeps its keys, but no worker, and is ready again at the time `until`."""
        self.running -= 1
        heappush(self._postponed, (until, job.index, job))

    def resume(self, now: float) -> float:
        """Make the postponed jobs ready whose time has come. Returns the time of the next one."""
        while self._postponed and self._postponed[0][0] <= now:
            heappush(self.ready, heappop(self._postponed)[1:])
        return self._postponed[0][0] if self._postponed else math.inf

    def collect(self) -> list[T]:
        """Return the events by which the finished prefix has grown since the last call."""
        prefix = self._prefix
        self._prefix = []
        return prefix
