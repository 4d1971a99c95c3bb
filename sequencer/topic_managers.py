"""The topic managers' counters during one batch. They advance by the counts of each run, without seeing an event."""

from collections.abc import Mapping, Set

import numpy as np

from totalorder.sequencer.groups import GroupChange
from totalorder.sequencer.stamper import RunStart
from totalorder.sequencer.state import Hot
from totalorder.sequencer.tally import Run
from totalorder.sequencer.wire.arrays import Ints
from totalorder.sequencer.working_copy import WorkingCopy

_NOTHING: frozenset[int] = frozenset()


class TopicManagers:
    """Advances the counters of all topics, and notes in `starts` what the stamper needs to know of each run."""

    def __init__(self, hot: Hot, working: WorkingCopy) -> None:
        self.g = hot.g
        self.clocks = hot.clocks.copy()
        self.last_g = hot.last_g.copy()
        self._owed: dict[int, Set[int]] = dict(hot.owed)
        self.rekey = set(hot.rekey)
        self.opening = set(hot.opening)
        self.starts: list[RunStart] = []
        self._working = working
        self._is_described = np.zeros(len(self.clocks), dtype=np.int64)
        """Whether `starts` has a topic's present group, and its next event needs nothing more."""
        self._room = [self.clocks, self.last_g, self._is_described]
        self.grow()

    def grow(self) -> None:
        """Adds counters for new topics. The arrays have spare capacity, because any request may add more topics."""
        size = len(self._working.topics)
        if size == len(self.clocks):
            return
        assert size > len(self.clocks), "topic ids are never freed"
        if size > len(self._room[0]):
            none = np.zeros(max(size, 2 * len(self.clocks)) - len(self.clocks), dtype=np.int64)
            self._room = [np.append(column[: len(self.clocks)], none) for column in self._room]
        self.clocks, self.last_g, self._is_described = (column[:size] for column in self._room)

    def apply(self, changed: GroupChange) -> None:
        """Records the entries and keyframes that a group change requires in each topic's next event."""
        for topic, peers in changed.owed.items():
            owed = self._owed.get(topic, _NOTHING)
            if not isinstance(owed, set):  # shared with the previous state, so copy it on the first change
                owed = self._owed[topic] = set(owed)
            owed |= peers
        self.rekey |= changed.shrunk
        self.opening |= changed.opened
        self._is_described[[*changed.owed, *changed.opened]] = False

    def owed(self) -> Mapping[int, frozenset[int]]:
        """Returns the required entries that are still pending after the batch."""
        return {topic: frozenset(peers) for topic, peers in self._owed.items()}

    def position(self) -> int:
        """Allocates the next position in the total order for something other than an event."""
        self.g += 1
        return self.g

    def count(self, run: Run, topic: Ints) -> None:
        """Gives a run its positions. `topic` has the ids of `run.topic`."""
        is_new = self._is_described[topic] == 0
        new = topic[is_new].tolist()
        self._is_described[topic] = True
        pending = (self._owed.keys() & new) | self.opening.intersection(new)
        start = RunStart(
            g=self.g,
            size=run.size,
            members={one: self._working.members(one) for one in new},
            forced={one: self._take_forced(one) for one in pending},
            rekey=self.rekey.intersection(new),
        )
        self.starts.append(start)
        self.rekey -= start.rekey
        if start.forced:
            self._carry_rekey(start, topic[is_new & (run.count == 1)].tolist())

        self.clocks[topic] += run.count
        self.last_g[topic] = self.g + 1 + run.last
        self.g += run.size

    def _take_forced(self, topic: int) -> Ints:
        """Returns the entries that the topic's next event must carry. They are no longer pending."""
        forced = self._owed.pop(topic, _NOTHING)
        if topic in self.opening:
            self.opening.remove(topic)
            forced = forced | self._working.together(topic)
        return np.array(sorted(forced), dtype=np.int64)

    def _carry_rekey(self, start: RunStart, lone: list[int]) -> None:
        """An event after one with a non-member's entry is a keyframe. For the `lone` topics, it is in a later run."""
        for topic in start.forced.keys() & lone:
            if not np.isin(start.forced[topic], start.members[topic], assume_unique=True).all():
                self.rekey.add(topic)
                self._is_described[topic] = False
