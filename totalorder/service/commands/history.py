"""What `totalorder service fail`, `trust`, `kept`, `retry` and `drop` do."""

import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any

from sqlalchemy import inspect, select

from totalorder.errors import SettingsError, StateError
from totalorder.kafka.transport import Partition, Transport
from totalorder.service.commands.backups import reading
from totalorder.service.commands.channel import open_channel
from totalorder.service.history import records
from totalorder.service.history.agreement import HEARTBEAT_S
from totalorder.service.history.records import Entry, Failure, Status, Trust, Verdict
from totalorder.service.settings import Place, history_place
from totalorder.service.worker.clients import clients_for
from totalorder.service.worker.history_log import entry_of
from totalorder.sites.federation import Federation
from totalorder.subscriber.options import Options

TIMEOUT_S = 30.0
_POLL_S = 0.1
_LISTED = "id", "time_ms", "topic", "kind", "reason", "record_key", "record_value"
Statuses = Mapping[str, Status]


class _Listener:
    """Follows the history from its end. A replica that does not serve repeats its status there."""

    def __init__(self, name: str, transport: Transport, topic: str) -> None:
        self._name = name
        self._transport = transport
        self._at = Partition(topic, 0)
        self.statuses: dict[str, Status] = {}

        if not transport.partitions(topic):
            remedy = "Check --domain and --bootstrap-servers, or the federation file"
            raise SettingsError(f"Unknown service: Kafka has no topic {topic}", remedy=remedy)
        transport.read(self._at, transport.end_offsets([self._at])[self._at])

    def listen(self, timeout_s: float, is_done: Callable[[Statuses], object] = lambda _: False) -> bool:
        deadline = time.monotonic() + timeout_s
        while not is_done(self.statuses):
            if time.monotonic() > deadline:
                return False
            for record in self._transport.poll(_POLL_S):
                if isinstance(entry := entry_of(record, self._name), Status):
                    self.statuses[entry.replica] = entry
        return True

    def publish(self, entry: Entry) -> None:
        self._transport.send(self._at, self._name.encode(), records.encode(entry))


@contextmanager
def _listening(
    name: str,
    domain: str = "totalorder",
    bootstrap_servers: str = Options.bootstrap_servers,
    kafka: Mapping[str, str] | None = None,
    federation: str | None = None,
    home: str | None = None,
) -> Iterator[_Listener]:
    place = Place(domain, bootstrap_servers, kafka)
    if federation is not None:
        loaded = Federation.load(federation)
        place = history_place(loaded, loaded.site(home) if home else loaded.sites[0])

    topic = place.names.history
    clients = clients_for(place.bootstrap_servers, {**(kafka or {}), **(place.kafka or {})})
    with closing(clients.transport([topic])) as transport:
        yield _Listener(name, transport, topic)


def _held_at(statuses: Statuses) -> dict[str, Failure]:
    return {name: each.doubt for name, each in statuses.items() if each.state == "held" and each.doubt is not None}


def fail(name: str, *, timeout_s: float = TIMEOUT_S, **where: Any) -> tuple[Failure, list[str]]:
    """Fail the event or timer at which the replicas are held. Returns it, and the replicas that are still held there.

    Raises:
        StateError: No replica is held by its code, or they are held at different events. Nothing was published.
    """
    with _listening(name, **where) as listener:
        if listener.listen(min(timeout_s, 5 * HEARTBEAT_S), _held_at):
            listener.listen(HEARTBEAT_S + 1)
        held = _held_at(listener.statuses)
        if not held:
            remedy = "`totalorder status` shows the replicas, and a held one logs the cause"
            raise StateError(f"Nothing to fail: no replica of {name!r} is held by an error of its code", remedy=remedy)
        if len({each.id for each in held.values()}) > 1:
            places = ", ".join(f"{replica} at {each.label}" for replica, each in sorted(held.items()))
            remedy = "Another replica has applied the earlier event, so fix the cause on the one that is behind"
            raise StateError(f"The replicas are held at different events: {places}", remedy=remedy)

        failure = next(iter(held.values()))

        def still_held(statuses: Statuses) -> list[str]:
            return sorted(replica for replica, each in _held_at(statuses).items() if each.id == failure.id)

        listener.publish(Verdict(failure=failure))
        listener.listen(timeout_s, lambda statuses: not still_held(statuses))
        return failure, still_held(listener.statuses)


def trust(name: str, replica: str, *, timeout_s: float = TIMEOUT_S, **where: Any) -> bool:
    """Let a replica win its disputes, which stops those that it differs from. Returns whether it serves again.

    Raises:
        StateError: The replica does not run, or is in no dispute. Nothing was published.
    """

    def has_lost(statuses: Statuses) -> bool:
        status = statuses.get(replica)
        return status is not None and (status.state == "differs" or status.proposal is not None)

    with _listening(name, **where) as listener:
        if not listener.listen(min(timeout_s, 5 * HEARTBEAT_S), has_lost):
            remedy = f"Give the id of a running replica that `totalorder status` shows as differing, such as {name}.eu"
            raise StateError(f"Nothing to decide: {replica!r} has not reported a difference", remedy=remedy)
        listener.publish(Trust(replica=replica))
        return listener.listen(timeout_s, lambda statuses: not has_lost(statuses))


def kept_events(name: str, url: str) -> Iterator[dict[str, Any]]:
    """Yield the events that a replica keeps, the oldest first. Raises Error."""
    with reading(name, url) as (database, connection):
        table = database.own.kept.sql
        if not inspect(connection).has_table(table.name):
            remedy = "Give the database of a replica that has started with this release"
            raise StateError(f"Not a replica of {name!r}: the database lacks the table {table.name}", remedy=remedy)
        query = select(*(table.c[column] for column in _LISTED)).order_by(table.c.number)
        yield from map(dict, connection.execute(query, execution_options={"yield_per": 16}).mappings())


def release_kept(name: str, kind: str, ids: list[str], **where: Any) -> None:
    """Publish a `retry` or a `drop` for each kept event. Raises SettingsError before the first."""
    if invalid := [each for each in ids if not re.fullmatch(r"[0-9a-f]{16}", each)]:
        raise SettingsError(f"Invalid id: {invalid[0]!r:.100}", remedy="Give ids that `totalorder service kept` lists")
    with open_channel(name, None, **where) as channel:
        for each in ids:
            channel.publish(kind, id=each)
