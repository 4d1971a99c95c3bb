"""An operator's connection to a service's messages, in one domain or at each site of a federation."""

import secrets
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from pydantic import BaseModel

from totalorder.common.text import did_you_mean
from totalorder.errors import SettingsError
from totalorder.kafka.scan import read_range, records_of
from totalorder.kafka.topic_names import check_topic_name
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.monitoring.subscriptions import SubscriptionTable
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.service.bookkeeping import own_topic
from totalorder.service.worker.clients import clients_for
from totalorder.sites.federation import Federation
from totalorder.sites.status import federation_ids
from totalorder.subscriber.options import Options

_POLL_S = 0.05
_CHECKED_RECORDS = 10


class _Sums(BaseModel):
    tables: dict[str, tuple[int, int]]
    parts: dict[str, tuple[int, int]]
    rows: dict[str, tuple[str, str, int]] | None


class Report(BaseModel):
    """A replica's response. With a `failure`, its other fields mean nothing."""

    request: str = ""
    replica: str
    working: bool = False
    failure: str | None = None
    is_silent: bool = False
    code_version: str | None = None
    clock_ms: int = 0
    rules: int = 0
    known_rules: int = 0
    sums: _Sums | None = None


class Channel:
    """Publishes at the first transport, and reads reports from all of them. `replicas` has the expected ids."""

    def __init__(self, name: str, topic: str, transports: Sequence[Transport], replicas: Sequence[str]) -> None:
        self._name = name
        self._topic = topic
        self._transports = transports
        self.replicas = replicas

    def publish(self, kind: str, **fields: Any) -> None:
        """Return once Kafka has the message."""
        message = own_topic.encode(self._name, kind, **fields)
        self._transports[0].send(Partition(self._topic, 0), self._name.encode(), message)

    def request(self, replicas: Mapping[str, int | None], timeout_s: float, **fields: Any) -> dict[str, Report]:
        """Publish a `compare` message, and return a report for each replica. A silent one gets a failure."""
        request = secrets.token_hex(8)
        self.publish(own_topic.COMPARE, request=request, replicas=replicas, **fields)

        silence = f"No response within {timeout_s:g} s"
        reports = {name: Report(replica=name, failure=silence, is_silent=True) for name in replicas}
        deadlines = dict.fromkeys(replicas, time.monotonic() + timeout_s)
        while deadlines and time.monotonic() < max(deadlines.values()):
            for report in self._poll():
                if report.request != request or report.replica not in deadlines:
                    continue
                if report.working:
                    deadlines[report.replica] = time.monotonic() + timeout_s
                else:
                    reports[report.replica] = report
                    del deadlines[report.replica]
        return reports

    def _poll(self) -> Iterator[Report]:
        for transport in self._transports:
            for record in transport.poll(_POLL_S):
                try:
                    message = own_topic.decode(self._name, record.value)
                    if message is not None and message["kind"] == own_topic.REPORT:
                        yield Report.model_validate(message)
                except ValueError:
                    continue  # its replica counts as not responding


