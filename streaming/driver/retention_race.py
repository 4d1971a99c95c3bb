"""Lets a job with `on_data_loss = "record"` get ahead of retention that keeps deleting.

After a loss, the job resumes at the partition's oldest record, which is also the next one to be deleted. If Kafka
deletes more often than the query can restart, no attempt reads anything, and all topics wait. The job then also gives
up the records that would not outlast the next attempts. They are part of the reported loss.
"""

from collections.abc import Mapping
from typing import NamedTuple

from totalorder.jobs.topics.facts import TopicFacts
from totalorder.sequencer.wire.stamps import Source

Losses = Mapping[Source, tuple[int, int]]
_EXACT_LOSSES = 2
"""How many consecutive losses cover only deleted records. A periodic deletion can hit one restart by chance."""


class _Streak(NamedTuple):
    """The sizes of a partition's losses with no record read between them, and the offset at which they end."""

    sizes: tuple[int, ...]
    end: int


class RetentionRace:
    """Remembers each partition's consecutive losses."""

    def __init__(self) -> None:
        self._streaks: dict[Source, _Streak] = {}

    def widen(self, lost: Losses, topics: Mapping[str, TopicFacts]) -> dict[Source, tuple[int, int]]:
        """Returns the offset ranges to skip, given those that Kafka has deleted. The margin doubles at each attempt."""
        skipped = {}
        for source, (begin, end) in lost.items():
            streak = self._streaks.get(source)
            earlier = streak.sizes if streak is not None and streak.end == begin else ()
            sizes = (*earlier, end - begin)

            if len(sizes) > _EXACT_LOSSES:
                per_attempt = min(sizes[1 : _EXACT_LOSSES + 1])  # The first loss measures the outage instead.
                margin = per_attempt * 2 ** (len(sizes) - _EXACT_LOSSES)
                latest = topics[source.topic].latest[source.partition]
                end = max(end, min(end + margin, latest))

            self._streaks[source] = _Streak(sizes, end)
            skipped[source] = (begin, end)
        return skipped
