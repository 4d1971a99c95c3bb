"""Stamps a batch: prepares the kernel's input for each run of events between control records, and joins the output."""

from collections.abc import Mapping, Set
from dataclasses import dataclass

import numpy as np

from totalorder.sequencer.groups import GroupChange
from totalorder.sequencer.kernel import Groups, Recency, Stamped, gather, stamp_run
from totalorder.sequencer.state import Hot
from totalorder.sequencer.wire.arrays import Ints, numbered, sorted_order
from totalorder.sequencer.wire.stamps import StampRows
from totalorder.sequencer.working_copy import WorkingCopy


@dataclass(frozen=True, kw_only=True)
class _Run:
    """This shard's stamps for one run, in total order, with the metadata columns of the stamped events."""

    stamped: Stamped
    topic: Ints
    source: Ints
    offset: Ints
    crc: Ints


class Stamper:
    """Advances the counters of all topics during one batch, and collects the stamps of this shard's topics."""

    def __init__(self, hot: Hot, working: WorkingCopy) -> None:
        self.g = hot.g
        self.clocks = hot.clocks.copy()
        self.last_g = hot.last_g.copy()
        self._owed: dict[int, Set[int]] = dict(hot.owed)
        self.rekey = set(hot.rekey)
        self.opening = set(hot.opening)
        self._recency = Recency.of(self.last_g)
        self._runs: list[_Run] = []
        self._working = working
        self._room = [self.clocks, self.last_g, *self._recency[1:]]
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
        self.clocks, self.last_g, older, newer = (column[:size] for column in self._room)
        self._recency = Recency(self._recency.head, older, newer)

    def apply(self, changed: GroupChange) -> None:
        """Records the entries and keyframes that a group change requires in each topic's next event."""
        for topic, peers in changed.owed.items():
            owed = self._owed.get(topic, _NOTHING)
            if not isinstance(owed, set):  # shared with the previous state, so copy it on the first change
                owed = self._owed[topic] = set(owed)
            owed |= peers
        self.rekey |= changed.shrunk
        self.opening |= changed.opened

    def owed(self) -> Mapping[int, frozenset[int]]:
        """Returns the required entries that are still pending after the batch."""
        return {topic: frozenset(peers) for topic, peers in self._owed.items()}

    def position(self) -> int:
        """Allocates the next position in the total order for something other than an event."""
        self.g += 1
        return self.g

    def stamp(self, *, rows: Ints, topic: Ints, source: Ints, offset: Ints, crc: Ints) -> None:
        """Stamps a run of events: these rows of the batch's columns, which must be in total order."""
        distinct, of_group = numbered(topic[rows], size=len(self.clocks))
        groups = self._groups(distinct)
        every = self._working.config.keyframe_every
        stamped = stamp_run(of_group, groups, every, self.g, self.clocks, self.last_g, self._recency)
        before, self.g = self.g, self.g + len(rows)
        if len(stamped.g):
            assert before < stamped.g[0] <= stamped.g[-1] <= self.g, "a stamp lies outside the positions of its run"
        assert stamped.entry_start[-1] == len(stamped.entry_topic), "a run's entries do not match its rows"
        own = distinct[groups.own].tolist()
        for number in own:
            self._owed.pop(number, None)
        self.opening.difference_update(own)
        self.rekey.difference_update(own)
        self.rekey.update(distinct[groups.own & stamped.rekey].tolist())
        row = rows[stamped.row]
        self._runs.append(_Run(stamped=stamped, topic=topic[row], source=source[row], offset=offset[row], crc=crc[row]))

    def _groups(self, distinct: Ints) -> Groups:
        """Returns the sequencing groups of these topics and the entries that their next events must carry."""
        topics, working, config = distinct.tolist(), self._working, self._working.config
        own = np.fromiter(map(working.partition_of.__getitem__, topics), np.int64) % config.shards == config.shard
        members, forced = [_NONE] * len(topics), [_NONE] * len(topics)
        for row in np.flatnonzero(own).tolist():
            members[row], forced[row] = working.members(topics[row]), self._forced(topics[row])
        rekey = np.fromiter(map(self.rekey.__contains__, topics), np.bool_)
        return Groups.of(distinct, own=own, rekey=rekey, members=members, forced=forced, topics=len(self.clocks))

    def _forced(self, topic: int) -> Ints:
        forced = self._owed.get(topic, _NOTHING)
        if topic in self.opening:
            forced = forced | self._working.together(topic)
        return np.array(sorted(forced), dtype=np.int64)

    def rows(self) -> dict[int, StampRows]:
        """Returns the rows of each stamps partition. `source` is still an index into the state's sources."""
        if not self._runs:
            return {}
        whole = _whole(self._runs)
        order = sorted_order(whole.topic, size=len(self.clocks))
        distinct, index = numbered(whole.topic[order], size=len(self.clocks))
        of_topic = [self._working.partition_of[topic] for topic in distinct.tolist()]
        partitions = np.array(of_topic, dtype=np.int64)[index]
        return {
            partition: _taken(whole, order[partitions == partition]) for partition in np.unique(partitions).tolist()
        }


_NONE = np.zeros(0, dtype=np.int64)
_NOTHING: frozenset[int] = frozenset()


def _whole(runs: list[_Run]) -> StampRows:
    """Returns the rows of all runs, in total order."""
    stamped = [run.stamped for run in runs]
    lengths = np.concatenate([np.diff(part.entry_start) for part in stamped])
    return StampRows(
        topic=np.concatenate([run.topic for run in runs]),
        n=np.concatenate([part.n for part in stamped]),
        g=np.concatenate([part.g for part in stamped]),
        source=np.concatenate([run.source for run in runs]),
        offset=np.concatenate([run.offset for run in runs]),
        crc=np.concatenate([run.crc for run in runs]),
        keyframe=np.concatenate([part.keyframe for part in stamped]),
        entry_start=np.append(0, np.cumsum(lengths)),
        entry_topic=np.concatenate([part.entry_topic for part in stamped]),
        entry_n=np.concatenate([part.entry_n for part in stamped]),
    )


def _taken(rows: StampRows, order: Ints) -> StampRows:
    lengths = np.diff(rows.entry_start)[order]
    return StampRows(
        topic=rows.topic[order],
        n=rows.n[order],
        g=rows.g[order],
        source=rows.source[order],
        offset=rows.offset[order],
        crc=rows.crc[order],
        keyframe=rows.keyframe[order],
        entry_start=np.append(0, np.cumsum(lengths)),
        entry_topic=gather(order, rows.entry_start, rows.entry_topic),
        entry_n=gather(order, rows.entry_start, rows.entry_n),
    )
