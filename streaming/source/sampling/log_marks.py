"""Keeps leader epochs in the slice log, so that a sampler that starts after a truncation notices it. It does no I/O.

A key record gives each partition a leader epoch in which it had the log's end offset. A writer puts a new key before
its first sample from a later epoch, so the epochs also hold for the sample records after the key.

A sampler of release 0.6.0 or earlier does not do that. It takes over only after a pause in the log, so the epochs hold
only up to the first pause, and a writer that finds one renews the key.
"""

from collections.abc import Iterable, Mapping

import numpy as np

from totalorder.sequencer.wire.damage import Damage
from totalorder.sequencer.wire.slices.log import Slice, SliceLog
from totalorder.sequencer.wire.slices.records import Layout
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.sampling.policy import Ints, Mark, OffsetSample

_PAUSE_HEARTBEATS, _PAUSE_MS = 1.5, 25
"""A pause is longer than both together. A standby waits for at least two heartbeats and 50 ms."""


class LogMarks:
    """Follows a slice log, whose records must all be passed to `add`."""

    def __init__(self, log: SliceLog) -> None:
        self._log = log
        self._ends_at_pause: Ints | None = None
        """The log's end offsets before the first pause after the newest key record."""
        self._current: tuple[Ints | None, int] | None = None
        """A sample's epochs, and the offset of a key record that was found to have them all."""

    def add(self, offset: int, value: bytes | None) -> Slice | None:
        """Adds a record to the log. See `SliceLog.add`."""
        log = self._log
        key_offset, time_ms = log.key_offset, log.time_ms
        piece = log.add(offset, value)

        if log.key_offset != key_offset:
            self._ends_at_pause = None
        elif piece is not None and self._ends_at_pause is None:
            longest_ms = _PAUSE_HEARTBEATS * piece.layout.heartbeat_ms + _PAUSE_MS
            if piece.time_ms - time_ms > longest_ms:
                self._ends_at_pause = log.ends.copy()
                self._ends_at_pause[piece.indexes] = piece.begins
        return piece

    def marks(self, incarnation: int | None = None) -> dict[Source, Mark]:
        """Returns the highest end offsets whose epochs are known, or none if the log is not of `incarnation`."""
        layout, epochs = self._log.layout, self._log.key_epochs
        if layout is None or epochs is None or incarnation not in (None, layout.incarnation):
            return {}
        ends = self._log.ends if self._ends_at_pause is None else self._ends_at_pause
        rows = zip(layout.sources, ends.tolist(), epochs.tolist(), strict=True)
        return {source: Mark(end, epoch) for source, end, epoch in rows if epoch >= 0}

    def is_key_due(self, sample: OffsetSample | None) -> bool:
        """Returns whether a key record must precede the writer's next records. `sample` is its newest one."""
        log = self._log
        if log.layout is None or sample is None or sample.epochs is None:
            return False
        if self._ends_at_pause is not None and log.key_epochs is not None:
            return True
        if self._current is not None and self._current[0] is sample.epochs and self._current[1] == log.key_offset:
            return False

        logged = {} if log.key_epochs is None else dict(zip(log.layout.sources, log.key_epochs.tolist(), strict=True))
        ends = dict(zip(log.layout.sources, log.ends.tolist(), strict=True))
        newer = {at: mark for at, mark in marks_of(sample).items() if at in ends and mark.epoch > logged.get(at, -1)}
        if not newer:
            self._current = sample.epochs, log.key_offset
        return any(mark.end >= ends[source] for source, mark in newer.items())

    def epochs(self, sample: OffsetSample | None, layout: Layout, ends: Ints) -> Ints | None:
        """Returns the epochs for a key record with this layout and these end offsets, or None if none is known."""
        known = self.marks(layout.incarnation), marks_of(sample)
        epochs = [
            max((marks[source].epoch for marks in known if source in marks and marks[source].end >= end), default=-1)
            for source, end in zip(layout.sources, ends.tolist(), strict=True)
        ]
        return np.array(epochs, np.int64) if max(epochs) >= 0 else None


def marks_of(sample: OffsetSample | None) -> dict[Source, Mark]:
    """Returns a sample's end offsets with their leader epochs."""
    if sample is None or sample.epochs is None:
        return {}
    return dict(zip(sample.sources, map(Mark, sample.ends.tolist(), sample.epochs.tolist()), strict=True))


def unrepaired(marks: Mapping[Source, Mark], damaged: Iterable[Damage]) -> dict[Source, Mark]:
    """Returns the marks except those of repaired truncations, which the log has until the job samples again."""
    repaired = {
        damage.source
        for damage in damaged
        if damage.cause == "truncated" and damage.source in marks and marks[damage.source].end <= damage.end
    }
    return {source: mark for source, mark in marks.items() if source not in repaired}


def combined(own: Mapping[Source, Mark], logged: Mapping[Source, Mark]) -> dict[Source, Mark]:
    """Returns the marks for a writer to validate. The log's count, because a later epoch may confirm a lower end."""
    higher = {
        at: mark for at, mark in own.items() if at in logged and mark.epoch == logged[at].epoch and mark > logged[at]
    }
    return {**own, **logged, **higher}
