"""Divides a large offset sample by time into slices of ordinary size, which live subscribers can order (ADR 75)."""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import structlog

from totalorder.errors import BrokerUnavailable, Error
from totalorder.kafka.connection.metadata import Asked
from totalorder.sequencer.wire.slices.records import Ints, Layout
from totalorder.streaming.source.time_search import Times, TimeSearch

MAX_PARTS = 50
"""At most this many times `backlog_above` offsets are divided, because all delivery waits for the lookups."""
TIMEOUT_S = 10.0
"""A division starts no lookup after this long."""


def split_points(begins: Ints, ends: Ints, *, limit: int, ranks: Ints, now_ms: int, times: Times) -> Iterator[Ints]:
    """Yields the end offsets of all parts but the last, oldest first. Errors from `times` propagate.

    Each part has at most `limit` offsets. Only the first has more, if the sample exceeds `MAX_PARTS` times the limit.
    It then takes all but the newest offsets, and is a backlog. See `TimeSearch` for the other arguments.
    """
    reached, hints, taken = begins, None, 0
    while (left := int((ends - reached).sum())) > limit:
        # Aiming at half the bound ends this phase in a few steps, although a search may stop short of its limit.
        wanted = left - MAX_PARTS * limit // 2 if left > MAX_PARTS * limit else limit
        search = TimeSearch(reached, ends, limit=wanted, now_ms=now_ms, times=times)
        if hints is not None:
            search.resume(hints, taken)
        found = search.run(ranks)

        hints, taken, reached = search.backlog(), int((found - reached).sum()), found
        if left - taken <= MAX_PARTS * limit:
            yield found


class SampleDivider:
    """Implements `slice_author.Divide` with a function like `MetadataClient.offsets_at`."""

    def __init__(self, offsets_at: Callable[[Asked, int], Ints]) -> None:
        self._offsets_at = offsets_at

    def __call__(self, layout: Layout, indexes: Ints, begins: Ints, ends: Ints, now_ms: int) -> Iterator[Ints]:
        """If a lookup fails, the rest stays undivided. Dividing it by offsets could put effects before their causes."""
        sources = [layout.sources[index] for index in indexes.tolist()]
        ranks = np.array([layout.ranks[source.topic_id] for source in sources], np.int64)
        asked = [(source.topic, source.partition) for source in sources]
        times = _Lookups(self._offsets_at, asked, until_s=time.monotonic() + TIMEOUT_S)

        try:
            yield from split_points(begins, ends, limit=layout.backlog_above, ranks=ranks, now_ms=now_ms, times=times)
        except Error as error:
            structlog.get_logger().warning(
                "large offset sample not divided",
                reason=error.what,
                effect="live subscribers with events in it wait until the job has stamped them",
            )


@dataclass(frozen=True)
class _Lookups:
    """Implements `Times` for the partitions that advanced."""

    request: Callable[[Asked, int], Ints]
    asked: Asked
    until_s: float

    def offsets_at(self, indexes: Sequence[int], time_ms: int) -> Ints:
        if time.monotonic() >= self.until_s:
            raise BrokerUnavailable(f"Looking up offsets by time has taken more than {TIMEOUT_S:g} s")
        return self.request([self.asked[index] for index in indexes], time_ms)
