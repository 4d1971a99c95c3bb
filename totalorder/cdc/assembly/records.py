"""Decodes Debezium's records: JSON with and without schemas, or whatever a deserializer reads."""

import base64
import re
from collections.abc import Callable, Mapping
from typing import Any, Literal

from totalorder.cdc.errors import RESYNC, UnsupportedRecord
from totalorder.common.extras import missing_extra
from totalorder.errors import PayloadError
from totalorder.subscriber.event import Event, describe_error

try:
    import msgspec
except ImportError as error:
    raise missing_extra("cdc", "totalorder.cdc") from error

Deserializer = Callable[[Event], Any]
Schema = Mapping[str, Mapping[str, Any]]
CONNECTOR = "postgresql"
REWRITES = "public.totalorder_rewrites"
"""An event trigger of the source adds a row to this table when ALTER TABLE rewrites values, which it does not send."""
PLACEHOLDER = "__debezium_unavailable_value"
"""What Debezium sends for a large value that an update did not change."""
_BYTES = PLACEHOLDER.encode()
_SCALARS = frozenset((PLACEHOLDER, _BYTES, base64.b64encode(_BYTES).decode(), f'{{"{PLACEHOLDER}":"{PLACEHOLDER}"}}'))
_PLACEHOLDERS: dict[type, Any] = {
    str: _SCALARS,
    bytes: _SCALARS,
    # The second is the UUID that Java derives from those bytes.
    list: [list(_BYTES), ["b68a35a7-17ad-35b3-af2a-ae46edb4545a"], *([each] for each in _SCALARS)],
    dict: [{PLACEHOLDER: PLACEHOLDER}],
}
_WRAPPED = b'{"schema":'


class Origin(msgspec.Struct, gc=False):
    """The fields of a row's `source` that the assembler needs."""

    connector: Literal["postgresql"]
    lsn: int | None = None
    sequence: str | None = None
    snapshot: str | bool | None = None


class Block(msgspec.Struct, gc=False):
    """A row's `transaction`."""

    id: str
    total_order: int


class Envelope(msgspec.Struct, gc=False):
    """A record of a table's topic."""

    op: Literal["c", "u", "d", "t", "r"]
    source: Origin
    transaction: Block | None = None
    before: dict[str, Any] | None = None
    after: dict[str, Any] | None = None


class _TableName(msgspec.Struct):
    schema: str
    table: str


class Named(msgspec.Struct):
    """The part of an Envelope that names its table."""

    source: _TableName


class Count(msgspec.Struct, gc=False):
    """The number of rows that a transaction has in one table."""

    data_collection: str
    event_count: int


class Boundary(msgspec.Struct, gc=False):
    """A BEGIN or END record."""

    status: str
    id: str
    ts_ms: int = 0
    event_count: int | None = None
    data_collections: list[Count] | None = None


class Notification(msgspec.Struct, gc=False):
    """A record of the notification topic."""

    type: str
    aggregate_type: str
    additional_data: dict[str, str] | None = None
    timestamp: int | None = None


class _Wrapper(msgspec.Struct):
    schema: msgspec.Raw
    payload: msgspec.Raw


def topic_of(prefix: str, table: str) -> str:
    """Return the topic to which Debezium sends a table's rows."""
    return re.sub(r"[^A-Za-z0-9._-]", "_", f"{prefix}.{table}")


def record_id(event: Event) -> str:
    """Return the value for `skip` that discards one record."""
    return f"{event.kafka_topic}:{event.partition}:{event.offset}"


def drop_placeholders(row: dict[str, Any]) -> bool:
    """Remove the columns whose values Debezium did not have, and return whether there were any."""
    try:
        if _SCALARS.isdisjoint(row.values()):
            return False
    except TypeError:
        pass  # an array or a map has no hash
    names = [name for name, value in row.items() if value in _PLACEHOLDERS.get(type(value), ())]
    for name in names:
        del row[name]
    return bool(names)


def other_connector(name: str, event: Event) -> UnsupportedRecord:
    """Return the error for a record of another Debezium connector."""
    return UnsupportedRecord(
        f"Unsupported connector: record {record_id(event)} comes from Debezium's {name} connector",
        remedy="Only the PostgreSQL connector is supported. List this topic in `also` to receive its raw events",
    )


