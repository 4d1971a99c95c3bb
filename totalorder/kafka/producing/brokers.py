"""Connections to the leaders of partitions, and to the coordinators of transactions and consumer groups."""

import threading
import time
from collections.abc import Callable, Collection, Mapping, Set
from contextlib import suppress
from functools import cache
from typing import Any

from kafka.errors import InvalidTopicError, UnknownTopicOrPartitionError, for_code
from kafka.protocol import admin, consumer, metadata, producer

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.connection.broker import WAIT_S, BrokerConnection, Connector, receive_all
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.connection.protocol import Address, Api, Cluster
from totalorder.kafka.fetching.routes import is_transient
from totalorder.kafka.kafka_python.connections import SILENT_S
from totalorder.kafka.topic_ids import NamedPartition

REQUEST_MS = 30_000
CONNECT_S = 5.0
_METADATA_S = 300.0
"""How soon a producer learns of a topic's new partitions."""
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.002, 0.5
_BUSY_SHARE = 0.25
"""A coordinator usually ends the previous transaction within a millisecond, so the pauses for that are shorter."""
_CONCURRENT_TRANSACTIONS, _NOT_ATTEMPTED = 51, 55
TOO_LARGE = (10, 18)
"""The error codes for a batch above the topic's max.message.bytes or segment.bytes."""
PRODUCE, FIND_COORDINATOR = Api("Produce", 0, 3, 8), Api("FindCoordinator", 10, 1, 2)
INIT_PRODUCER_ID, END_TRANSACTION = Api("InitProducerId", 22, 0, 1), Api("EndTxn", 26, 0, 1)
ADD_PARTITIONS = Api("AddPartitionsToTxn", 24, 0, 1)
"""The versions of each of these requests have the same fields."""


class Refused(Exception):
    """A broker has returned an error code that no retry would change. `topic` is the one that it concerns, if any."""

    def __init__(self, code: int, detail: str | None = None, topic: str | None = None) -> None:
        super().__init__(f"{for_code(code).__name__}{f': {detail}' if detail else ''}")
        self.code, self.topic = code, topic


class _Busy(BrokerUnavailable):
    """The coordinator is still ending the previous transaction."""


def check(*codes: int, detail: str | None = None, topic: str | None = None) -> None:
    """Raises Refused or BrokerUnavailable unless all error codes are 0."""
    for code in (failed := [code for code in codes if code]):
        if code not in (_CONCURRENT_TRANSACTIONS, _NOT_ATTEMPTED) and not is_transient(code):
            raise Refused(code, detail, topic)
    if failed:
        raise (_Busy if _CONCURRENT_TRANSACTIONS in failed else BrokerUnavailable)(for_code(min(failed)).__name__)


