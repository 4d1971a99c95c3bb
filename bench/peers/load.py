"""The load that all peers receive: the same events, producers and subscriptions.

As in production, the producers have clock errors and sometimes stall. An event's timestamp is its creation time by its
producer's clock, so a stalled producer publishes events with old timestamps.
"""

import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import combinations

import numpy as np

from totalorder.bench.workload import SHAPES, Ints, Workload

TOPICS = 16
SHARED = (1, 2, 4, 5)
"""The topics, by rank of popularity, that the subset subscribers share."""
PAYLOAD_BYTES = 200
CLOCKS_MS = (0, 80, -120)
"""How far each producer's clock is ahead of the true time."""
STALL_S = 0.4
STALL_EVERY_S = 6.0
_SEED = 1
_HEAD = struct.Struct("<qq")


@dataclass(frozen=True, kw_only=True)
class Made:
    """One event. It is published `publish_s` seconds after the start and was created `stalled_s` seconds earlier."""

    event: int
    topic: int
    publish_s: float
    stalled_s: float


@dataclass(frozen=True, kw_only=True)
class Load:
    """`count` events, numbered from `first`, at `rate` events per second. Rate 0 means as fast as possible."""

    first: int
    count: int
    rate: float

    @property
    def topics(self) -> Ints:
        """The topic of each event, drawn with the paper's popularity distribution."""
        return Workload(topics=TOPICS, shape=SHAPES[0], seed=_SEED + self.first).events(self.count)

    def share(self, producer: int) -> Iterator[Made]:
        """Yields one producer's events in publishing order."""
        producers = np.random.default_rng([_SEED, self.first]).integers(len(CLOCKS_MS), size=self.count)
        topics = self.topics
        for index in np.flatnonzero(producers == producer).tolist():
            made_s = index / self.rate if self.rate else 0.0
            stalled_s = _stalled_s(made_s, producer) if self.rate else 0.0
            yield Made(
                event=self.first + index,
                topic=int(topics[index]),
                publish_s=made_s + stalled_s,
                stalled_s=stalled_s,
            )

    def expected(self, topics: frozenset[int]) -> Ints:
        """Returns the events that a subscriber of these topics must receive, in ascending order."""
        return self.first + np.flatnonzero(np.isin(self.topics, sorted(topics)))


def _stalled_s(made_s: float, producer: int) -> float:
    """Returns how long a stall delays an event. The producers stall at different times, once per `STALL_EVERY_S`."""
    first_s = STALL_EVERY_S / len(CLOCKS_MS) * (producer + 1) - STALL_S
    since_s = (made_s - first_s) % STALL_EVERY_S
    return STALL_S - since_s if made_s >= first_s and since_s < STALL_S else 0.0


def subscriptions(subsets: int) -> Mapping[str, frozenset[int]]:
    """Returns the topics of each subscriber.

    One subscriber has all topics. Up to four others have three topics each, and any two of those share two topics.
    """
    found = {f"subset-{n}": frozenset(each) for n, each in enumerate(list(combinations(SHARED, 3))[:subsets])}
    return {**found, "all": frozenset(range(TOPICS))}


def topic_name(topic: int) -> str:
    """Returns a topic's name, which all peers use."""
    return f"topic-{topic:02}"


def payload(event: int, sent_us: int) -> bytes:
    """Encodes an event's number and send time, with padding."""
    return _HEAD.pack(event, sent_us).ljust(PAYLOAD_BYTES, b".")


def parse_payload(value: bytes) -> tuple[int, int]:
    """Decodes a payload into (event, sent_us)."""
    event, sent_us = _HEAD.unpack_from(value)
    return event, sent_us