class JsonDecoder:
    """Decodes the keys or the values of one topic. A schema is parsed only when it differs from the previous one.

    Attributes:
        schema: The index in `schemas` of the last record's column schemas.
        size: The number of bytes in the last record, without its schema.
    """

    def __init__(self, kind: Any, schemas: list[Schema | None], *, is_key: bool = False) -> None:
        self._decode, self._schemas = msgspec.json.Decoder(kind).decode, schemas
        self._field = Event._fields.index("key" if is_key else "value")
        self._head, self._head_schema = b"\xff", 0
        """The bytes before the payload in the last record with a schema."""
        self.schema = self.size = 0

    def __call__(self, event: Event) -> Any:
        """Decode the event's key or value, which is not null. Raises UnsupportedRecord."""
        data: Any = event[self._field]
        try:
            if not data.startswith(_WRAPPED):
                self.schema = 0
            elif data.startswith(self._head):
                data, self.schema = data[len(self._head) : -1], self._head_schema
            else:
                data = self._unwrap(data)
            self.size = len(data)
            return self._decode(data)
        except (ValueError, msgspec.MsgspecError, RecursionError) as error:
            raise _unreadable_json(event, data, error) from None

    def _unwrap(self, data: bytes) -> bytes:
        self.schema = 0
        try:
            wrapper = msgspec.json.decode(data, type=_Wrapper)
        except msgspec.ValidationError:
            return data  # a key whose first column is named "schema"
        payload = bytes(wrapper.payload)
        if (columns := _columns(msgspec.json.decode(wrapper.schema))) not in self._schemas:
            self._schemas.append(columns)
        self.schema = self._schemas.index(columns)
        if data.endswith(payload + b"}"):
            self._head, self._head_schema = data[: -len(payload) - 1], self.schema
        return payload


class CustomDecoder:
    """Like JsonDecoder, through the application's deserializer."""

    schema = size = 0

    def __init__(self, kind: Any, deserializer: Deserializer, *, is_key: bool = False) -> None:
        self._kind, self._deserializer, self._part = kind, deserializer, "key" if is_key else "value"

    def __call__(self, event: Event) -> Any:
        """Decode the event's key or value, which is not null. Raises UnsupportedRecord or PayloadError."""
        try:
            value = self._deserializer(event)
        except Exception as error:
            raise PayloadError(
                f"Cannot deserialize the {self._part} of record {record_id(event)}: {describe_error(error)}",
                remedy="Check the deserializer and its schema registry, and start again. Nothing is lost",
            ) from error
        self.size = len(event.value or b"")
        try:
            return msgspec.convert(value, self._kind)
        except msgspec.ValidationError as error:
            raise _unexpected(event, value, error) from None


def _columns(schema: object) -> Schema | None:
    """Return the column schemas in the schema of an envelope, or None for any other schema."""
    match schema:
        case {"fields": list(fields)}:
            for field in fields:
                match field:
                    case {"field": "after", "fields": list(columns)}:
                        return {each["field"]: each for each in columns if isinstance(each, dict) and "field" in each}
    return None


def _unreadable_json(event: Event, data: bytes, error: Exception) -> UnsupportedRecord:
    try:
        return _unexpected(event, msgspec.json.decode(data), error)
    except ValueError, msgspec.MsgspecError, RecursionError:
        what = "starts with a schema registry's magic byte" if data[:1] == b"\0" else f"is not JSON ({error})"
        return UnsupportedRecord(
            f"Unknown encoding: record {record_id(event)} {what}",
            remedy="Use JsonConverter as key.converter and value.converter, or pass `deserializer` and "
            f"`key_deserializer` for Avro. {skip_hint(record_id(event), 'this record')}",
        )


def _unexpected(event: Event, value: object, error: Exception) -> UnsupportedRecord:
    match value:
        case {"source": {"connector": str(name)}} if name != CONNECTOR:
            return other_connector(name, event)
    return UnsupportedRecord(
        f"Record {record_id(event)} does not have Debezium's structure: {error}",
        remedy="Remove transforms that flatten or reshape records, such as ExtractNewRecordState, and let no other "
        f"producer write to this topic. {skip_hint(record_id(event), 'this record')}",
    )


def skip_hint(id: str, what: str) -> str:  # noqa: A002
    """Return the sentences that tell an operator how to repair the results, or to skip something."""
    return f"{RESYNC}. To discard {what} instead, pass skip=[{id!r}] (--skip {id})"
