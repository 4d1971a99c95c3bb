"""Blocking requests for topic metadata and offsets, which the job sends a few times per batch."""

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from functools import lru_cache, partial
from threading import RLock

from kafka.errors import RequestTimedOutError, RetriableError, TopicAuthorizationFailedError, for_code

from totalorder.common.backoff import backoff_s
from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.config import plain_names
from totalorder.kafka.connection.broker import WAIT_S, BrokerConnection, Connector, receive_all
from totalorder.kafka.connection.lookup import OffsetLookup
from totalorder.kafka.connection.membership import membership_of
from totalorder.kafka.connection.protocol import (
    CLIENT_ID,
    EARLIEST,
    LATEST,
    LIST_OFFSETS,
    METADATA,
    UNKNOWN_SERVER_ERROR,
    UNKNOWN_TOPIC,
    Address,
    Api,
    Cluster,
    Ints,
    OffsetsRequest,
    ResponseError,
    TopicMetadata,
    merged,
    metadata_request,
    read_metadata,
)
from totalorder.kafka.kafka_python.connections import SILENT_S

Asked = Sequence[tuple[str, int]]
"""Distinct (topic, partition) pairs."""

_PAUSE_S, _RETRY_S = 0.05, 0.1
_CONFIRM_DELETED_S = 1.0
"""How long a broker may take to learn of a new topic."""
_SHARES = 3
_CHECK_TIMEOUT_S = 3.0
_REFRESH_S, _REFRESH_PER_PARTITION_S, _LONGEST_REFRESH_S = 1.0, 0.002, 30.0


class TopicGone(Error):
    """The topic or partition does not exist in Kafka."""


class _TransientError(Exception):
    """A transient failure: the request should be retried."""

    remedy = "Check that all of them run and can be reached."


class _LookupError(_TransientError):
    """A broker has failed to find an offset by time."""

    remedy = (
        "Check the brokers' logs. With tiered storage, check the remote store, or raise remote.log.reader.threads and "
        "remote.log.reader.max.pending.tasks."
    )


