"""Receipts read from the wire (receipts.py), as hostile: every subscriber may write them."""

import struct
from collections.abc import Mapping
from typing import Any

import numpy as np
import pyarrow as pa

from totalorder.errors import SettingsError, WireError
from totalorder.sequencer.wire.limits import MAX_RAW_RECEIPTS_BYTES, MAX_RECEIPTS_PER_RECORD
from totalorder.sequencer.wire.receipts import COLUMNS, KIND, METADATA, VERSION, Ints, Receipts, grouped
from totalorder.sequencer.wire.safe_json import parse_json, text
from totalorder.sequencer.wire.stamps import Source

_WITHOUT_LOST = 2
"""The version before, which is read too: nothing of it is lost."""
_SCHEMA = pa.schema([pa.field(name, kind, nullable=False) for name, kind in COLUMNS.items()])
_SCHEMAS = {VERSION: _SCHEMA, _WITHOUT_LOST: _SCHEMA.remove(_SCHEMA.get_field_index("lost"))}
_REMEDY = "Only subscribers of the domain may write there; look for another writer and restrict it"


def decode_receipts(value: bytes | None, headers: Mapping[str, bytes]) -> Receipts:
    """Reads one record; WireError for anything that the encoder cannot have written."""
    if headers.get("kind") != KIND.encode():
        raise WireError(f"a record of receipts has no header kind={KIND}", remedy=_REMEDY)
    schema = {str(version).encode(): each for version, each in _SCHEMAS.items()}.get(headers.get("version", b""))
    if schema is None:
        raise WireError(
            f"a record of receipts has version {headers.get('version')!r}; this program reads {VERSION}, and "
            f"{_WITHOUT_LOST}",
            remedy="Update totalorder on this side",
        )
    if value is None:
        raise WireError("a record of receipts has no value", remedy=_REMEDY)
    try:
        return _decode_rows(*_unpack(value, schema))
    except (
        pa.ArrowException,
        SettingsError,
        OSError,
        ValueError,
        KeyError,
        TypeError,
        IndexError,
        OverflowError,
        EOFError,
        struct.error,
    ) as error:
        raise WireError(f"a record of receipts cannot be read: {error!r}", remedy=_REMEDY) from None


def _unpack(value: bytes, expected: pa.Schema) -> tuple[pa.RecordBatch, Any]:
    with pa.CompressedInputStream(pa.BufferReader(value), "zstd") as stream:
        raw = stream.read(MAX_RAW_RECEIPTS_BYTES + 1)
    if len(raw) > MAX_RAW_RECEIPTS_BYTES:
        raise ValueError(f"more than {MAX_RAW_RECEIPTS_BYTES} bytes when unpacked")
    with pa.BufferReader(raw) as stream:
        schema = pa.ipc.read_schema(stream)
        if not schema.equals(expected, check_metadata=False):
            raise ValueError("unexpected columns")
        message = pa.ipc.read_message(stream)
        if message.type != "record batch":
            raise ValueError("no record batch behind the schema")
        _check_plain(message.metadata.to_pybytes())
        record = pa.ipc.read_record_batch(message, schema)
    record.validate(full=True)
    return record, parse_json((schema.metadata or {})[METADATA], MAX_RAW_RECEIPTS_BYTES)


def _check_plain(metadata: bytes) -> None:
    """ValueError for a record batch whose columns are compressed once more, which Arrow would unpack without a limit,
    or that has more rows than it may have. Arrow itself does not tell, so this reads the message's table (a
    flatbuffer, Message.fbs of Arrow): a table begins with the way back to its list of places of fields.
    """

    def field(table: int, number: int) -> int:
        """Where the table has its field; 0 where it has none."""
        places = table - struct.unpack_from("<i", metadata, table)[0]
        (size,) = struct.unpack_from("<H", metadata, places)
        place = 4 + 2 * number
        (at,) = struct.unpack_from("<H", metadata, places + place) if place < size else (0,)
        return table + at if at else 0

    def follow(at: int) -> int:
        return at + int(struct.unpack_from("<I", metadata, at)[0])

    batch = follow(field(follow(0), _HEADER))
    length = field(batch, _LENGTH)
    (rows,) = struct.unpack_from("<q", metadata, length) if length else (0,)
    if field(batch, _COMPRESSION):
        raise ValueError("its columns are compressed once more")
    if not 0 < rows <= MAX_RECEIPTS_PER_RECORD:
        raise ValueError(f"{rows} rows")


_HEADER, _LENGTH, _COMPRESSION = 2, 0, 3
"""Numbers of fields: `header` of Message; `length` and `compression` of RecordBatch."""


def _decode_rows(record: pa.RecordBatch, directory: Any) -> Receipts:
    if any(column.null_count for column in record.columns):
        raise ValueError("a value is missing")
    columns = {name: record.column(name).to_numpy(zero_copy_only=False) for name in record.schema.names}
    topic, source = columns["topic"].astype(np.int64), columns["source"].astype(np.int64)
    return Receipts(
        domain=text(directory["domain"]),
        id=text(directory["id"]),
        nonce=text(directory["nonce"]),
        topics=tuple(text(name) for name in directory["topics"]),
        sources=tuple(Source(text(name), text(topic_id), part) for name, topic_id, part in directory["sources"]),
        generation=np.cumsum(columns["generation"]),
        sequence=np.cumsum(columns["sequence"]),
        topic=topic,
        source=source,
        offset=_sums(columns["offset"], source),
        n=_sums(columns["n"], topic),
        g=np.cumsum(columns["g"]),
        redelivered=columns["redelivered"],
        lost=columns.get("lost", np.zeros(len(topic), dtype=np.bool_)),
        delivered_ms=np.cumsum(columns["delivered_ms"]),
    )


def _sums(steps: Ints, group: Ints) -> Ints:
    """The values of which `_steps` made the steps."""
    order, first, counts = grouped(group)
    ordered = steps[order]
    sums = np.cumsum(ordered)
    sums -= np.repeat(sums[first] - ordered[first], counts)
    found = np.empty_like(sums)
    found[order] = sums
    return found
