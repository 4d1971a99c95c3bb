"""Finds the offsets of a corrupt batch with the built-in client, because librdkafka does not report its end."""

import time
from collections.abc import Mapping
from contextlib import closing

from totalorder.kafka.fetching.ranges import Failure, RangeFetcher
from totalorder.kafka.transport import Partition

_TIMEOUT_S, _POLL_S = 10.0, 0.1


def corruption_at(servers: str, kafka: Mapping[str, str], partition: Partition, offsets: range) -> Failure | None:
    """Returns the damage that precedes the first record of `offsets`, or None if the built-in client finds none."""
    deadline = time.monotonic() + _TIMEOUT_S
    with closing(RangeFetcher(servers, kafka, lambda _ids: ())) as fetcher:
        fetcher.start({partition: offsets})
        while fetcher.unread and time.monotonic() < deadline and not fetcher.poll(_POLL_S):
            if (failure := fetcher.failure()) is not None:
                return failure if failure.kind == "damaged" else None
    return None
