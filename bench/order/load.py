"""Publishes pairs of events in which the parent causes the child, and finds which of the two was ordered first."""

import heapq
import math
import random
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from totalorder.bench.harness.load import fast_producer
from totalorder.bench.harness.stamps import Stamps
from totalorder.errors import Error
from totalorder.subscriber import Subscriber

CLOCKS_MS = {"honest": 0, "parent's time": 0, "50 ms behind": -50, "2 s behind": -2_000}
"""The clock error of the child's producer in milliseconds. With "parent's time", it copies the parent's timestamp."""
COPIED = "parent's time"
_VALUE = struct.Struct("<q?91x")
_WAIT_S = 0.02
_READ_S = 0.005
_TIMEOUT_S = 90.0


@dataclass(frozen=True, kw_only=True)
class Case:
    """A kind of pair.

    Attributes:
        gap_ms: The wait between the parent's acknowledgement and publishing the child. None publishes the child when a
            subscriber has delivered the parent.
        clock: The clock of the child's producer, as a key of `CLOCKS_MS`.
        parent_named_first: Whether the parent's topic sorts first by name.
        is_live: Whether that subscriber is a live one.
    """

    gap_ms: int | None
    clock: str
    parent_named_first: bool
    is_live: bool = False


class Location(NamedTuple):
    """The location of an event in Kafka."""

    topic: str
    partition: int
    offset: int


class Pair(NamedTuple):
    """A published pair of events.

    `gap_s` is the time from the parent's acknowledgement or delivery to publishing the child. `acknowledged_s` is the
    time from publishing the parent, which sets its timestamp, to its acknowledgement.
    """

    case: Case
    parent: Location
    child: Location
    gap_s: float
    acknowledged_s: float


class _Pairs:
    """Publishes both events of each pair to random partitions and records their locations.

    `acknowledged` is called with a pair's number when the broker has acknowledged its parent.
    """

    def __init__(
        self,
        servers: str,
        topics: tuple[str, str],
        partitions: int,
        cases: Sequence[Case],
        acknowledged: Callable[[int], None] = lambda _: None,
    ) -> None:
        self._producer: Any = fast_producer(servers, **{"linger.ms": 0, "acks": "all"})
        self._topics, self._partitions, self._cases = topics, partitions, cases
        self._acknowledged = acknowledged
        self._random = random.Random(1)
        self._times_ms: dict[int, int] = {}
        self._started_s: dict[int, float] = {}
        self._acknowledged_s: dict[int, float] = {}
        self._caused_s: dict[int, float] = {}
        self._gaps_s: dict[int, float] = {}
        self._parents: dict[int, Location] = {}
        self._children: dict[int, Location] = {}
        self._failed = ""

    def start(self, pair: int) -> None:
        """Publishes the parent."""
        self._times_ms[pair], self._started_s[pair] = _now_ms(), time.monotonic()
        self._publish(pair, self._times_ms[pair], is_child=False)

    def cause(self, pair: int) -> None:
        """Records the time at which the child became due."""
        self._caused_s[pair] = time.monotonic()

    def follow(self, pair: int) -> None:
        """Publishes the child."""
        clock = self._cases[pair].clock
        self._gaps_s[pair] = time.monotonic() - self._caused_s[pair]
        time_ms = self._times_ms[pair] if clock == COPIED else _now_ms() + CLOCKS_MS[clock]
        self._publish(pair, time_ms, is_child=True)

    def wait(self, seconds: float) -> None:
        """Waits for acknowledgements. Raises Error if an event could not be written."""
        self._producer.poll(seconds)
        if self._failed:
            raise Error(f"Publishing an event failed: {self._failed}")

    def publish_all(self, rate: int, between: Callable[[float, float], None]) -> list[Pair]:
        """Starts `rate` pairs per second until all are published.

        `between` publishes the children and waits. It receives the current time and the next pair's start time.
        """
        began_s, started, count = time.monotonic(), 0, len(self._cases)
        deadline_s = began_s + 2 * count / rate + _TIMEOUT_S
        while len(self._children) < count:
            now_s = _before(deadline_s)
            while started < count and now_s >= began_s + started / rate:
                self.start(started)
                started += 1
            between(now_s, began_s + started / rate if started < count else math.inf)
        return self._found()

    def _found(self) -> list[Pair]:
        return [
            Pair(case, self._parents[pair], self._children[pair], self._gaps_s[pair], self._acknowledged_s[pair])
            for pair, case in enumerate(self._cases)
        ]

    def _publish(self, pair: int, time_ms: int, *, is_child: bool) -> None:
        def noted(error: object, message: Any) -> None:
            if error is not None:
                self._failed = str(error)
                return
            location = Location(message.topic(), message.partition(), message.offset())
            (self._children if is_child else self._parents)[pair] = location
            if not is_child:
                self._acknowledged_s[pair] = time.monotonic() - self._started_s[pair]
                self._acknowledged(pair)

        topic = self._topics[self._cases[pair].parent_named_first == is_child]
        partition = self._random.randrange(self._partitions)
        value = _VALUE.pack(pair, is_child)
        self._producer.produce(topic, value=value, partition=partition, timestamp=time_ms, on_delivery=noted)


