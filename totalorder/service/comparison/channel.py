"""An operator's connection to a service's own topic, in one domain or at each site of a federation."""

import secrets
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from pydantic import BaseModel

from totalorder.errors import SettingsError
from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.kafka.scan import read_range, records_of
from totalorder.kafka.topic_names import check_topic_name
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.monitoring.subscriptions import SubscriptionTable
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.service import own_topic
from totalorder.sites.federation import Federation
from totalorder.sites.status import federation_ids
from totalorder.subscriber.in_memory import memory_clients
from totalorder.subscriber.options import Options
from totalorder.text import did_you_mean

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
        self._transports[0].send(Partition(self._topic, 0), None, own_topic.encode(self._name, kind, **fields))

    def request(self, replicas: Mapping[str, int | None], timeout_s: float, **fields: Any) -> dict[str, Report]:
        """Publish a `compare` message, and return a report for each replica. A silent one gets a failure."""
        request = secrets.token_hex(8)
        self.publish(own_topic.COMPARE, request=request, replicas=replicas, **fields)

        silence = f"No response within {timeout_s:g} s"
        reports = {name: Report(replica=name, failure=silence) for name in replicas}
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
    topic: str,
    *,
    replicas: Sequence[str] = (),
    domain: str = "totalorder",
    bootstrap_servers: str = Options.bootstrap_servers,
    kafka: Mapping[str, str] | None = None,
    federation: str | Federation | None = None,
    home: str | None = None,
) -> Iterator[Channel]:
    """Connect, and find the service's replicas unless they are given. Raises SettingsError or BrokerUnavailable."""
    check_topic_name(topic)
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
            transport = stack.enter_context(closing(_connect(topic, site_domain, servers, settings)))
            names = DomainTopics(domain=site_domain)
            table = _subscriptions(transport, names, servers)
            local += [listed.subscription.id for listed in table.subscriptions()]
            if loaded is not None:
                found = federation_ids(table.positions, transport.topic_id(names.stamps))
                direct |= {each.id for each in found if each.federation == loaded.name}

            _follow(transport, name, topic, servers)
            transports.append(transport)
        yield Channel(name, topic, transports, _expected(name, [*local, *direct], replicas))


def _connect(topic: str, domain: str, servers: str, kafka: Mapping[str, str]) -> Transport:
    in_memory = memory_clients(
        Options(topics=None, start="saved", id="operator", domain=domain, bootstrap_servers=servers)
    )
    prompt = [topic, *DomainTopics(domain=domain).own()]
    return in_memory.transport() if in_memory else BuiltinTransport(servers, kafka, prompt=prompt)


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


def _follow(transport: Transport, name: str, topic: str, servers: str) -> None:
    """Read the topic from its end. Refuse another topic, in which a request would be an event of the application."""
    partitions = [Partition(topic, number) for number in range(transport.partitions(topic))]
    remedy = "Give the service's `own_topic` as --topic"
    if not partitions:
        raise SettingsError(f"Unknown topic: Kafka at {servers} has no topic {topic!r}", remedy=remedy)

    starts, ends = transport.beginning_offsets(partitions), transport.end_offsets(partitions)
    newest: list[Record] = []
    for at in partitions:
        newest += read_range(transport, at, max(starts[at], ends[at] - _CHECKED_RECORDS), ends[at])
    if newest and not any(_is_own_message(name, record) for record in newest):
        raise SettingsError(f"Wrong topic: the newest records of {topic!r} are not a service's messages", remedy=remedy)

    for at in partitions:
        transport.read(at, ends[at])


def _is_own_message(name: str, record: Record) -> bool:
    try:
        own_topic.decode(name, record.value)
    except ValueError:
        return False
    return all(header != "totalorder.sequence" for header, _ in record.headers)  # an export's copy
