"""What the live transports of both clients share."""

import math
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from statistics import median_low
from typing import Protocol, runtime_checkable

from totalorder.errors import EventsLost
from totalorder.kafka.transport import Partition, Record

AT_ONCE = {"fetch.min.bytes": "1", "fetch.max.wait.ms": "200"}
"""The broker responds as soon as there is a record. The wait only delays partitions that were just assigned."""
TRUST_S = 0.05
"""How long a confirmed topic id stays valid.

Checking it after every fetch would double the requests. A fetch by name returns records of a recreated topic only if
the topic was deleted, created and filled beyond the consumer's offset, which takes much longer than this.
"""
BACKOFF = "fetch.queue.backoff.ms"
"""The setting with which a user fixes the pause between fetches."""
PAUSE_MS = 4
"""librdkafka's pause after a fetch that brought records. Without it, every write to any partition costs one fetch."""
_LONGEST_PAUSE_S = 0.05
_QUEUED_S = 0.0015
"""The pause is the square of a response's delay divided by this. A busy broker adds 2 ms, and a saturated one 6 ms."""
_MUCH_BYTES, _RECORD_BYTES = 1 << 16, 100
"""A poll with this many bytes needs no pause, because it has paid for its fetch. Each record counts 100 bytes more."""
_RECENT, _REMEMBERED = 9, 1_000
"""The numbers of round trips from which the current and the best response time are taken."""
_ACTIVE_S = 1.0
NEAR_S = 0.01
"""The longest round trip for which the slice log may rest. An event's slice is then fetched only after the event."""
GAP_S = 0.1
"""No rest begins for this long after a fetch has passed offsets without a record, so that their slice is read."""


@runtime_checkable
class RestingTransport(Protocol):
    """A Transport that can stop fetching the slice log, and continue without delay (see docs/adr/0074)."""

    def try_rest(self, log: Partition) -> bool:
        """Pauses a partition if it was just read to its end and `resume` will be quick. Returns whether it did.

        The transport may resume it by itself, if another partition advances without returning a record.
        """
        ...


@runtime_checkable
class HoleReporter(Protocol):
    """A Transport that can tell records that compaction has removed from transaction markers and aborted records."""

    def take_holes(self) -> Mapping[Partition, int]:
        """Returns the offset after each partition's last fetch that lacked records, if that was since the last call.

        Such a fetch is reported before any of its records are returned, and before the position passes them.
        """
        ...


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
        self._checked_at: dict[str, float] = {}
        self._received_at: dict[str, float] = {}

    def note_records(self, topic: str, now: float) -> None:
        """Record that a topic has returned records."""
        self._received_at[topic] = now

    def active(self, now: float) -> set[str]:
        """Return the topics with recent records. Checking them together takes one request instead of one each."""
        self._received_at = {topic: at for topic, at in self._received_at.items() if now - at < _ACTIVE_S}
        return set(self._received_at)

    def note(self, topics: set[str], sent_at: float) -> None:
        """Record a successful check whose request was sent at time `sent_at`."""
        self._checked_at |= dict.fromkeys(topics, sent_at)

    def age_s(self, topic: str, now: float) -> float:
        """Return the time since the topic's last check."""
        return now - self._checked_at.get(topic, -math.inf)


class Pacer:
    """Lengthens librdkafka's own pause between fetches while the broker responds more slowly than it can.

    A longer pause puts more slices into each fetch, which relieves both the broker and this process.

    Args:
        kafka: The user's settings, by their plain names. `BACKOFF` among them fixes the pause.
        clock: A monotonic clock in seconds.
        sleep: Waits for a number of seconds.
    """

    def __init__(
        self,
        kafka: Mapping[str, str],
        *,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._is_fixed = BACKOFF in kafka
        self._clock, self._sleep = clock, sleep
        self._least_s = self.pause_s = float(kafka.get(BACKOFF, PAUSE_MS)) / 1000
        self._recent: deque[float] = deque(maxlen=_RECENT)
        self._remembered: deque[float] = deque(maxlen=_REMEMBERED)
        self._until = -math.inf

    def responded(self, round_trip_s: float) -> None:
        """Record how long a request took. Any thread may call this, but only one at a time."""
        if self._is_fixed:
            return
        self._recent.append(round_trip_s)
        self._remembered.append(round_trip_s)
        # The median ignores single slow responses, and the margin the jitter of a long link.
        queued_s = max(0.0, median_low(self._recent) - 1.25 * min(self._remembered))
        self.pause_s = min(_LONGEST_PAUSE_S, max(self._least_s, queued_s**2 / _QUEUED_S))

    def fetched(self, records: Sequence[Record]) -> None:
        """Start a pause if a poll has returned records, but few."""
        if not records or self.pause_s <= self._least_s:
            return
        is_few = _RECORD_BYTES * len(records) < _MUCH_BYTES
        if is_few and sum(_RECORD_BYTES + len(record.value or b"") for record in records) < _MUCH_BYTES:
            self._until = self._clock() + self.pause_s

    @property
    def left_s(self) -> float:
        """The rest of the current pause, or 0."""
        return max(0.0, self._until - self._clock())

    def wait(self, timeout_s: float) -> float | None:
        """Wait for the end of the pause. Return what is left of `timeout_s`, or None if the pause lasts longer."""
        if not (left_s := self.left_s):
            return timeout_s
        if timeout_s > 0:
            self._sleep(min(left_s, timeout_s))
        return timeout_s - left_s if timeout_s >= left_s else None
