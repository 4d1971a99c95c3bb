"""`totalorder parked`: lists, replays or drops the events on a dead-letter topic."""

import json
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, NamedTuple, cast

import typer

from totalorder.cli.options import DEFAULT_CLUSTER, ClientName, Cluster, Json, option, shown
from totalorder.common.text import did_you_mean
from totalorder.errors import Error, SettingsError, WireError

if TYPE_CHECKING:
    from totalorder.kafka.factory import Client
    from totalorder.kafka.transport import Partition, Record, Transport
    from totalorder.subscriber.api.dead_letter import DeadLetterHeader, ParkedEvent

Topic = Annotated[str, typer.Argument(help="The dead-letter topic that was passed to run() as `park`.")]
Places = Annotated[
    list[str] | None, typer.Argument(metavar="PARTITION@OFFSET", help="The parked events, as shown by `list`.")
]
Everything = Annotated[bool, option("--all", "Select all parked events.")]
_MAX_SKIPS_SHOWN = 10
"""The most foreign records to report individually."""


class _Entry(NamedTuple):
    """A parked event without its payload, which is read again when it is needed."""

    at: "Partition"
    offset: int
    about: "DeadLetterHeader"

    @property
    def where(self) -> str:
        return f"{self.at.number}@{self.offset}"


def register(app: typer.Typer) -> None:
    """Add the commands."""
    group = typer.Typer(no_args_is_help=True, rich_markup_mode=None)
    group.command("create", help="Create a dead-letter topic. It is compacted, so parked events never expire.")(create)
    group.command("list", help="List the parked events.")(list_)
    group.command(
        "replay",
        help="Publish parked events again, and remove them from the dead-letter topic. Each becomes a NEW event at the "
        "end of the order, not at its original position. Give --to a topic that only the subscribers that parked them "
        "read. A replay that would reach other readers is refused. An event that several subscribers have parked is "
        "published once.",
        short_help="Publish parked events again, as new ones.",
    )(replay)
    group.command("drop", help="Remove parked events from the dead-letter topic without replaying them.")(drop)
    app.add_typer(group, name="parked", help="List, replay or drop the events on a dead-letter topic.")


def create(
    topic: Annotated[str, typer.Argument(help="The Kafka topic.")],
    cluster: Cluster = DEFAULT_CLUSTER,
) -> None:
    """Creates a compacted topic with one partition."""
    from totalorder.kafka.kafka_python import replication, topic_creation as creation

    with cluster.admin() as admin:
        if topic in admin.list_topics():
            raise Error(f"Topic already exists: {topic}", remedy="Check that its cleanup.policy is compact.")
        # A subscriber whose clock is ahead must still be able to park an event.
        configs = {"cleanup.policy": "compact", creation.TIMESTAMP_TYPE: creation.APPEND_TIME}
        optional = ((creation.TIMESTAMP_TYPE,),)
        wanted = creation.NewTopic(name=topic, partitions=1, configs=configs, optional=optional)
        creation.create(admin, [replication.durable(wanted, len(admin.describe_cluster()["brokers"]))])
    print(f"Created {topic}.")


