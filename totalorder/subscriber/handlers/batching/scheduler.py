"""Decides which events share a transaction when handlers run concurrently. Uses no clock, no I/O and no lock.

An event joins a batch when every earlier event with one of its keys has finished or is in that batch. So the events of
a hot key share a batch, and two running batches never have a key in common. A batch waits for nothing once it has
started, so there is no deadlock.

A batch holds each of its jobs by adding one to the job's `waits`. It may finish only a prefix, and gives the rest back.
"""

import math
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import islice, takewhile

from totalorder.subscriber.handlers.scheduler import Job, Scheduler

_CALM_EVENTS = 5_000
"""After a conflict has made the batches smaller, they double each time that this many events have finished."""


class Batch[T](Job[T]):
    """Several jobs for one worker, in their order. The worker sets `done` and `had_conflict`."""

    __slots__ = ("done", "had_conflict", "members")

    def __init__(self, members: list[Job[T]]) -> None:
        super().__init__(members[0].index, members[0].item, (), 0)
        self.members = members
        self.done = 0
        self.had_conflict = False


class BatchScheduler[T](Scheduler[T]):
    """A Scheduler whose `take` may return a Batch. An event for which `is_single` is true joins none."""

    def __init__(self, batch_size: int, workers: int, is_single: Callable[[T], bool]) -> None:
        super().__init__()
        self._batch_size = batch_size
        self._workers = workers
        self._is_single = is_single
        self._held = 0
        """The number of jobs in running batches."""
        self._fitting = batch_size
        """Twice what the last batch could finish. A batch that holds more would only keep it from other workers."""
        self._ceiling = batch_size
        """The limit after conflicts, which come from rows that no key names."""
        self._calm = 0
        """The events finished since the limit moved."""

    def take(self, before: float = math.inf) -> Job[T]:
        """Start the oldest ready job, and any that can share its transaction and have an index below `before`."""
        first = self.ready[0][1]
        limit = min(self._fitting, self._ceiling)
        if limit == 1 or not self._may_join(first, before):
            return super().take()

        members = self._unkeyed(limit, before) if first.keys is None else self._keyed(limit, before)
        if len(members) == 1:
            heappush(self.ready, (first.index, first))
            return super().take()

        for job in members:
            job.waits += 1
            job.attempts = 1
        self.running += 1
        self._held += len(members)
        return Batch(members)

    def _may_join(self, job: Job[T], before: float) -> bool:
        return not job.attempts and job.index < before and not self._is_single(job.item)

    def _unkeyed(self, limit: int, before: float) -> list[Job[T]]:
        """Remove a job that runs alone from `ready`, and return it with the next jobs that run alone too."""
        later = takewhile(lambda job: job.keys is None and self._may_join(job, before), self._unadmitted)
        return [heappop(self.ready)[1], *islice(later, limit - 1)]

    def _keyed(self, limit: int, before: float) -> list[Job[T]]:
        """Remove one worker's share of the jobs from `ready`, and return them with those that wait only for them."""
        ready = self.ready
        share = math.ceil((len(self.ready) + self._held) / self._workers)
        members: list[Job[T]] = []
        unblocked: list[tuple[int, Job[T]]] = []
        satisfied: dict[int, int] = {}

        while len(members) < limit:
            if share and ready and (not unblocked or ready[0] < unblocked[0]):
                if not self._may_join(ready[0][1], before):
                    share = 0
                    continue
                job = heappop(ready)[1]
                share -= 1
            elif unblocked:
                job = heappop(unblocked)[1]
            else:
                break

            members.append(job)
            for follower in job.followers:
                count = satisfied[follower.index] = satisfied.get(follower.index, 0) + 1
                if count == follower.waits and self._may_join(follower, before):
                    heappush(unblocked, (follower.index, follower))
        return members

    def finish(self, job: Job[T]) -> T | None:
        """See Scheduler. Of a Batch, it finishes the first `done` jobs."""
        if not isinstance(job, Batch):
            self._note_calm(1)
            return super().finish(job)

        self._adapt(job)
        self._held -= len(job.members)
        self.running += job.done - 1
        for member in job.members[job.done :]:
            self._give_back(member)

        last = None
        for member in job.members[: job.done]:
            if (item := super().finish(member)) is not None:
                last = item
        return last

    def postpone(self, job: Job[T], until: float) -> None:
        """See Scheduler. A Batch has no retries, so its jobs are ready at once."""
        if isinstance(job, Batch):
            self.finish(job)
        else:
            super().postpone(job, until)

    def _give_back(self, job: Job[T]) -> None:
        job.waits -= 1
        job.attempts = 0
        is_admitted = not self._unadmitted or job.index < self._unadmitted[0].index
        if is_admitted and not job.waits:
            heappush(self.ready, (job.index, job))

    def _adapt(self, batch: Batch[T]) -> None:
        doubled = min(self._batch_size, max(2, 2 * batch.done))
        self._fitting = max(self._fitting, doubled) if batch.done == len(batch.members) else doubled
        if batch.had_conflict:
            self._ceiling = max(1, len(batch.members) // 4)
            self._calm = 0
        else:
            self._note_calm(batch.done)

    def _note_calm(self, events: int) -> None:
        self._calm += events
        if self._calm >= _CALM_EVENTS:
            self._ceiling = min(self._batch_size, 2 * self._ceiling)
            self._calm = 0