class MetadataClient:
    """A client with its own connections. It retries each request for `timeout_s`, then raises BrokerUnavailable.

    It stops waiting for a broker that has left the cluster. It is thread-safe, and runs one request at a time.
    """

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str], *, timeout_s: float) -> None:
        """Connects on first use. `kafka` holds settings by Java name. Raises SettingsError."""
        self._connector = Connector(bootstrap_servers, kafka)
        self._kafka, self._membership = kafka, membership_of(bootstrap_servers)
        self.client_id = plain_names(kafka).get("client.id", CLIENT_ID)
        self._first = self._membership.bootstrap
        self._timeout_s = timeout_s
        self._lock = RLock()
        self._wires: dict[Address, BrokerConnection] = {}
        self._brokers: list[Address] = []
        self._failed: set[Address] = set()
        """The addresses that have failed to return metadata since any last did."""
        self._encode, self._decode = lru_cache(3)(metadata_request), lru_cache(3)(read_metadata)
        self._turn = 0
        self._leaders: tuple[frozenset[str], Cluster] | None = None
        self._refresh_at_s = 0.0

    def close(self) -> None:
        """Closes all connections."""
        with self._lock:
            while self._wires:
                self._wires.popitem()[1].close()

    def topics(self, names: Iterable[str]) -> dict[str, TopicMetadata]:
        """Returns the ids and leaders of the topics that exist. Raises Error if a broker refuses the request."""
        wanted = frozenset(names)
        return self._again(lambda left_s: _whole(self._request_cluster(wanted, left_s))).topics

    def cluster(self, names: Iterable[str], *, may_be_denied: Callable[[str], bool] = lambda _: False) -> Cluster:
        """Returns one broker's metadata: the topics, the brokers' addresses and any transient errors.

        Each call starts with a different broker, because one broker's metadata may be stale. For a topic that
        `may_be_denied`, a missing permission counts as such an error.
        """
        wanted = frozenset(names)
        with self._lock:
            self._turn += 1
            return self._again(lambda left_s: _checked(self._request_any(wanted, left_s)[1], may_be_denied))

    def describe(self, names: Iterable[str], *, from_next: bool = False) -> Cluster:
        """Returns the metadata of the first broker that responds, with its error codes. Tries each broker only once.

        Raises BrokerUnavailable if none responds in time. The next call then starts with another broker, as it does
        with `from_next`.
        """
        with self._lock:
            self._turn += from_next
            try:
                return self._request_any(frozenset(names), self._timeout_s, is_brief=True)[1]
            except (_TransientError, ResponseError) as error:
                raise self._timeout_error(_TransientError(error)) from error

    def await_topics(self, names: Iterable[str]) -> None:
        """Waits until every broker knows these new topics. Raises BrokerUnavailable on timeout."""
        wanted = frozenset(names)

        def ask(left_s: float) -> None:
            for name, ids in self._request_ids(wanted, _brokers, left_s).items():
                if None in ids:
                    raise _TransientError(f"a broker does not know topic {name}")

        self._again(ask)

    def reported_ids(self, names: Iterable[str], *, by_all: bool = False) -> dict[str, set[str | None]]:
        """Returns, for each topic, the set of ids that brokers report. None means that a broker does not know it.

        Queries the leaders of the topics' partitions, or all brokers with `by_all`. A leader knows a new topic before
        it serves any of its records, while other brokers may lag. Raises Error if a broker refuses the request.
        """
        wanted = frozenset(names)
        return self._again(lambda left_s: self._request_ids(wanted, _brokers if by_all else _leaders, left_s))

    def deleted(self, topic_ids: Mapping[str, str]) -> set[str]:
        """Returns the names of the topics that were deleted or recreated: no broker reports their given id.

        Retries for a second, because a broker may not yet know a topic that was just created.
        """
        left, until_s = dict(topic_ids), time.monotonic() + _CONFIRM_DELETED_S
        while left:
            reported = self.reported_ids(left, by_all=True)
            left = {name: topic_id for name, topic_id in left.items() if topic_id not in reported[name]}
            if time.monotonic() > until_s:
                break
            if left:
                time.sleep(_RETRY_S)
        return set(left)

    def ends(self, asked: Asked) -> Ints:
        """Returns the last stable offsets, up to which read_committed consumers can read."""
        return self.offsets_at(asked, LATEST)

    def earliest(self, asked: Asked) -> Ints:
        """Returns the log start offsets."""
        return self.offsets_at(asked, EARLIEST)

    def offsets_at(self, asked: Asked, time_ms: int) -> Ints:
        """Returns each partition's first offset with a timestamp of at least `time_ms`, or -1 if there is none.

        The offset may be beyond the last stable offset. Raises TopicGone, or Error if a broker refuses the request.
        The timeout starts again whenever a broker returns some of the offsets.
        """
        lookup = OffsetLookup(len(asked))
        with self._lock:
            while lookup.pending:
                self._again(partial(self._request_offsets, asked, time_ms, lookup, time.monotonic()))
        return lookup.offsets

    # --- requests -----------------------------------------------------------------------------------------------------

    def _again[T](self, ask: Callable[[float], T]) -> T:
        """Takes the lock and retries `ask` with backoff, passing it the remaining seconds."""
        with self._lock:
            until_s = time.monotonic() + self._timeout_s
            failures = 0
            while True:
                turn = self._turn
                try:
                    return ask(max(0.001, until_s - time.monotonic()))
                except (_TransientError, BrokerUnavailable, ResponseError) as error:
                    # The next attempt asks another broker. A failed connection has advanced the turn already.
                    self._refresh_at_s, self._turn = 0.0, self._turn + (self._turn == turn)
                    failures += 1
                    pause_s = backoff_s(failures, _PAUSE_S, 1.0)
                    if time.monotonic() + pause_s > until_s:
                        raise self._timeout_error(error) from error
                time.sleep(pause_s)

    def _timeout_error(self, error: Exception) -> Exception:
        if isinstance(error, _TransientError):
            return BrokerUnavailable(
                f"The Kafka brokers at {self._connector.bootstrap_servers} could not answer within "
                f"{self._timeout_s:g} s ({error})",
                remedy=error.remedy,
            )
        return error

    def _request_ids(
        self, names: frozenset[str], whom: Callable[[Cluster], set[Address]], left_s: float
    ) -> dict[str, set[str | None]]:
        first, cluster = self._request_any(names, left_s)
        clusters = {first: _whole(_checked(cluster))}
        while new := {address for cluster in clusters.values() for address in whom(cluster)} - clusters.keys():
            clusters |= {at: _whole(_checked(each)) for at, each in self._request_metadata(new, names, left_s).items()}
        return {
            name: {
                None if topic is None else topic.topic_id
                for topic in (each.topics.get(name) for each in clusters.values())
            }
            for name in names
        }

    def _request_cluster(self, names: frozenset[str], left_s: float) -> Cluster:
        return _checked(self._request_any(names, left_s)[1])

    def _request_metadata(
        self, addresses: Iterable[Address], names: frozenset[str], timeout_s: float, *, is_brief: bool = False
    ) -> dict[Address, Cluster]:
        requests = dict.fromkeys(addresses, lambda version: self._encode(names, version, self.client_id))
        found = {}
        for address, answer in self._request_all(METADATA, requests, timeout_s, is_brief=is_brief).items():
            cluster = found[address] = self._decode(answer, self._wires[address].version(METADATA))
            if not cluster.brokers:
                raise _TransientError("the metadata lists no brokers")
            self._brokers = list(cluster.brokers.values())
            self._membership.note(self._brokers)
        return found

    def _request_any(self, names: frozenset[str], left_s: float, *, is_brief: bool = False) -> tuple[Address, Cluster]:
        """Returns the address and metadata of the first broker that responds. Each gets one share of the time.

        If the time `is_brief`, a broker may use all of it, and no other broker is asked whether it is still listed.
        """
        known = sorted(self._brokers) or self._first
        turn = self._turn % len(known)
        left = list(dict.fromkeys([*known[turn:], *known[:turn], *self._first]))
        if self._failed.issuperset(left):
            self._failed.clear()
        each_s, until_s = left_s / (1 if is_brief else min(_SHARES, len(left))), time.monotonic() + left_s
        while True:
            left.remove(address := min(left, key=self._rank))
            try:
                cluster = self._request_metadata([address], names, each_s, is_brief=is_brief)[address]
            except _TransientError, BrokerUnavailable, ResponseError:
                self._turn += 1  # The next request starts with the next broker too.
                self._failed.add(address)
                if not left or time.monotonic() >= until_s:
                    raise
            else:
                self._failed.clear()
                return address, cluster

    def _rank(self, address: Address) -> tuple[bool, ...]:
        """After two failures the bootstrap servers come first, because all brokers may have new addresses (KIP-899)."""
        waits = len(self._failed) > 1 and address not in self._first
        return address in self._failed, address in self._membership.departed, waits

    def _request_all(
        self, api: Api, requests: Mapping[Address, Callable[[int], bytes]], timeout_s: float, *, is_brief: bool = False
    ) -> dict[Address, bytes]:
        """Encodes each request in its broker's version, and sends them concurrently.

        Raises the first Error, and closes connections that have become unusable.
        """
        began_s = time.monotonic()
        until_s, check = began_s + timeout_s, partial(self._require_listed, math.inf if is_brief else began_s)
        wires = {address: self._wire(address, timeout_s, partial(check, [address])) for address in requests}
        outcomes: dict[BrokerConnection, bytes | Error] = {}
        try:
            for address, wire in wires.items():
                wire.send_request(requests[address](wire.version(api)))
            while awaited := [wire for wire in wires.values() if wire not in outcomes]:
                check(wire.address for wire in awaited)
                outcomes |= receive_all(awaited, min(until_s, time.monotonic() + WAIT_S))
                if time.monotonic() >= until_s:
                    for wire in awaited:
                        wire.note_timeout()
                    break
        finally:
            for address in [address for address, wire in wires.items() if not wire.is_usable]:
                self._wires.pop(address).close()
        return {address: self._answered(outcomes.get(wire), address) for address, wire in wires.items()}

    def _require_listed(self, since_s: float, awaited: Iterable[Address]) -> None:
        """Triggers a retry if a broker that has not responded since `since_s` has left the cluster."""
        if time.monotonic() - since_s >= SILENT_S:
            watch_brokers(self._connector.bootstrap_servers, self._kafka, since_s)
            for host, port in self._membership.departed.intersection(awaited):
                raise _TransientError(f"the broker at {host}:{port} does not respond, and has left the cluster")

    def _answered(self, outcome: bytes | Error | None, address: Address) -> bytes:
        if outcome is None:
            raise _TransientError(f"no response from {address.host}:{address.port}")
        if isinstance(outcome, Error):
            raise outcome
        return outcome

    def _wire(self, address: Address, timeout_s: float, check: Callable[[], None]) -> BrokerConnection:
        wire = self._wires.get(address)
        if wire is not None and wire.is_over():
            self._wires.pop(address).close()
            wire = None
        if wire is None:
            try:
                wire = self._wires[address] = self._connector.open(address, timeout_s, check)
            except SettingsError as error:
                if not self._brokers:
                    raise
                # A broker has responded before, and one that is starting refuses valid logins.
                raise BrokerUnavailable(error.what, remedy=error.remedy) from error
        return wire

    # --- offsets ------------------------------------------------------------------------------------------------------

    def _request_offsets(self, asked: Asked, time_ms: int, lookup: OffsetLookup, begun_s: float, left_s: float) -> None:
        """Sends one request to each leader with pending partitions. Triggers a retry if none returns an offset."""
        cluster = self._known_leaders(frozenset(topic for topic, _ in asked), left_s)
        chosen, requests = {}, {}
        for address, led in self._led(asked, cluster, begun_s).items():
            chosen[address] = lookup.next_request(address, led)
            if own := [asked[index] for index in chosen[address]]:
                epochs = [cluster.topics[name].epoch(partition) for name, partition in own]
                requests[address] = OffsetsRequest(own, time_ms, epochs=epochs, client_id=self.client_id)
        answers = self._request_all(LIST_OFFSETS, {at: each.request for at, each in requests.items()}, left_s)

        pending, failed = len(lookup.pending), dict[int, int]()
        for address, request in requests.items():
            failed |= lookup.take(address, chosen[address], request.read(answers[address]))
        for index, code in failed.items():
            require_transient(asked[index][0], code)

        if failed and len(lookup.pending) == pending:
            index, code = min(failed.items())
            topic, partition = asked[index]
            is_remote = time_ms >= 0 and code in (UNKNOWN_SERVER_ERROR, RequestTimedOutError.errno)
            raise (_LookupError if is_remote else _TransientError)(f"{topic}[{partition}]: {for_code(code).__name__}")

    def _known_leaders(self, names: frozenset[str], left_s: float) -> Cluster:
        """Returns the cached leaders. They are refreshed after a failure, and periodically from the next broker."""
        if self._leaders is None or self._leaders[0] != names or time.monotonic() >= self._refresh_at_s:
            self._turn += self._refresh_at_s > 0  # A failure has advanced the turn already.
            cluster = merged(self._leaders and self._leaders[1], self._request_cluster(names, left_s))
            self._leaders, self._refresh_at_s = (names, cluster), time.monotonic() + refresh_interval_s(cluster)
        return self._leaders[1]

    def _led(self, asked: Asked, cluster: Cluster, begun_s: float) -> dict[Address, list[int]]:
        led: dict[Address, list[int]] = {}
        for place, (name, partition) in enumerate(asked):
            topic = cluster.topics.get(name)
            if name in cluster.errors:
                raise _TransientError(f"topic {name}: {for_code(cluster.errors[name]).__name__}")
            if topic is None or partition >= len(topic.leaders):
                if time.monotonic() - begun_s > min(_CONFIRM_DELETED_S, self._timeout_s / 2):
                    raise TopicGone(
                        f"Kafka has no partition {partition} of topic {name}",
                        remedy="Check whether the topic was deleted or recreated.",
                    )
                raise _TransientError(f"no partition {partition} of topic {name}")
            address = cluster.brokers.get(topic.leaders[partition])
            if address is None:
                raise _TransientError(f"partition {partition} of topic {name} has no leader")
            led.setdefault(address, []).append(place)
        return led

    def _refuse(self, topic: str, code: int) -> None:
        require_transient(topic, code)
        raise _TransientError(f"topic {topic}: {for_code(code).__name__}")


