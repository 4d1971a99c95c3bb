"""Finds the connector settings, topics and tables that would not work, without changing anything."""

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from totalorder.cdc.assembly.assembler import Assembler, topics_of
from totalorder.cdc.assembly.records import PLACEHOLDER, topic_of
from totalorder.cdc.assembly.spill import Spill
from totalorder.cdc.errors import UnsupportedRecord
from totalorder.cdc.topics import topic_problems
from totalorder.common.text import few
from totalorder.errors import Error, SettingsError
from totalorder.kafka.properties import parse_properties
from totalorder.kafka.scan import records_of
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.subscriber.event import Event

POSTGRES = "io.debezium.connector.postgresql.PostgresConnector"
_JSON = "org.apache.kafka.connect.json.JsonConverter"
_HARMFUL_TRANSFORMS = {
    **dict.fromkeys(("ExtractNewRecordState", "Flatten", "ExtractField", "HoistField"), "removes the envelope"),
    "EventRouter": "replaces the envelope and the topic",
    **dict.fromkeys(("RegexRouter", "TimestampRouter"), "renames the topics"),
    **dict.fromkeys(("ByLogicalTableRouter", "ToLogicalTopicRouter", "ContentBasedRouter"), "renames the topics"),
    **dict.fromkeys(("MaskField", "Cast", "TimestampConverter", "TimezoneConverter"), "alters values"),
    "ValueToKey": "replaces the keys",
    "Filter": "drops rows that END still counts",
    "DropHeaders": "may drop the headers that mark a new primary key",
}
_DEFAULTS = {
    "topic.transaction": "transaction",
    "topic.delimiter": ".",
    "topic.naming.strategy": "io.debezium.schema.SchemaTopicNamingStrategy",
    "unavailable.value.placeholder": PLACEHOLDER,
    "sourceinfo.struct.maker": "io.debezium.connector.postgresql.PostgresSourceInfoStructMaker",
    "errors.tolerance": "none",
    "skip.messages.without.change": "false",
    "extended.headers.enabled": "true",
    "transaction.metadata.factory": "io.debezium.pipeline.txmetadata.DefaultTransactionMetadataFactory",
}
"""Settings that must keep their default."""
_ENCODINGS = {"decimal.handling.mode": "precise", "time.precision.mode": "adaptive", "binary.handling.mode": "bytes"}
"""The defaults that a replica assumes for records without schemas."""
_EXACT: dict[str, tuple[tuple[str, ...], str]] = {
    "plugin.name": (("pgoutput",), "truncates are not sent"),
    "slot.drop.on.stop": (("false",), "changes are lost while the connector is stopped"),
    "offset.mismatch.strategy": (("no_validation", "trust_offset"), "a recreated slot skips changes"),
    "internal.log.position.check.enable": (("true",), "a recreated slot skips changes"),
    "event.processing.failure.handling.mode": (("fail",), "a change that cannot be processed is skipped"),
    "event.converting.failure.handling.mode": (("fail",), "a value that cannot be converted becomes NULL"),
    "schema.refresh.mode": (("columns_diff",), "rows may be sent with outdated columns"),
    "snapshot.isolation.mode": (("serializable", "repeatable_read"), "a snapshot is not one state of the source"),
    "snapshot.query.mode": (("select_all",), "a snapshot may omit rows"),
    "decimal.handling.mode": (("precise", "string"), "decimals lose digits"),
    "time.precision.mode": (
        ("adaptive", "adaptive_time_microseconds", "microseconds", "isostring"),
        "times lose digits or have an unknown encoding",
    ),
    **dict.fromkeys(("producer.acks", "producer.override.acks"), (("all", "-1"), "a broker's failure loses records")),
}
"""The values with which a setting loses and alters nothing, and the effect of any other value."""
_HARMFUL_BY_DEFAULT = ("plugin.name", "event.converting.failure.handling.mode")
_HARMFUL_IF_SET = {
    r"column\.(mask|truncate)\..*": "alters values",
    r"snapshot\.include\.collection\.list": "omits rows from snapshots",
    r"message\.key\.columns": "replaces the keys by which rows are identified",
    r"post\.processors": "alters rows, or reads their values from a later state of the source",
    r"converters": "replaces the encoding of values",
}
_STREAMS = "snapshot.mode.configuration.based.start.stream"
_OVERRIDES = "snapshot.select.statement.overrides"
_OWN_ROWS = re.compile(r'select\s+\*\s+from\s+only\s+([\w.]|"[^"]*")+;?', re.IGNORECASE)
_FILTERS = [f"{kind}.{mode}.list" for kind in ("schema", "table", "column") for mode in ("include", "exclude")]
_SAMPLE = 20
_MAX_NAMED = 10


class Finding(NamedTuple):
    """A problem, which stops or falsifies delivery, or a warning about something that could not be checked."""

    text: str
    is_problem: bool = True


