"""Divides a large offset sample by time into slices of ordinary size, which live subscribers can order (ADR 75)."""

import time
from collections.abc import Iterator

import numpy as np
import structlog

from totalorder.errors import Error
from totalorder.sequencer.wire.slices.records import Ints, Layout
from totalorder.streaming.source.by_time.lookups import KafkaTimeClient, SourceRecords
from totalorder.streaming.source.by_time.splitter import Records, Splitter

MAX_PARTS = 50
"""At most this many times `backlog_above` offsets are divided, because all delivery waits for the lookups."""
TIMEOUT_S = 10.0
"""A division starts no request after this long."""


def split_points(begins: Ints, ends: Ints, *, limit: int, ranks: Ints, now_ms: int, times: Records) -> Iterator[Ints]:
    """Yields the end offsets of all parts but the last, oldest first. Errors from `times` propagate.

    Each part has at most `limit` offsets. Only the first has more, if the sample exceeds `MAX_PARTS` times the limit.
    It then takes all but the newest offsets, and is a backlog. See `Splitter` for the other arguments.
    """
    splitter, left = Splitter(begins, ends, ranks=ranks, now_ms=now_ms), int((ends - begins).sum())
    while left:
        # Aiming at half the bound ends this phase in a few steps, although a search may stop short of its limit.
        is_backlog = left > MAX_PARTS * limit
        wanted = left - MAX_PARTS * limit // 2 if is_backlog else limit
        found = splitter.next_part(times, limit=wanted, now_ms=now_ms, may_break=not is_backlog).ends

        left = int((ends - found).sum())
        if 0 < left <= MAX_PARTS * limit:
            yield found


class SampleDivider:
    """Implements `slice_author.Divide`."""

    def __init__(self, client: KafkaTimeClient) -> None:
        self._client = client

    def __call__(self, layout: Layout, indexes: Ints, begins: Ints, ends: Ints, now_ms: int) -> Iterator[Ints]:
        """If a request fails, the rest stays undivided. Dividing it by offsets could put effects before causes."""
        sources = [layout.sources[index] for index in indexes.tolist()]
        ranks = np.array([layout.ranks[source.topic_id] for source in sources], np.int64)
        times = SourceRecords(self._client, sources, until_s=time.monotonic() + TIMEOUT_S)

        try:
            yield from split_points(begins, ends, limit=layout.backlog_above, ranks=ranks, now_ms=now_ms, times=times)
        except Error as error:
            structlog.get_logger().warning(
                "large offset sample not divided",
                reason=error.what,
                effect="live subscribers with events in it wait until the job has stamped them",
            )
        finally:
            self._client.release()
