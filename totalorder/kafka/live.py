"""What the live transports of both clients share."""

import math
from collections.abc import Collection

from totalorder.errors import EventsLost

AT_ONCE = {"fetch.min.bytes": "1", "fetch.max.wait.ms": "200"}
"""The broker responds as soon as there is a record. The wait only delays partitions that were just assigned."""
TRUST_S = 0.05
"""How long a confirmed topic id stays valid.

Checking it after every fetch would double the requests. A fetch by name returns records of a recreated topic only if
the topic was deleted, created and filled beyond the consumer's offset, which takes much longer than this.
"""


def truncated_by(lost: EventsLost) -> Collection[tuple[str, int]]:
    """Returns the topic and number of each partition whose log was truncated, if that is what a poll's error means."""
    from kafka.errors import LogTruncationError, OffsetOutOfRangeError  # importing the library must not import a client

    cause = None if lost.gone else lost.__cause__
    if isinstance(cause, LogTruncationError):
        return set(cause.divergent_offsets)
    return set(cause.args[0]) if isinstance(cause, OffsetOutOfRangeError) and cause.args else ()


class IdChecks:
    """Remembers when the id of each topic was last found unchanged. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._asked: dict[str, float] = {}

    def note(self, topics: set[str], asked: float) -> None:
        """Record a successful check whose request was sent at time `asked`."""
        self._asked |= dict.fromkeys(topics, asked)

    def age_s(self, topic: str, now: float) -> float:
        """Return the time since the topic's last check."""
        return now - self._asked.get(topic, -math.inf)