def parse_settings(text: str, name: str) -> dict[str, str]:
    """Return the settings in a JSON document of Kafka Connect's REST API, or in a properties file."""
    if not text.lstrip().startswith(("{", "[")):
        return parse_properties(text)
    try:
        found = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise SettingsError(f"Invalid JSON in {name}: {error}", remedy="Correct the file") from None
    settings = found.get("config", found) if isinstance(found, dict) else None
    if not isinstance(settings, dict):
        raise SettingsError(f"No settings in {name}", remedy="Use the output of GET /connectors/NAME/config")
    return {key: value if isinstance(value, str) else json.dumps(value) for key, value in settings.items()}


def check_settings(settings: Mapping[str, str], prefix: str) -> Iterator[Finding]:
    """Check a connector's settings, which may include those of its worker."""

    def value(name: str, default: str = "") -> str:
        return settings.get(name, default).strip()

    def wrong(name: str, wanted: str, why: str, *, is_problem: bool = True) -> Finding:
        now = f"is {value(name)!r}" if name in settings else "is not set"
        return Finding(f"{name} {now}, so {why}. Set it to {wanted}", is_problem)

    if value("connector.class").rpartition(".")[2] != POSTGRES.rpartition(".")[2]:
        yield Finding(f"connector.class is {value('connector.class')!r}. Only {POSTGRES} is supported")
        return
    if value("topic.prefix") != prefix:
        yield wrong("topic.prefix", prefix, "the topics have other names")
    if value("provide.transaction.metadata").lower() != "true":
        yield wrong("provide.transaction.metadata", "true", "no END records count the rows")
    if value("skipped.operations", "t").lower() != "none":
        yield wrong("skipped.operations", "none", "changes are omitted (by default, truncates)")
    if "sink" not in _items(value("notification.enabled.channels")):
        yield wrong("notification.enabled.channels", "sink", "nothing counts a snapshot's rows")
    if value("notification.sink.topic.name") != (topic := topic_of(prefix, "notification")):
        yield wrong("notification.sink.topic.name", topic, "the notifications are not read")
    for name, default in _DEFAULTS.items():
        if value(name, default).lower() != default.lower():
            yield wrong(name, f"{default}, the default", "records are not as expected")
    for name in (name for name in settings if re.fullmatch(r"topic\.creation\..+\.cleanup\.policy", name)):
        if "compact" in value(name):
            yield wrong(name, "delete", "new topics lose records that END counts")
    if value("topic.creation.default.partitions", "1") != "1":
        yield Finding(
            "topic.creation.default.partitions is not 1. Create the transaction and notification topics yourself, "
            "with one partition",
            is_problem=False,
        )
    if value("signal.data.collection") or set(_items(value("signal.enabled.channels"))) - {"source"}:
        yield Finding("Signals are enabled. An execute-snapshot signal stops delivery, so send none", is_problem=False)
    for name, (exact, why) in _EXACT.items():
        if value(name, "" if name in _HARMFUL_BY_DEFAULT else exact[0]).lower() not in exact:
            yield wrong(name, exact[0], why)
    for pattern, effect in _HARMFUL_IF_SET.items():
        for name in (name for name in settings if value(name) and re.fullmatch(pattern, name)):
            yield Finding(f"{name.partition('.with.salt.')[0]} {effect}. Remove it")
    for table in _items(value(_OVERRIDES)):
        if not _OWN_ROWS.fullmatch(value(f"{_OVERRIDES}.{table}")):
            yield Finding(f"{_OVERRIDES} for {table} may omit rows from snapshots. Remove it")
    for name in (name for name in settings if name.startswith(f"{_OVERRIDES}.")):
        if (table := name.removeprefix(f"{_OVERRIDES}.")) not in _items(value(_OVERRIDES)):
            yield Finding(f"{name} has no effect. Add {table} to the comma-separated list {_OVERRIDES}")
    if value("replica.identity.autoset.values"):
        yield Finding(
            "replica.identity.autoset.values changes the source's identities. Check again after it has", False
        )
    if re.search(r"origin\s*=\s*none", value("slot.stream.params"), re.IGNORECASE):
        yield Finding("slot.stream.params omits the changes that the source replicates from elsewhere. Remove it")
    if (mode := value("snapshot.mode", "initial").lower()) == "initial_only":
        yield wrong("snapshot.mode", "initial", "no changes follow the snapshot")
    elif mode == "configuration_based" and value(_STREAMS).lower() != "true":
        yield wrong(_STREAMS, "true", "no changes are sent")
    elif mode not in ("initial", "always", "when_needed"):
        yield wrong("snapshot.mode", "initial", "a new replica may wait for a snapshot forever", is_problem=False)
    for name in filter(value, ("column.include.list", "column.exclude.list")):
        yield Finding(f"{name} leaves columns out, so a replica lacks their values", is_problem=False)
    for alias in _items(value("transforms")):
        kind = value(f"transforms.{alias}.type").rpartition(".")[2].partition("$")[0]
        if kind in _HARMFUL_TRANSFORMS:
            yield Finding(f"Transform {alias!r} ({kind}) {_HARMFUL_TRANSFORMS[kind]}. Remove it")
        else:
            yield Finding(f"Transform {alias!r} ({kind}) must keep every record, its topic and its envelope", False)
    if value("interval.handling.mode").lower() != "string":
        yield wrong("interval.handling.mode", "string", "intervals are approximated", is_problem=False)
    for part in ("key", "value"):
        converter, name = value(f"{part}.converter"), f"{part}.converter.replace.null.with.default"
        if converter == _JSON and value(name).lower() != "false":
            yield wrong(name, "false", "NULL arrives as the column's default", is_problem=part == "value")
        elif not converter:
            yield Finding(f"{part}.converter is not set here. Pass the worker's settings too, to check it", False)
        elif converter != _JSON and "Avro" not in converter:
            yield wrong(f"{part}.converter", f"{_JSON} or an Avro converter", "the encoding is unknown")
    if value("value.converter.decimal.format").upper() == "NUMERIC":
        yield wrong("value.converter.decimal.format", "BASE64", "decimals lose digits")
    if value("value.converter") != _JSON or value("value.converter.schemas.enable").lower() == "false":
        for name, default in _ENCODINGS.items():
            if value(name, default).lower() != default:
                yield wrong(name, f"{default}, or use JSON with schemas", "a replica cannot tell the encoding")


