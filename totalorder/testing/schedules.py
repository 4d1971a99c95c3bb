"""Seeded ways in which a replica may handle the same events, and the search for the fewest that differ. No I/O."""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Self

from totalorder.subscriber.handlers.scheduler import Job, Keys, Scheduler
from totalorder.testing.clock import Clock

_BATCH_SIZES = (None, 2, 3, 100)
_CRASHES = 2


@dataclass(frozen=True, kw_only=True)
class Schedule:
    """What happens to each event, by its index. The schedule therefore stays the same when other events are left out.

    The default is a single handler without batches or crashes.
    """

    batch_size: int | None = None
    ranks: Sequence[float] | None = None
    """Of the handlers that may run at the same time, the one with the lowest rank commits first."""
    crashes: frozenset[int] = frozenset()
    """The events after whose first handler the process dies, before it commits."""
    clock: Clock | None = None
    reverses_results: bool = False
    """Whether a query without ORDER BY returns its rows in the opposite order."""
    skips_ids: bool = False
    """Whether a rollback has used up a generated id of each table."""

    @classmethod
    def drawn(cls, seed: int, events: int, *, is_concurrent: bool) -> Self:
        """Return the schedule of a seed."""
        rng = random.Random(seed)
        ranks = rng.sample(range(events), events) if seed else range(events, 0, -1)  # seed 0 overtakes at every chance
        return cls(
            batch_size=_BATCH_SIZES[seed % len(_BATCH_SIZES)],
            ranks=ranks if is_concurrent else None,
            crashes=frozenset(rng.sample(range(events), min(events, _CRASHES))),
            clock="later" if seed % 2 else "event",
            reverses_results=True,
            skips_ids=True,
        )

    def order(self, indexes: Sequence[int], keys: Sequence[Keys]) -> list[int]:
        """Return the indexes in the order of their commits. The real scheduler decides what the keys allow."""
        if (ranks := self.ranks) is None:
            return list(indexes)
        scheduler, running, order = Scheduler[int](), list[Job[int]](), []
        for index, own in zip(indexes, keys, strict=True):
            scheduler.add(index, own, 0)

        while scheduler.window:
            running += [scheduler.take() for _ in range(len(scheduler.ready))]
            running.remove(job := min(running, key=lambda job: ranks[job.item]))
            scheduler.finish(job)
            order.append(job.item)
        return order


def fewest(indexes: list[int], differs: Callable[[list[int]], bool]) -> list[int]:
    """Return a part of the indexes that still differs, and from which no single one can be left out."""
    size = max(1, len(indexes) // 2)
    while True:
        before, at = len(indexes), 0
        while at < len(indexes):
            rest = indexes[:at] + indexes[at + size :]
            if rest and differs(rest):
                indexes = rest
            else:
                at += size
        if size == 1 and len(indexes) == before:
            return indexes
        size = max(1, size // 2)
