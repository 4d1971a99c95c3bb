"""Peer sampling: a perfect view, and Cyclon."""

from collections.abc import Sequence
from random import Random

CYCLON_VIEW, CYCLON_SHUFFLE = 30, 5
"""The paper does not state them. These are the values in the configuration of its authors' simulator."""


class PerfectViews:
    """Every process knows exactly which processes are alive."""

    def __init__(self, processes: int, random: Random) -> None:
        self.alive = list(range(processes))
        self._random = random

    def replace(self, index: int, newcomer: int) -> None:
        """Replaces the process at this index of `alive` with a new one."""
        self.alive[index] = newcomer

    def shuffle(self, process: int) -> None:
        """Does the view maintenance of one round. A perfect view needs none."""

    def peers(self, process: int, count: int) -> Sequence[int]:
        """Returns up to `count` different random peers."""
        chosen = self._random.sample(self.alive, min(count + 1, len(self.alive)))
        if process in chosen:
            chosen.remove(process)
        return chosen[:count]


class CyclonViews(PerfectViews):
    """Each process has a small view, and swaps part of it with its oldest entry in every round.

    Views contain dead processes until a shuffle finds them, and lack newcomers until shuffles spread them. A shuffle
    takes no time here, and a newcomer starts with a copy of the view of a random process.
    """

    def __init__(self, processes: int, random: Random) -> None:
        super().__init__(processes, random)
        self.views: dict[int, dict[int, int]] = {}
        """Maps each live process to its view, which maps a peer to the age of the entry."""
        for process in self.alive:
            self.views[process] = dict.fromkeys(super().peers(process, CYCLON_VIEW), 0)

    def replace(self, index: int, newcomer: int) -> None:
        """See PerfectViews."""
        self.views[newcomer] = dict(self.views[self._random.choice(self.alive)])
        del self.views[self.alive[index]]
        super().replace(index, newcomer)

    def shuffle(self, process: int) -> None:
        """See PerfectViews."""
        view = self.views[process] = {peer: age + 1 for peer, age in self.views[process].items()}
        if not view:
            return
        oldest = max(view, key=view.__getitem__)
        del view[oldest]
        if oldest in self.views:
            other = self.views[oldest]
            sent, returned = self._some(view, CYCLON_SHUFFLE - 1), self._some(other, CYCLON_SHUFFLE)
            _merge(oldest, other, received=sent | {process: 0}, sent=list(returned))
            _merge(process, view, received=returned, sent=list(sent))

    def peers(self, process: int, count: int) -> Sequence[int]:
        """See PerfectViews."""
        return list(self._some(self.views[process], count))

    def _some(self, view: dict[int, int], count: int) -> dict[int, int]:
        return {peer: view[peer] for peer in self._random.sample(list(view), min(count, len(view)))}


def _merge(owner: int, view: dict[int, int], *, received: dict[int, int], sent: list[int]) -> None:
    """Puts received entries into empty slots first, then into the slots of the entries that were sent."""
    for peer, age in received.items():
        if peer == owner or peer in view:
            continue
        if len(view) >= CYCLON_VIEW:
            if not sent:
                return
            del view[sent.pop()]
        view[peer] = age