def _items(text: str) -> list[str]:
    return [item.strip() for item in text.split(",") if item.strip()]


def check_tables(settings: Mapping[str, str], tables: Sequence[str]) -> Iterator[Finding]:
    """Name the tables that the connector's filters leave out."""
    for name in _FILTERS:
        try:
            left_out = [table for table in tables if _leaves_out(settings, name, table, "")]
        except re.error as error:
            yield Finding(f"{name} was not checked: {error}", is_problem=False)
            continue
        for table in left_out:
            yield Finding(f"Table {table} is not captured, because of {name}. Add it, or leave it out")


def is_filtered(settings: Mapping[str, str], table: str, column: str = "") -> bool:
    """Return whether the connector's filters leave out a table, or its column filters leave out `column`."""
    try:
        return any(_leaves_out(settings, name, table, column) for name in _FILTERS)
    except re.error:
        return False  # check_tables reports it


def _leaves_out(settings: Mapping[str, str], name: str, table: str, column: str) -> bool:
    kind, mode, _ = name.split(".")
    patterns = [re.compile(each, re.IGNORECASE) for each in _items(settings.get(name, ""))]
    if not patterns or (kind == "column") != bool(column):
        return False
    text = {"schema": table.partition(".")[0], "table": table, "column": f"{table}.{column}"}[kind]
    return any(pattern.fullmatch(text) for pattern in patterns) == (mode == "exclude")


def check_topics(
    transport: Transport, prefix: str, tables: Sequence[str], read: Collection[str] | None
) -> Iterator[Finding]:
    """Check the topics and their newest records. `read` has the topics that the domain reads, if they are known."""
    yield from map(Finding, topic_problems(transport, {prefix: tables}))
    absent = []
    for topic in topics_of({prefix: tables}):
        count = transport.partitions(topic)
        if not count:
            absent.append(topic)
        elif read is not None and topic not in read:
            yield Finding(f"Topic {topic} is not read by the domain. Add it to the sequencer's topics or pattern")
        if count:
            yield from _check_records(prefix, tables, _newest(transport, [Partition(topic, n) for n in range(count)]))
    if len(absent) == 1:
        yield Finding(f"Topic {absent[0]} does not exist yet, so it was not checked", is_problem=False)
    elif absent:
        yield Finding(f"Topics {few(absent, _MAX_NAMED)} do not exist yet, so they were not checked", is_problem=False)


def _newest(transport: Transport, partitions: list[Partition]) -> list[Record]:
    firsts, ends = transport.beginning_offsets(partitions), transport.end_offsets(partitions)
    at = max(partitions, key=lambda each: ends[each] - firsts[each])
    return list(records_of(transport, at, max(firsts[at], ends[at] - _SAMPLE)))


def _check_records(prefix: str, tables: Sequence[str], records: list[Record]) -> Iterator[Finding]:
    """Decode each record on its own, as the assembler would."""
    for one in records:
        if one.value and one.value[0] == 0:
            yield Finding(f"Topic {one.topic} needs a schema registry, so its records were not checked", False)
            return
        assembler = Assembler({prefix: tables}, {}, disk=Spill(), partitions=lambda _: 1)
        where = (one.topic, one.topic, "", one.partition, one.offset)
        assembler.feed([Event(*where, one.key, one.value, one.headers, one.timestamp_ms, 1, 1, {}, None, 1)])
        try:
            assembler.take(1)
        except UnsupportedRecord as error:
            yield Finding(str(error))
            return
        except Error:
            pass  # one record is only a part of its transaction