def watch_brokers(bootstrap_servers: str, kafka: Mapping[str, str], waiting_since_s: float) -> None:
    """Keeps the cluster's `Membership` current while a client waits. Call it repeatedly; it never blocks."""

    def check(rounds: Iterable[None]) -> None:
        with suppress(Error), closing(MetadataClient(bootstrap_servers, kafka, timeout_s=_CHECK_TIMEOUT_S)) as client:
            client._brokers = list(client._membership.listed)  # The only bootstrap server may be the frozen one.
            for _ in rounds:
                with suppress(Error):  # The waiting client reports an outage.
                    client.describe(())

    membership_of(bootstrap_servers).watch(waiting_since_s, check)


def refresh_interval_s(cluster: Cluster) -> float:
    """Returns how long to trust these leaders. A deposed leader may keep responding, and only others can reveal that.

    The interval grows with the size of the metadata, so that decoding it takes about 1% of a core.
    """
    if len(cluster.brokers) == 1:
        return _LONGEST_REFRESH_S
    partitions = sum(len(topic.leaders) for topic in cluster.topics.values())
    return min(_LONGEST_REFRESH_S, max(_REFRESH_S, partitions * _REFRESH_PER_PARTITION_S))


def _checked(cluster: Cluster, may_be_denied: Callable[[str], bool] = lambda _: False) -> Cluster:
    """Returns the metadata unless a topic has a permanent error."""
    for name, code in cluster.errors.items():
        if code != TopicAuthorizationFailedError.errno or not may_be_denied(name):
            require_transient(name, code)
    return cluster


def _whole(cluster: Cluster) -> Cluster:
    """Returns the metadata if no topic has an error, and otherwise triggers a retry."""
    for name, code in cluster.errors.items():
        raise _TransientError(f"topic {name}: {for_code(code).__name__}")
    return cluster


def _leaders(cluster: Cluster) -> set[Address]:
    """Returns the brokers that lead any partition of the topics."""
    led = {leader for topic in cluster.topics.values() for leader in topic.leaders}
    return {cluster.brokers[leader] for leader in led if leader in cluster.brokers}


def _brokers(cluster: Cluster) -> set[Address]:
    return set(cluster.brokers.values())


def require_transient(topic: str, code: int) -> None:
    """Raises an Error if the error code for a topic, or for a partition's offset, is permanent."""
    if code not in (UNKNOWN_SERVER_ERROR, UNKNOWN_TOPIC) and not issubclass(for_code(code), RetriableError):
        is_denied = code == TopicAuthorizationFailedError.errno
        raise Error(
            f"The Kafka brokers refused to return the offsets of topic {topic}: {for_code(code).__name__}",
            remedy="Allow this process's Kafka user to read and describe it."
            if is_denied
            else "Check the brokers' logs.",
        )