class Brokers:
    """Sends requests that kafka-python encodes. Use it within `retrying`: any call may raise BrokerUnavailable."""

    def __init__(
        self,
        bootstrap_servers: str,
        kafka: Mapping[str, str],
        transactional_id: str,
        *,
        connect_s: float = CONNECT_S,
        cancelled: threading.Event | None = None,
    ) -> None:
        """Once `cancelled` is set, every wait ends as if its time were up."""
        self._connect_s, self._cancelled = connect_s, cancelled or threading.Event()
        self._connector, self._id = Connector(bootstrap_servers, kafka), transactional_id
        self._metadata = MetadataClient(bootstrap_servers, kafka, timeout_s=connect_s)
        self._wires: dict[Address, BrokerConnection] = {}
        self._cluster: Cluster | None = None
        self._coordinators: dict[str, Address] = {}
        self._topic_ids: dict[str, str] = {}
        self._turn = 0
        self._left_s = self._checked_at = self._refresh_at = 0.0

    def retrying[T](self, attempt: Callable[[], T], timeout_s: float) -> T:
        """Repeats an attempt with fresh metadata until it succeeds. Raises its last error after the timeout."""
        self._left_s, self._checked_at, pause_s = timeout_s, time.monotonic(), _FIRST_PAUSE_S
        while True:
            try:
                return attempt()
            except (BrokerUnavailable, SettingsError) as error:  # A starting broker refuses valid logins.
                if self._is_overdue():
                    raise
                if not (is_busy := isinstance(error, _Busy)):
                    self.forget_addresses()
            time.sleep(pause_s * _BUSY_SHARE if is_busy else pause_s)
            pause_s = min(_LONGEST_PAUSE_S, 1.5 * pause_s)

    def _is_overdue(self) -> bool:
        """A step that took longer than any request means that this process was suspended, which does not count."""
        before, self._checked_at = self._checked_at, time.monotonic()
        self._left_s -= min(self._checked_at - before, 2 * self._connect_s)
        return self._left_s <= 0 or self._cancelled.is_set()

    # --- addresses ----------------------------------------------------------------------------------------------------

    def forget_addresses(self) -> None:
        """Makes the next request find its leader or coordinator again."""
        self._cluster = None
        self._coordinators = {}

    def described(self, names: Set[str]) -> Cluster:
        """Returns metadata with those of the topics that exist. Raises Refused if one was deleted."""
        cluster, now = self._cluster, time.monotonic()
        if cluster is None or not names <= cluster.topics.keys() or now >= self._refresh_at:
            cluster = self._cluster = self._metadata.describe(self._topic_ids.keys() | names, from_next=True)
            self._refresh_at = now + _METADATA_S
            for name in names & cluster.errors.keys():
                if cluster.errors[name] == InvalidTopicError.errno:
                    raise Refused(InvalidTopicError.errno, repr(name), name)
                check(cluster.errors[name], topic=name)
            self._topic_ids |= {name: topic.topic_id for name, topic in cluster.topics.items()}
            missing = {name: self._topic_ids[name] for name in names & self._topic_ids.keys() - cluster.topics.keys()}
            if gone := self._metadata.deleted(missing):
                raise Refused(UnknownTopicOrPartitionError.errno, f"{min(gone)} was deleted", min(gone))
        return cluster

    def leaders(self, places: Collection[NamedPartition]) -> dict[Address, list[NamedPartition]]:
        """Groups partitions by their leaders. Raises Refused if a topic was deleted."""
        cluster = self.described({at.topic for at in places})
        found: dict[Address, list[NamedPartition]] = {}
        for at in places:
            leaders = cluster.topics[at.topic].leaders if at.topic in cluster.topics else ()
            if at.partition >= len(leaders) or leaders[at.partition] not in cluster.brokers:
                raise BrokerUnavailable(f"{at.topic}[{at.partition}] has no leader")
            found.setdefault(cluster.brokers[leaders[at.partition]], []).append(at)
        return found

    def members(self) -> list[Address]:
        """Returns the addresses of the running brokers."""
        return sorted(self._metadata.describe((), from_next=True).brokers.values())

    def coordinator(self, key: str, *, is_group: bool = False) -> Address:
        """Returns the coordinator of a transactional id or of a consumer group."""
        if key not in self._coordinators:
            members, self._turn = self.members(), self._turn + 1
            at = members[self._turn % len(members)]
            found = self.request(at, FIND_COORDINATOR, key=key, key_type=0 if is_group else 1)
            check(found.error_code)
            self._coordinators[key] = Address(found.host, found.port)
        return self._coordinators[key]

    def request_coordinator(self, api: Api, *fields: object) -> Any:
        """Returns the transaction coordinator's response. See `send`."""
        return self.receive(self.send(self.coordinator(self._id), api, *fields), api)

    # --- requests -----------------------------------------------------------------------------------------------------

    def send(self, address: Address, api: Api, *fields: object) -> BrokerConnection:
        """Starts a request with the transactional id and these fields."""
        return self.start(address, api, self._id, *fields)

    def request(self, address: Address, api: Api, **fields: object) -> Any:
        """Returns the response to a request with these fields."""
        return self.receive(self.start(address, api, **fields), api)

    def version(self, address: Address, api: Api) -> int:
        """Returns the version in which a request is sent to a broker."""
        return self._wire_to(address).version(api)

    def _wire_to(self, address: Address) -> BrokerConnection:
        """It replaces a connection that is busy."""
        self._await_quota(address)
        if self._cancelled.is_set():
            raise BrokerUnavailable("the producer was closed")
        if (wire := self._wires.get(address)) is not None and (not wire.is_usable or wire.is_over()):
            self._wires.pop(address).close()
        if address not in self._wires:
            self._wires[address] = self._connector.open(address, self._connect_s)
        return self._wires[address]

    def start(self, address: Address, api: Api, *fields: object, **named: object) -> BrokerConnection:
        """Starts a request with these fields."""
        wire = self._wire_to(address)
        request = _message_class(api, wire.version(api), "Request")(*fields, **named)
        request.with_header(client_id=self._metadata.client_id)
        wire.send_request(request.encode(header=True, framed=True), ends_with_throttle=api == PRODUCE)
        return wire

    @property
    def throttled_s(self) -> float:
        """How long a quota may still delay a request."""
        return max((wire.throttled_until_s - time.monotonic() for wire in self._wires.values()), default=0.0)

    def _await_quota(self, address: Address) -> None:
        """An earlier request would stay unread, time out, and take effect after its repeat. This wait is no outage."""
        if address in self._wires and (wait_s := self._wires[address].throttled_until_s - time.monotonic()) > 0:
            self._cancelled.wait(wait_s)
            self._checked_at += wait_s

    def receive(self, wire: BrokerConnection, api: Api) -> Any:
        """Waits for a response, unless the broker leaves the cluster."""
        doubt_at = (started := time.monotonic()) + SILENT_S
        while (outcome := receive_all([wire], time.monotonic() + WAIT_S).get(wire)) is None:
            if self._is_overdue() or time.monotonic() > started + REQUEST_MS / 1000 + self._connect_s:
                wire.note_timeout()
                raise wire.lost("the request timed out")
            if time.monotonic() > doubt_at:
                if self._has_left(wire.address):
                    raise wire.lost("it has left the cluster")
                doubt_at = time.monotonic() + SILENT_S
        if isinstance(outcome, Error):
            raise outcome
        return _message_class(api, wire.version(api), "Response").decode(outcome, header=True)

    def _has_left(self, address: Address) -> bool:
        with suppress(BrokerUnavailable):
            return address not in self.members()
        return False

    def close(self) -> None:
        """Closes all connections."""
        self._metadata.close()
        while self._wires:
            self._wires.popitem()[1].close()


@cache
def _message_class(api: Api, version: int, kind: str) -> Any:
    """Returns kafka-python's class for the request or the response."""
    name = api.name + kind
    package = next(one for one in (producer, metadata, consumer, admin) if hasattr(one, name))
    return getattr(package, name)[version]
