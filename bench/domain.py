"""Runs a domain with the paper's workload on the engine alone, without Kafka or Spark."""

import numpy as np
from kafka.partitioner.default import murmur2

from totalorder.bench.workload import Ints, Workload
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.engine import Effects, EngineConfig, State, initial_state, step
from totalorder.sequencer.wire.control import Subscribe, encode_request
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import KafkaTopic, Source

NAME = "bench"
_TOPIC_ID = "2f1c8a57-6b0e-4d93-a1f4-7c5e90b3d826"
"""This has the length of a real topic id, because every stamps record contains it."""
EVENTS = KafkaTopic("events", _TOPIC_ID)
EVENT_PARTITIONS = 4
EVENTS_PER_S = 5_000
"""Events arrive at random times at this mean rate, so several can share a millisecond, as in real traffic."""
_BEGAN_MS = 1_700_000_000_000


class Domain:
    """A domain with one keyed event topic of four partitions, ordered and stamped by the real engine.

    An event's key is its pub/sub topic, and the hash of the key selects the partition, as in a Kafka producer.
    Control records come before the events of the same step.
    """

    def __init__(self, workload: Workload, *, min_subscriptions: int, events: int) -> None:
        """Prepares `events` events, which is the most that `next_batch` can return in total."""
        self.config = EngineConfig(domain=NAME, identity=NAME, topic_by="key", min_subscriptions=min_subscriptions)
        self.state: State = initial_state(self.config)
        self.topics = tuple(f"topic-{rank:04}" for rank in range(workload.topics))
        random = np.random.default_rng([workload.seed, 3])
        self._topic = workload.events(events)
        self._crc = random.integers(2**32, size=events)
        self._time_ms = _BEGAN_MS + np.cumsum(random.exponential(1_000 / EVENTS_PER_S, size=events)).astype(np.int64)
        hashed = [(murmur2(name.encode()) & 0x7FFFFFFF) % EVENT_PARTITIONS for name in self.topics]
        self._partition = np.array(hashed, dtype=np.int64)[self._topic]
        self._offset = _occurrence(self._partition)
        self._done = self._subscribed = self._cuts = 0

    def subscribe(self, subscriptions: Ints) -> Effects:
        """Subscribes one new subscriber per row of topics, in a single batch."""
        return self.run(self.requests(subscriptions))

    def requests(self, subscriptions: Ints) -> Batch:
        """Returns a batch with one subscribe request per row, for the ids s0, s1 and so on."""
        first, size = self._subscribed, len(subscriptions)
        self._subscribed += size
        self._cuts += 1
        none = np.zeros(size, dtype=np.int64)
        return Batch(
            time_ms=_BEGAN_MS,
            cut=self._cuts,
            topic_order=(),
            sources=(Source(DomainTopics(domain=NAME).control, _TOPIC_ID, 0),),
            topics=(),
            source=none,
            offset=np.arange(first, first + size, dtype=np.int64),
            timestamp_ms=none + _BEGAN_MS,
            topic=none - 1,
            crc=none,
            slice=none,
            control={
                row: self._request(f"s{first + row}", topics) for row, topics in enumerate(subscriptions.tolist())
            },
        )

    def _request(self, id_: str, topics: list[int]) -> bytes:
        names = tuple(self.topics[topic] for topic in topics)
        ends = dict.fromkeys(range(self.config.stamps_partitions), 0)
        return encode_request(Subscribe(id=id_, generation=1, nonce="n", topics=names, lease_s=0, stamps_ends=ends))

    def next_batch(self, size: int) -> Batch:
        """Returns the next `size` events as a batch."""
        rows = slice(self._done, self._done + size)
        self._done += size
        self._cuts += 1
        none = np.zeros(size, dtype=np.int64)
        return Batch(
            time_ms=int(self._time_ms[rows][-1]) + 1,
            cut=self._cuts,
            topic_order=(),
            sources=tuple(Source(*EVENTS, partition) for partition in range(EVENT_PARTITIONS)),
            topics=self.topics,
            source=self._partition[rows],
            offset=self._offset[rows],
            timestamp_ms=self._time_ms[rows],
            topic=self._topic[rows],
            crc=self._crc[rows],
            slice=none,
            control={},
        )

    def run(self, batch: Batch) -> Effects:
        """Applies the batch to the state and returns its effects."""
        self.state, effects = step(self.state, batch, {})
        return effects

    def group_sizes(self) -> Ints:
        """Returns each topic's sequencing group size |SG_T|, most popular topic first.

        As in the paper, a group includes its own topic. A topic without subscribers has size 0.
        """
        sizes = np.zeros(len(self.topics), dtype=np.int64)
        rank = {name: at for at, name in enumerate(self.topics)}
        least = self.config.min_subscriptions
        for topic, row in self.state.cold.counts.items():
            peers = sum(count >= least for count in row.values())
            sizes[rank[self.state.cold.topics[topic]]] = 1 + peers
        return sizes


def _occurrence(values: Ints) -> Ints:
    """Returns, for each element, the number of equal elements before it."""
    before = np.empty_like(values)
    for value in np.unique(values).tolist():
        rows = values == value
        before[rows] = np.arange(rows.sum())
    return before
