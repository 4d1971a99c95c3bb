"""Notices new partitions in the offset sample itself, and holds samples until the sampler covers them. Pure.

A *probe* is a partition that should not exist yet: the next one of a sampled topic, or the first one of an expected
topic. The sampler adds the probes to its requests for end offsets. A broker responds with UNKNOWN_TOPIC_OR_PARTITION
until its metadata has the partition, whether or not it holds a replica. After any other response, a sample could
include an effect without its cause.

A Redpanda broker gives that response for any partition of which it has no replica. There, a metadata request follows
each sample instead.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from totalorder.kafka.connection.protocol import Address, Cluster
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.sampling.policy import Routes


class Probe(NamedTuple):
    """A partition that samples would have to cover if it existed."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}[{self.partition}]"


def probes_by_leader(sources: Sequence[Source], found: Routes, expected: Collection[str]) -> dict[Address, list[Probe]]:
    """Gives each probe to one broker, which leads a partition of the topic if any does.

    `sources` has all partitions of its topics. A deleted topic counts as absent.
    """
    gone = set(found.gone)
    counts = dict.fromkeys(expected, 0)
    for index, source in enumerate(sources):
        if index not in gone:
            counts[source.topic] = max(counts.get(source.topic, 0), source.partition + 1)

    asked = {sources[index].topic: address for address, indexes in found.led.items() for index in indexes}
    probes: dict[Address, list[Probe]] = {address: [] for address in found.led}
    for topic, count in sorted(counts.items()) if probes else ():
        probes[asked.get(topic) or min(probes)].append(Probe(topic, count))
    return probes


def listed(probes: Collection[Probe], cluster: Cluster) -> frozenset[Probe]:
    """Returns the probes that exist according to a broker's metadata."""
    topics = cluster.topics
    return frozenset(at for at in probes if at.topic in topics and at.partition < len(topics[at.topic].leaders))


class GrowthHold:
    """Decides whether new partitions hold a sample. Each holds samples once, for at most `timeout_s`.

    Attributes:
        awaited: The new partitions that held the latest sample.
        overdue: The new partitions that samples have gone on without.
        covered: The topics whose next partition no sample can have missed, because it was probed before it existed.

    The attributes are replaced and never changed, so that other threads can read them.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._probes: frozenset[Probe] = frozenset()
        self._absent: frozenset[Probe] = frozenset()
        self._since_s: Mapping[Probe, float] = {}
        self._is_settled = True
        self.awaited: frozenset[Probe] = frozenset()
        self.overdue: frozenset[Probe] = frozenset()
        self.covered: frozenset[str] = frozenset()

    def probe(self, probes: Collection[Probe]) -> None:
        """Sets the probes of the next samples."""
        self._probes, self._is_settled = frozenset(probes), False

    def holds(self, existing: frozenset[Probe], now_s: float) -> bool:
        """Returns whether a sample must be discarded in which brokers knew the `existing` probes."""
        if self._is_settled and not existing:
            return False

        self._since_s = {probe: self._since_s.get(probe, now_s) for probe in existing}
        self.overdue = frozenset(probe for probe in existing if now_s - self._since_s[probe] >= self._timeout_s)
        self.awaited = existing - self.overdue
        self._absent = (self._probes - existing) | (self._absent & self.awaited)
        self.covered = frozenset(probe.topic for probe in self._absent)
        self._is_settled = not existing
        return bool(self.awaited)
