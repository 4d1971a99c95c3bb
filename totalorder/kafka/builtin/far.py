"""The default Transports for a far cluster, where each request costs a long round trip (docs/adr/0085).

kafka-python's admin client takes three requests to connect, and two for each offset. These transports take one for
each offset, and connect that client only for what else it does, such as explaining an error.
"""

import time
from collections.abc import Callable, Collection, Mapping
from typing import Any

from totalorder.errors import BrokerUnavailable, Error
from totalorder.kafka.base_transport import TopicDescription
from totalorder.kafka.builtin.live_transport import BuiltinLiveTransport
from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.connection.protocol import Cluster, TopicMetadata
from totalorder.kafka.errors import ANSWER_S
from totalorder.kafka.kafka_python.connections import failure_of
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Partition

_START_S = 15.0


class FarMetadata(MetadataClient):
    """Serves the transports of one thread. Until `end_start`, it requests the facts about the `own` topics once."""

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str], own: Collection[str]) -> None:
        super().__init__(bootstrap_servers, kafka, timeout_s=ANSWER_S)
        self._own = frozenset(own)
        self._starts_until = time.monotonic() + _START_S
        self._begins: dict[NamedPartition, int] = {}

    def end_start(self) -> None:
        """Request everything again from now on."""
        self._starts_until = 0.0

    def _known_leaders(self, names: frozenset[str], left_s: float) -> Cluster:
        """Leaders that are still fresh also serve a request about fewer topics."""
        names |= self._own
        if self._leaders is not None and names <= self._leaders[0] and time.monotonic() < self._refresh_at_s:
            return self._leaders[1]
        return super()._known_leaders(names, left_s)

    def _own_topics(self, names: Collection[str]) -> Mapping[str, TopicMetadata]:
        """Return the own topics if they may stand in for a request about `names`."""
        if time.monotonic() >= self._starts_until or not self._own.issuperset(names):
            return {}
        found = self._again(lambda left_s: self._known_leaders(self._own, left_s)).topics
        return found if found.keys() >= set(names) else {}

    @property
    def at_start(self) -> Cluster | None:
        """The metadata that the start has received."""
        return self._leaders[1] if self._leaders is not None and time.monotonic() < self._starts_until else None

    def described(self, names: Collection[str]) -> Mapping[str, TopicMetadata]:
        """Return at least those of the topics that exist."""
        return self._own_topics(names) or self.topics(names)

    def begins(self, partitions: list[NamedPartition]) -> list[int]:
        """Return the log start offsets."""
        if own := self._own_topics({at.topic for at in partitions}):
            asked = [NamedPartition(name, at) for name, topic in own.items() for at in range(len(topic.leaders))]
            self._begins = self._begins or dict(zip(asked, self.earliest(asked).tolist(), strict=True))
            if self._begins.keys() >= set(partitions):
                return [self._begins[at] for at in partitions]
        return list(self.earliest(partitions).tolist())


class _LazyAdmin:
    """Connects when it is first used."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        self._connect = connect
        self.client: Any = None

    def __getattr__(self, name: str) -> Any:
        self.client = self.client or self._connect()
        return getattr(self.client, name)

    def close(self) -> None:
        if self.client is not None:
            self.client.close()


class FarTransport(BuiltinTransport):
    """It connects at its first request, and closes `metadata` with itself."""

    def __init__(self, *arguments: Any, metadata: FarMetadata, **limits: Any) -> None:
        self._metadata = metadata
        super().__init__(*arguments, **limits)

    def _connect_admin(self) -> Any:
        connect = super()._connect_admin
        self._lazy = _LazyAdmin(lambda: self._timed(connect))
        return self._lazy

    def _timed[T](self, request: Callable[[], T]) -> T:
        """Count a request without a response towards the outage timeout."""
        asked = time.monotonic()
        try:
            return request()
        except BrokerUnavailable as error:
            self._outage.missed(asked, error.what)
            raise

    def _quickly[T](self, request: Callable[[], T], otherwise: Callable[[], T]) -> T:
        """After any other error, the admin client repeats the request. It raises the errors that callers know."""
        try:
            return self._timed(request)
        except BrokerUnavailable:
            raise
        except Error:
            return otherwise()

    def _described(self, topics: Collection[str]) -> dict[str, TopicDescription]:
        def request() -> dict[str, TopicDescription]:
            found = self._metadata.described(topics) if topics else {}
            return {at: TopicDescription(one.topic_id, len(one.leaders)) for at, one in found.items() if at in topics}

        return self._quickly(request, lambda: BuiltinTransport._described(self, topics))

    def _ends(self, partitions: Collection[NamedPartition], *, begin: bool) -> dict[NamedPartition, int]:
        def request() -> dict[NamedPartition, int]:
            asked = list(partitions)
            offsets = self._metadata.begins(asked) if begin else self._metadata.ends(asked).tolist()
            return dict(zip(asked, offsets, strict=True))

        return self._quickly(request, lambda: BuiltinTransport._ends(self, partitions, begin=begin))

    def read(self, partition: Partition, offset: int) -> None:
        """See Transport."""
        if (cluster := self._metadata.at_start) is not None:
            self._leaders.start_with(cluster, time.monotonic())
        super().read(partition, offset)

    def _check_topics(self) -> None:
        """It runs after a loss or a silence, which the facts from the start cannot explain."""
        self._metadata.end_start()
        super()._check_topics()

    def _failure(self) -> Exception | str | None:
        return None if self._lazy.client is None else failure_of(self._lazy.client)

    def close(self) -> None:
        """See Transport."""
        try:
            super().close()
        finally:
            self._metadata.close()


class FarLiveTransport(FarTransport, BuiltinLiveTransport):
    """The same for live delivery."""
