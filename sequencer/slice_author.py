"""Decides what a sampler appends to the slice log. The job and the standby sampler share these rules."""

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.sequencer.wire.limits import MAX_TIME_MS
from totalorder.sequencer.wire.slices.log import KEY_EVERY, SliceLog
from totalorder.sequencer.wire.slices.records import (
    ADVANCE,
    LATE_FOR_MS,
    MAX_LATE,
    Ints,
    KeyRecord,
    LatePartition,
    Layout,
    SampleRecord,
    encode_record,
)
from totalorder.sequencer.wire.stamps import Source

CLOCK_SLACK_MS = 50
"""A sampler moves its clock forward only if it is further behind than this, so that two never push each other along."""
_JUMP_MS = 120_000
"""A lead over the log that no pause between heartbeats explains."""
_KEY_EACH_MS = 600_000
"""The longest time between key records, so that retention never deletes the only one."""


Divide = Callable[[Layout, Ints, Ints, Ints, int], Iterable[Ints]]
"""Returns the end offsets at which to split a sample, in ascending order.

It gets the layout, the places that advanced, their first and end offsets, and the sample's time.
"""


class Sample(NamedTuple):
    """The end offsets of some partitions, with -1 for unknown ones, and the sampler's own clock after it took them."""

    sources: Sequence[Source]
    ends: Ints
    clock_ms: int


class SliceAuthor:
    """Composes one sampler's records, given the log as far as the sampler has read it.

    The sampler appends what `key` or `samples` returns, reads the log through its own records, and asks again.

    Attributes:
        ahead_ms: How far the sampler has moved its clock forward, to keep up with the log or with other sites.
    """

    def __init__(self, *, is_standby: bool = False) -> None:
        self._is_standby = is_standby
        self.ahead_ms = self._latest_ms = 0
        self._wanted: tuple[Layout, Ints] | None = None
        self._late: tuple[LatePartition, ...] = ()
        self._indexed: tuple[Layout | None, Sequence[Source], Ints] = (None, (), np.zeros(0, np.int64))
        self._key_seen = (-1, 0)
        """The offset of the newest key record, and the log's time when the author first saw it."""

    def want(self, layout: Layout, starts: Ints, late: Sequence[LatePartition] = ()) -> None:
        """Sets the job's layout. A partition that the log does not know yet begins at its offset in `starts`."""
        self._wanted, self._late = (layout, starts), (*self._late, *late)[-MAX_LATE:]

    def keep_up(self, time_ms: int, clock_ms: int) -> int:
        """Moves the clock forward to `time_ms` if it is behind. Returns by how many milliseconds."""
        self._latest_ms = max(self._latest_ms, min(time_ms, MAX_TIME_MS))
        behind_ms = self._latest_ms - (clock_ms + self.ahead_ms)
        if behind_ms < -_JUMP_MS:  # A slow clock was corrected, so it needs less help.
            self.ahead_ms = min(self.ahead_ms, max(0, self._latest_ms - clock_ms))
        if behind_ms <= CLOCK_SLACK_MS:
            return 0
        self.ahead_ms += behind_ms
        return behind_ms

    def is_layout_due(self, log: SliceLog) -> bool:
        """Returns whether the log lacks the job's layout. A job never overrides one of a later incarnation."""
        if self._wanted is None:
            return False
        wanted = self._wanted[0]
        if wanted == log.layout:
            self._wanted = log.layout, self._wanted[1]  # The next comparison finds identical objects at once.
            return False
        return log.layout is None or log.layout.incarnation <= wanted.incarnation

    def key(
        self,
        log: SliceLog,
        least_time_ms: int = 0,
        *,
        is_due: bool = False,
        epochs_of: Callable[[Layout, Ints], Ints | None] = lambda *_: None,
    ) -> bytes | None:
        """Returns a key record if one is due. A new log's time starts at `least_time_ms`.

        `epochs_of` returns the leader epochs for the record's layout and end offsets.
        """
        if self._wanted is not None and self.is_layout_due(log):
            layout, ends = self._wanted[0], log.ends_in(*self._wanted)
        elif log.layout is not None and (self._is_key_old(log) or is_due):
            layout, ends = log.layout, log.ends
        else:
            return None
        time_ms = least_time_ms if log.layout is None else log.time_ms
        key = KeyRecord(
            at=log.next_offset,
            time_ms=time_ms,
            layout=layout,
            ends=ends,
            epochs=epochs_of(layout, ends),
            late=self._recently_late(log),
            is_standby=self._is_standby,
        )
        return encode_record(key)

    def _recently_late(self, log: SliceLog) -> tuple[LatePartition, ...]:
        recent = [each for each in {*log.late, *self._late} if each.time_ms > log.time_ms - LATE_FOR_MS]
        return tuple(sorted(recent, key=lambda each: (each.time_ms, each))[-MAX_LATE:])

    def _is_key_old(self, log: SliceLog) -> bool:
        if self._key_seen[0] != log.key_offset:
            self._key_seen = log.key_offset, log.time_ms
        # Wide domains have large keys, and write fewer of them.
        is_far = log.next_offset - log.key_offset >= max(KEY_EVERY, len(log.ends) // 8)
        return is_far or log.time_ms - self._key_seen[1] >= _KEY_EACH_MS

    def samples(self, log: SliceLog, samples: Iterable[Sample], divide: Divide | None = None) -> list[bytes]:
        """Returns a record for each sample in which a partition of the layout is beyond the log.

        A sample that would be a backlog gets a further record for each split point from `divide`.
        """
        if (layout := log.layout) is None:
            return []
        records, reached = [], log.ends.copy()
        for sample in samples:
            index = self._indexes(layout, sample.sources)
            rises = np.flatnonzero((sample.ends > reached[index]) & (index >= 0))
            if not len(rises):
                continue

            indexes, ends = index[rises], sample.ends[rises]
            begins, reached[indexes] = reached[indexes], ends
            if divide is not None and (ends - begins).sum() > layout.backlog_above:
                points = [begins, *divide(layout, indexes, begins, ends, sample.clock_ms + self.ahead_ms), ends]
                parts = [layout.advances(indexes[to > since], to[to > since]) for since, to in pairwise(points)]
                records += [self._record(sample.clock_ms, advances) for advances in parts]
            else:
                records.append(self._record(sample.clock_ms, layout.advances(indexes, ends)))
        return records

    def heartbeat(self, clock_ms: int) -> bytes:
        """Returns a record that only advances the log's time."""
        return self._record(clock_ms, np.zeros(0, ADVANCE))

    def _record(self, clock_ms: int, advances: npt.NDArray[np.void]) -> bytes:
        time_ms = min(max(clock_ms + self.ahead_ms, 0), MAX_TIME_MS)
        return encode_record(SampleRecord(time_ms=time_ms, advances=advances, is_standby=self._is_standby))

    def _indexes(self, layout: Layout, sources: Sequence[Source]) -> Ints:
        if self._indexed[0] is not layout or self._indexed[1] is not sources:
            self._indexed = layout, sources, np.array([layout.index_of.get(at, -1) for at in sources], np.int64)
        return self._indexed[2]