@contextmanager
def open_channel(
    name: str,
    own: str | None,
    *,
    replicas: Sequence[str] = (),
    domain: str = "totalorder",
    bootstrap_servers: str = Options.bootstrap_servers,
    kafka: Mapping[str, str] | None = None,
    federation: str | Federation | None = None,
    home: str | None = None,
) -> Iterator[Channel]:
    """Connect, and find the service's replicas unless they are given. Raises SettingsError or BrokerUnavailable.

    `own` replaces the domain's topic for services, which a replica of 0.11.0 does not read.
    """
    if own is not None:
        check_topic_name(own)
    places = [(domain, bootstrap_servers, dict(kafka or {}))]
    loaded = None if federation is None else Federation.load(federation)
    if loaded is not None:
        first = loaded.site(home) if home else loaded.sites[0]
        sites = sorted(loaded.sites, key=lambda site: site is not first)
        places = [(site.domain, site.bootstrap_servers, {**(kafka or {}), **site.kafka}) for site in sites]
    elif home is not None:
        raise SettingsError("--home needs --federation", remedy="Add --federation FILE")

    with ExitStack() as stack:
        transports = []
        local: list[str] = []
        direct: set[str] = set()
        for site_domain, servers, settings in places:
            names = DomainTopics(domain=site_domain)
            topic = own or names.services
            transport = stack.enter_context(closing(clients_for(servers, settings).transport([topic, *names.own()])))
            table = _subscriptions(transport, names, servers)
            local += [listed.subscription.id for listed in table.subscriptions()]
            if loaded is not None:
                found = federation_ids(table.positions, transport.topic_id(names.stamps))
                direct |= {each.id for each in found if each.federation == loaded.name}

            if own is not None:
                _check_own(transport, name, own, servers)
            partitions = [Partition(topic, number) for number in range(transport.partitions(topic))]
            for at, end in transport.end_offsets(partitions).items():
                transport.read(at, end)
            transports.append(transport)

        expected = _expected(name, [*local, *direct], replicas)
        topic = own or DomainTopics(domain=places[0][0]).services
        if not transports[0].partitions(topic):
            remedy = "For replicas of 0.11.0, give their `own_topic` as --topic. In regions, give a replica's --home"
            raise SettingsError(f"Unknown topic: no worker has created {topic}", remedy=remedy)
        yield Channel(name, topic, transports, expected)


def _subscriptions(transport: Transport, names: DomainTopics, servers: str) -> SubscriptionTable:
    if not transport.partitions(names.grants):
        what = f"Unknown domain: Kafka at {servers} does not have the topics of {names.domain!r}"
        raise SettingsError(what, remedy="Check --domain and --bootstrap-servers, or the federation file")

    table = SubscriptionTable()
    for record in records_of(transport, Partition(names.grants, 0), None):
        table.add_response(record.value, record.timestamp_ms)
    for number in range(transport.partitions(names.positions)):
        for record in records_of(transport, Partition(names.positions, number), None):
            table.add_position(record.key, record.value, record.timestamp_ms)
    return table


def _expected(name: str, known: Sequence[str], given: Sequence[str]) -> list[str]:
    """Return the ids that must respond. `known` has an id once for each domain or federation that it subscribes to."""
    counts = Counter(each for each in known if each.partition(".")[0] == name)
    if not counts:
        services = {each.partition(".")[0] for each in known}
        remedy = f"{did_you_mean(name, services)}`totalorder status` lists the subscriptions"
        raise SettingsError(
            f"Unknown service: no subscriber has the id {name!r} or one like '{name}.eu'", remedy=remedy
        )

    expected = sorted(set(given) or counts)
    for replica in expected:
        if replica not in counts:
            raise SettingsError(f"Unknown replica: {replica!r}", remedy=f"Use ids from {', '.join(sorted(counts))}")
        if counts[replica] > 1:
            what = f"Ambiguous replica: {counts[replica]} subscriptions have the id {replica!r}"
            raise SettingsError(what, remedy="End the unused one, or give each database its own `replica` name")
    return expected


def _check_own(transport: Transport, name: str, topic: str, servers: str) -> None:
    """Refuse another topic, in which a request would be an event of the application."""
    partitions = [Partition(topic, number) for number in range(transport.partitions(topic))]
    remedy = "Leave out --topic, or give the service's `own_topic`"
    if not partitions:
        raise SettingsError(f"Unknown topic: Kafka at {servers} has no topic {topic!r}", remedy=remedy)

    starts, ends = transport.beginning_offsets(partitions), transport.end_offsets(partitions)
    newest: list[Record] = []
    for at in partitions:
        newest += read_range(transport, at, max(starts[at], ends[at] - _CHECKED_RECORDS), ends[at])
    if newest and not any(_is_own_message(name, record) for record in newest):
        raise SettingsError(f"Wrong topic: the newest records of {topic!r} are not a service's messages", remedy=remedy)


def _is_own_message(name: str, record: Record) -> bool:
    try:
        own_topic.decode(name, record.value)
    except ValueError:
        return False
    return all(header != "totalorder.sequence" for header, _ in record.headers)  # an export's copy