def list_(
    topic: Topic,
    cluster: Cluster = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Reads the topic to its current end and changes nothing."""
    with _transport(topic, cluster) as transport:
        entries = _chosen(_parked(transport, topic), topic, None)
        if as_json:
            for entry, parked in _with_payloads(transport, entries):
                print(_json_line(entry.where, parked))
        else:
            for entry in entries:
                print(_text_line(entry.where, entry.about))


def replay(
    topic: Topic,
    places: Places = None,
    everything: Everything = False,
    to: Annotated[
        str | None,
        option("--to TOPIC", "The Kafka topic to publish to. Only the subscribers that parked the events may read it."),
    ] = None,
    to_all_readers: Annotated[
        bool,
        option(
            "--to-all-readers",
            "Publish although readers that have handled an event get it a second time, as do replicas that read "
            "the topic later. Without --to, each event goes to the topic to which it was first published, and only "
            "the region that published it may replay it.",
        ),
    ] = False,
    client: ClientName = "kafka-python",
    cluster: Cluster = DEFAULT_CLUSTER,
) -> None:
    """Removes each event once its copy is durable. After a crash in between, the next replay only removes it."""
    _check_chosen(places, everything=everything)

    from totalorder.cli.replay_log import ReplayLog
    from totalorder.cli.replay_readers import ReplayReaders
    from totalorder.cli.replay_targets import OtherSite, ReplayTargets

    with _transport(topic, cluster, client) as transport:
        found = _parked(transport, topic)
        entries = _chosen(found, topic, places)
        readers = ReplayReaders(transport, (entry.about for entry in found.values()))
        targets = ReplayTargets(transport, to)
        log = ReplayLog(transport, topic, {entry.about.domain for entry in entries})
        is_complete = True
        for entry, parked in _with_payloads(transport, entries):
            try:
                target = targets.of(parked)
            except OtherSite as error:  # Every region has such events among its own, so they must not end the run.
                print(f"{entry.where}: {error}", file=sys.stderr, flush=True)
                is_complete = False
                continue

            if (copy := log.earlier_copy(parked, target)) is None:
                if not to_all_readers:
                    readers.check(parked.about, target)
                copy = log.publish(parked, target)
            transport.send(entry.at, entry.about.key, None)
            place = f"{copy.at.topic}[{copy.at.number}]@{copy.offset}"
            if copy.is_new:
                result = f"is published again, as a new event at {place}"
            else:
                result = f"was already replayed as {place}, and is removed"
            print(f"{entry.where}: {_event(entry.about)} {result}", flush=True)
    if not is_complete:
        raise typer.Exit(1)


def drop(
    topic: Topic,
    places: Places = None,
    everything: Everything = False,
    cluster: Cluster = DEFAULT_CLUSTER,
) -> None:
    """Writes a tombstone for each event."""
    _check_chosen(places, everything=everything)
    with _transport(topic, cluster) as transport:
        for entry in _chosen(_parked(transport, topic), topic, places):
            transport.send(entry.at, entry.about.key, None)
            print(f"{entry.where}: {_event(entry.about)} is dropped", flush=True)


@contextmanager
def _transport(topic: str, cluster: Cluster, client: str = "kafka-python") -> "Iterator[Transport]":
    from totalorder.kafka.factory import CLIENTS
    from totalorder.subscriber.validation import check_choice

    check_choice("--client", client, *CLIENTS)
    with cluster.transport(cast("Client", client)) as transport:
        if not transport.partitions(topic):
            raise _absent(topic, cluster)
        yield transport


def _absent(topic: str, cluster: Cluster) -> Error:
    with cluster.admin() as admin:
        meant = did_you_mean(topic, admin.list_topics())
    return Error(f"There is no topic {topic}", remedy=f"{meant}Give the topic that was passed to run() as `park`.")


def _check_chosen(places: Sequence[str] | None, *, everything: bool) -> None:
    if bool(places) == everything:
        raise SettingsError(
            "places and --all are both given" if places else "no parked events were selected",
            remedy="Give either PARTITION@OFFSET, as shown by `list`, or --all",
        )


def _chosen(found: dict[str, _Entry], topic: str, places: Sequence[str] | None) -> list[_Entry]:
    """Returns the parked events at `places`, or all of them if there are no places."""
    if not places and not found:
        print(f"nothing is parked on {topic}", file=sys.stderr)
    absent = [where for where in places or () if where not in found]
    if absent:
        raise _not_parked(", ".join(absent), topic)
    return [found[where] for where in dict.fromkeys(places or found)]


def _not_parked(where: str, topic: str) -> Error:
    return Error(f"nothing is parked at {where} of {topic}", remedy="`totalorder parked list` shows the parked events")


def _with_payloads(transport: "Transport", entries: Iterable[_Entry]) -> "Iterator[tuple[_Entry, ParkedEvent]]":
    """Reads the events again. Those that are in log order take one pass."""
    from totalorder.kafka.scan import records_of
    from totalorder.subscriber.api.dead_letter import ParkedEvent

    last = None
    for entry in entries:
        if last is None or last.at != entry.at or last.offset > entry.offset:
            records = records_of(transport, entry.at, entry.offset)
        record, last = next((each for each in records if each.offset >= entry.offset), None), entry
        if record is None or record.offset != entry.offset:  # It was removed meanwhile.
            raise _not_parked(entry.where, entry.at.topic)
        yield entry, ParkedEvent.read(record)


def _parked(transport: "Transport", topic: str) -> dict[str, _Entry]:
    """Returns the parked events by PARTITION@OFFSET, in log order. A record replaces an earlier one with its key."""
    from totalorder.kafka.scan import records_of
    from totalorder.kafka.transport import Partition

    _require_compacted(transport, topic)
    found: dict[str, _Entry] = {}
    passed_over = 0
    for at in (Partition(topic, number) for number in range(transport.partitions(topic))):
        newest: dict[bytes | None, str] = {}
        for record in records_of(transport, at, None):
            parked = _read(record)
            if isinstance(parked, WireError):
                passed_over += 1
                if passed_over <= _MAX_SKIPS_SHOWN:
                    place = f"{record.topic}[{record.partition}]@{record.offset}"
                    print(f"skipped {place}, {shown(parked.what)}", file=sys.stderr)
                continue
            found.pop(newest.pop(record.key, ""), None)
            if parked is not None:
                entry = _Entry(at, record.offset, parked.about)
                newest[record.key], found[entry.where] = entry.where, entry
    if passed_over > _MAX_SKIPS_SHOWN or (passed_over and not found):
        _report_foreign(topic, passed_over)
    return found


def _require_compacted(transport: "Transport", topic: str) -> None:
    """Rejects a topic that is not compacted. It holds ordinary events, so reading all of it would be wasted work."""
    cleanup = transport.cleanup(topic)
    if cleanup is not None and "compact" not in cleanup:
        raise Error(
            f"{topic} has no parked events: it is not compacted (cleanup.policy={','.join(sorted(cleanup))}), and "
            "run() parks only on compacted topics",
            remedy="Give the topic that was passed to run() as `park`",
        )


def _report_foreign(topic: str, count: int) -> None:
    print(
        f"{topic} has {count:,} records that are not parked events, all skipped. Is it the topic that was passed to "
        "run() as `park`?",
        file=sys.stderr,
    )


def _read(record: "Record") -> "ParkedEvent | WireError | None":
    """Decodes a record. Returns None for a tombstone or a replay's note, and the error for a foreign record."""
    from totalorder.subscriber.api.dead_letter import NOTE_PREFIX, ParkedEvent

    if record.value is None or (record.key or b"").startswith(NOTE_PREFIX):
        return None
    try:
        return ParkedEvent.read(record)
    except WireError as error:
        return error


def _event(about: "DeadLetterHeader") -> str:
    return shown(about.label)


def _text_line(where: str, about: "DeadLetterHeader") -> str:
    try:
        when = datetime.fromtimestamp(about.parked_ms / 1000, UTC).isoformat(timespec="seconds")
    except OverflowError, ValueError, OSError:
        when = f"{about.parked_ms} ms"
    return f"{where:>8}  {_event(about)}  by {shown(about.id)} {when}, attempt {about.attempts}: {shown(about.error)}"


def _json_line(where: str, parked: "ParkedEvent") -> str:
    from totalorder.cli.subscribe import bytes_field

    headers = [{"name": name, **bytes_field("value", value)} for name, value in parked.headers]
    own = {**bytes_field("key", parked.key), **bytes_field("value", parked.value), "headers": headers}
    return json.dumps({"at": where, **asdict(parked.about), **own}, ensure_ascii=False)
