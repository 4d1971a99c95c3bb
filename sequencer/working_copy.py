"""A step's copy-on-write view of the cold state. A batch that changes nothing copies nothing."""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from totalorder.errors import LimitExceeded
from totalorder.sequencer import groups
from totalorder.sequencer.groups import Counts, GroupChange
from totalorder.sequencer.state import NO_RENEWALS, Cold, Lost, Renewals, State, Subscription
from totalorder.sequencer.wire.arrays import Ints
from totalorder.sequencer.wire.limits import MAX_TOPICS_PER_DOMAIN
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.stamps import KafkaTopic, Source

_NOBODY = np.zeros(0, dtype=np.int64)
RENEWALS_ALWAYS_HOT = 64
"""The number of renewed leases that can stay in the hot state, however small the domain is."""


@dataclass(frozen=True, kw_only=True)
class _Copies:
    """The tables that the working copy has copied and may modify."""

    topics: list[str]
    topic_ids: dict[str, int]
    partition_of: list[int]
    subscriptions: dict[str, Subscription]
    counts: dict[int, Mapping[int, int]]
    rows: dict[int, dict[int, int]]
    """The rows of `counts` that have been copied. Each is copied on its first change."""


class WorkingCopy:
    """The names, subscriptions and groups during one batch. `finish()` returns the result."""

    def __init__(self, state: State) -> None:
        cold = state.cold
        self.config = cold.config
        self.kafka_topics, self.ranks = cold.kafka_topics, cold.ranks
        self.retired = cold.retired
        self.sources, self.source_ids = cold.sources, cold.source_ids
        self.topics: Sequence[str] = cold.topics
        self.topic_ids: Mapping[str, int] = cold.topic_ids
        self.partition_of: Sequence[int] = cold.partition_of
        self.subscriptions: Mapping[str, Subscription] = cold.subscriptions
        self.counts: Counts = cold.counts
        self._members = cold.members
        self._before = state
        self._renewed: dict[str, int] = {}
        """The expiry times renewed in this batch, kept here until the subscriptions are copied."""
        self._copies: _Copies | None = None
        self.changed = False

    def finish(self) -> tuple[Cold, Renewals]:
        """Returns the cold state after the batch (the same object if unchanged) and the renewals that it lacks.

        Renewals are included whenever the subscriptions are written anyway. They force a write only once half of the
        subscriptions have been renewed, which spreads its cost over many renewals.
        """
        renewed = self._renewals()
        if len(renewed.number) > max(RENEWALS_ALWAYS_HOT, len(self.subscriptions) // 2):
            self._own()
            renewed = NO_RENEWALS
        if not self.changed:
            return self._before.cold, renewed
        cold = replace(
            self._before.cold,
            kafka_topics=self.kafka_topics,
            retired=self.retired,
            sources=self.sources,
            topics=tuple(self.topics),
            subscriptions=self.subscriptions,
            counts=self.counts,
        )
        # Reuse the cached properties: computing the partitions of a million topics takes seconds.
        vars(cold).update(
            topic_ids=self.topic_ids, partition_of=self.partition_of, ranks=self.ranks, source_ids=self.source_ids
        )
        return cold, renewed

    def number_kafka_topics(self, topics: Iterable[KafkaTopic]) -> None:
        """Assigns ranks to new event topics. Rows are unordered, so a batch's topics are sorted by name and id."""
        fresh = tuple(sorted({topic for topic in topics if topic not in self.ranks}, key=_in_bytes))
        if fresh:
            self.changed = True
            self.kafka_topics += fresh
            self.ranks = {topic: rank for rank, topic in enumerate(self.kafka_topics)}

    def retire(self, topic: KafkaTopic, lost: Lost) -> Lost:
        """Stops stamping a topic, which must have a rank. Returns the losses recorded when it was first retired."""
        rank = self.ranks[topic]
        if rank not in self.retired:
            self.changed = True
            self.retired = {**self.retired, rank: lost}
        return self.retired[rank]

    def number_sources(self, sources: Iterable[tuple[int, int]]) -> None:
        """Assigns indexes to new event partitions, given as (rank, partition)."""
        fresh = tuple(sorted({source for source in sources if source not in self.source_ids}))
        if fresh:
            self.changed = True
            self.sources += fresh
            self.source_ids = {source: index for index, source in enumerate(self.sources)}

    def number_topics(self, names: Iterable[str], *, spare: int = 0) -> None:
        """Assigns ids to new pub/sub topics, in byte order of name.

        Raises LimitExceeded if fewer than `spare` ids would remain. The message is also written to the grants topic as
        a rejection reason, so it must not be reworded.
        """
        fresh = sorted({name for name in names if name not in self.topic_ids}, key=str.encode)
        limit = MAX_TOPICS_PER_DOMAIN - spare
        if fresh and len(self.topics) + len(fresh) > limit:
            raise LimitExceeded(
                f"the domain would have more than {limit} pub/sub topics, its limit",
                remedy="Derive topics from a key or header with fewer distinct values. Do not use one topic per entity",
            )
        if fresh:
            own = self._own()
            for name in fresh:
                own.topic_ids[name] = len(own.topics)
                own.topics.append(name)
                own.partition_of.append(stamps_partition(name, self.config.stamps_partitions))

    def set(self, id_: str, subscription: Subscription) -> None:
        """Replaces one id's subscription."""
        self._own().subscriptions[id_] = subscription

    def due(self, time_ms: int) -> list[str]:
        """Returns the sorted ids whose leases have expired by `time_ms`, based on the state before the batch."""
        ids = self._before.cold.ids
        return [ids[number] for number in np.flatnonzero(self._before.expiries() <= time_ms).tolist()]

    def renew(self, id_: str, expires_ms: int) -> None:
        """Extends an active lease without copying the subscriptions."""
        if self._copies is None:
            self._renewed[id_] = expires_ms
        else:
            self.set(id_, self.subscriptions[id_]._replace(expires_ms=expires_ms))

    def _renewals(self) -> Renewals:
        """Returns the expiry times that differ from the cold state's. There are none once the tables are copied."""
        if self._copies is not None:
            return NO_RENEWALS
        if not self._renewed:
            return self._before.hot.renewed
        cold, expiries = self._before.cold, self._before.expiries().copy()
        for id_, expires_ms in self._renewed.items():
            expiries[bisect_left(cold.ids, id_)] = expires_ms
        number = np.flatnonzero(expiries != cold.expiries)
        return Renewals(number, expiries[number])

    def _renewed_subscriptions(self) -> dict[str, Subscription]:
        """The subscriptions with their renewed expiries."""
        found, ids, renewed = dict(self.subscriptions), self._before.cold.ids, self._renewals()
        for number, expires_ms in zip(renewed.number.tolist(), renewed.expires_ms.tolist(), strict=True):
            id_ = ids[number]
            found[id_] = found[id_]._replace(expires_ms=expires_ms)
        return found

    def regroup(self, former: tuple[int, ...], topics: tuple[int, ...]) -> GroupChange:
        """Updates the sequencing groups when a subscription's topics change."""
        own = self._own()
        for topic in {*former, *topics}:
            if topic not in own.rows:
                own.rows[topic] = dict(own.counts.get(topic, {}))
        changed = groups.change(
            own.rows,
            former=frozenset(former),
            topics=frozenset(topics),
            min_subscriptions=self.config.min_subscriptions,
        )
        for topic, row in changed.counts.items():
            self._members.pop(topic, None)
            own.counts[topic] = row
            if not row:
                del own.counts[topic]
        return changed

    def members(self, topic: int) -> Ints:
        """Returns the other members of a topic's sequencing group, sorted by id."""
        found = self._members.get(topic)
        if found is None:
            row = self.counts.get(topic)
            if row is None:
                return _NOBODY
            found = self._members[topic] = groups.members(row, self.config.min_subscriptions)
        return found

    def together(self, topic: int) -> frozenset[int]:
        """Returns every topic that shares a live subscription with this one."""
        return frozenset(self.counts.get(topic, ()))

    def source(self, index: int) -> Source:
        """Returns the event partition with this index."""
        rank, partition = self.sources[index]
        return Source(*self.kafka_topics[rank], partition)

    def _own(self) -> _Copies:
        """Returns the modifiable tables, and copies them on the first call."""
        if self._copies is None:
            self._copies = own = _Copies(
                topics=list(self.topics),
                topic_ids=dict(self.topic_ids),
                partition_of=list(self.partition_of),
                subscriptions=self._renewed_subscriptions(),
                counts=dict(self.counts),
                rows={},
            )
            self.topics, self.topic_ids, self.partition_of = own.topics, own.topic_ids, own.partition_of
            self.subscriptions, self.counts, self._members = own.subscriptions, own.counts, dict(self._members)
        self.changed = True
        return self._copies


def _in_bytes(topic: KafkaTopic) -> tuple[bytes, str]:
    return topic.name.encode(), topic.topic_id