def publish_pairs(
    servers: str, topics: tuple[str, str], partitions: int, cases: Sequence[Case], rate: int
) -> list[Pair]:
    """Publishes one pair per case at `rate` pairs per second."""
    due: list[tuple[float, int]] = []

    def acknowledged(pair: int) -> None:
        pairs.cause(pair)
        heapq.heappush(due, (time.monotonic() + (cases[pair].gap_ms or 0) / 1_000, pair))

    def between(now_s: float, start_s: float) -> None:
        while due and due[0][0] <= now_s:
            pairs.follow(heapq.heappop(due)[1])
        next_s = min([start_s, now_s + _WAIT_S, *(due_s for due_s, _ in due[:1])])
        pairs.wait(max(0.0, next_s - time.monotonic()))

    pairs = _Pairs(servers, topics, partitions, cases, acknowledged)
    return pairs.publish_all(rate, between)


def publish_after_reading(
    servers: str, topics: tuple[str, str], partitions: int, cases: Sequence[Case], rate: int, domain: str
) -> list[Pair]:
    """Like `publish_pairs`, but publishes each child when a subscriber has delivered its parent."""
    live = cases[0].is_live
    with Subscriber(
        topics,
        id="live" if live else "reader",
        live=live,
        domain=domain,
        bootstrap_servers=servers,
        start_timeout_s=90,
        save_interval_s=1,
    ) as subscriber:
        pairs = _Pairs(servers, topics, partitions, cases)

        def between(_now_s: float, _start_s: float) -> None:
            event = subscriber.poll(_READ_S)
            if event is not None:
                pair, is_child = _VALUE.unpack(event.value or b"")
                if not is_child:
                    pairs.cause(pair)
                    pairs.follow(pair)
                subscriber.ack(event)
            pairs.wait(0)

        return pairs.publish_all(rate, between)


def _before(deadline: float) -> float:
    """Returns the current time. Raises Error if the deadline has passed."""
    now = time.monotonic()
    if now > deadline:
        raise Error("Publisher cannot keep up with the rate", remedy="The machine is too busy, or the job is too slow")
    return now


def _now_ms() -> int:
    return int(time.time() * 1_000)


def are_children_first(pairs: Sequence[Pair], stamps: Stamps) -> list[bool]:
    """Returns, for each pair, whether the child precedes the parent. Raises Error if either has no stamp."""
    sources = {source: number for number, source in enumerate(stamps.sources)}
    g_at = dict(zip(zip(stamps.source.tolist(), stamps.offset.tolist(), strict=True), stamps.g.tolist(), strict=True))

    def g(location: Location) -> int:
        found: int | None = g_at.get((sources.get((location.topic, location.partition), -1), location.offset))
        if found is None:
            raise Error(
                f"No stamp arrived for the event at {location}", remedy="Please report this with the output above"
            )
        return found

    return [g(pair.child) < g(pair.parent) for pair in pairs]
