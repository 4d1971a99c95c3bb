"""Decodes receipts (see receipts.py). They are untrusted input, because every subscriber can write them."""

import base64
import struct
from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from totalorder.errors import SettingsError, WireError
from totalorder.sequencer.wire.arrays import Ints, check_within
from totalorder.sequencer.wire.limits import MAX_RAW_RECEIPTS_BYTES, MAX_RECEIPTS_PER_RECORD
from totalorder.sequencer.wire.receipts import (
    BEFORE_GRANT_VERSION,
    COLUMNS,
    FLAGS,
    KIND,
    LABELS,
    MAX_DIGEST,
    METADATA,
    NO_DIGEST,
    RUNS,
    VERSION,
    Receipts,
    grouped,
)
from totalorder.sequencer.wire.safe_json import parse_json, text
from totalorder.sequencer.wire.stamps import Source

_WITHOUT_LOST = 2
"""The previous format version, which has no `lost` column and is still supported."""
_SCHEMA = pa.schema([pa.field(name, kind, nullable=False) for name, kind in COLUMNS.items()])
_SCHEMAS = {
    BEFORE_GRANT_VERSION: _SCHEMA,
    VERSION: _SCHEMA,
    _WITHOUT_LOST: _SCHEMA.remove(_SCHEMA.get_field_index("lost")),
}
_REMEDY = "Only the domain's subscribers may write to this topic. Find the other writer and revoke its access"


def decode_receipts(value: bytes | None, headers: Mapping[str, bytes]) -> Receipts:
    """Decodes one record. Raises WireError if the encoder cannot have written it."""
    if headers.get("kind") != KIND.encode():
        raise WireError(f"Invalid receipts record: it has no header kind={KIND}", remedy=_REMEDY)
    schema = {str(version).encode(): each for version, each in _SCHEMAS.items()}.get(headers.get("version", b""))
    if schema is None:
        raise WireError(
            f"Unsupported receipts format: the record has version {headers.get('version')!r}, but this release reads "
            f"{VERSION}, {BEFORE_GRANT_VERSION} and {_WITHOUT_LOST}",
            remedy="Upgrade totalorder for this process",
        )
    if value is None:
        raise WireError("Invalid receipts record: it has no value", remedy=_REMEDY)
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
        raise WireError(f"Cannot read a receipts record: {error!r}", remedy=_REMEDY) from None


def _unpack(value: bytes, expected: pa.Schema) -> tuple[pa.RecordBatch, Any]:
    with pa.CompressedInputStream(pa.BufferReader(value), "zstd") as stream:
        raw = stream.read(MAX_RAW_RECEIPTS_BYTES + 1)
    if len(raw) > MAX_RAW_RECEIPTS_BYTES:
        raise ValueError(f"more than {MAX_RAW_RECEIPTS_BYTES} bytes when decompressed")
    with pa.BufferReader(raw) as stream:
        schema = pa.ipc.read_schema(stream)
        if not schema.equals(expected, check_metadata=False):
            raise ValueError("unexpected columns")
        message = pa.ipc.read_message(stream)
        if message.type != "record batch":
            raise ValueError("no record batch after the schema")
        _check_plain(message.metadata.to_pybytes())
        record = pa.ipc.read_record_batch(message, schema)
    record.validate(full=True)
    return record, parse_json((schema.metadata or {})[METADATA], MAX_RAW_RECEIPTS_BYTES)


def _check_plain(metadata: bytes) -> None:
    """Raises ValueError if a record batch has too many rows or uses Arrow's own compression.

    Arrow would decompress the columns without a size limit. Its API exposes neither property, so this function reads
    the message's FlatBuffers table (Arrow's Message.fbs). A table starts with the distance back to its vtable, which
    lists the field offsets.
    """

    def field(table: int, number: int) -> int:
        """Returns the offset of a table's field, or 0 if the field is absent."""
        vtable = table - struct.unpack_from("<i", metadata, table)[0]
        (size,) = struct.unpack_from("<H", metadata, vtable)
        slot = 4 + 2 * number
        (at,) = struct.unpack_from("<H", metadata, vtable + slot) if slot < size else (0,)
        return table + at if at else 0

    def follow(at: int) -> int:
        return at + int(struct.unpack_from("<I", metadata, at)[0])

    batch = follow(field(follow(0), _HEADER))
    length = field(batch, _LENGTH)
    (rows,) = struct.unpack_from("<q", metadata, length) if length else (0,)
    if field(batch, _COMPRESSION):
        raise ValueError("its columns are compressed twice")
    if not 0 < rows <= MAX_RECEIPTS_PER_RECORD:
        raise ValueError(f"{rows} rows")


_HEADER, _LENGTH, _COMPRESSION = 2, 0, 3
"""The field numbers of `Message.header`, `RecordBatch.length` and `RecordBatch.compression`."""


def _decode_rows(record: pa.RecordBatch, directory: Any) -> Receipts:
    if type(directory) is not dict:
        raise ValueError("the directory is not an object")
    if any(column.null_count for column in record.columns):
        raise ValueError("a value is missing")
    columns = {name: record.column(name).to_numpy(zero_copy_only=False) for name in record.schema.names}
    topic, source = columns["topic"].astype(np.int64), columns["source"].astype(np.int64)
    sequence, count = np.cumsum(columns["sequence"]), len(topic)
    optional: dict[str, Any] = {name: _flags(text(directory.get(name, "")), count) for name in FLAGS}
    optional |= {name: _expanded(directory[name], count) for name in RUNS if name in directory}
    if "index_shift" in directory:
        optional["index"] = sequence + _expanded(directory["index_shift"], count)
    optional |= {name: text(directory[name]) for name in LABELS if name in directory}
    if "digests" in directory:
        optional |= _digests(text(directory["digests"]), _expanded(directory["digest_base"], count))
    if type(errors := directory.get("errors", [])) is not list:
        raise ValueError("errors is not a list")

    return Receipts(
        domain=text(directory["domain"]),
        id=text(directory["id"]),
        nonce=text(directory["nonce"]),
        topics=tuple(text(name) for name in directory["topics"]),
        sources=tuple(Source(text(name), text(topic_id), part) for name, topic_id, part in directory["sources"]),
        generation=np.cumsum(columns["generation"]),
        sequence=sequence,
        topic=topic,
        source=source,
        offset=_sums(columns["offset"], source),
        n=_sums(columns["n"], topic),
        g=np.cumsum(columns["g"]),
        redelivered=columns["redelivered"],
        lost=columns.get("lost", np.zeros(len(topic), dtype=np.bool_)),
        delivered_ms=np.cumsum(columns["delivered_ms"]),
        has_outcomes="outcome" in directory,
        errors=("", *map(text, errors)),
        **optional,
    )


def _expanded(runs: Any, count: int) -> Ints:
    """Reverses `receipts._runs`."""
    if type(runs) is not list or len(runs) % 2 or set(map(type, runs)) != {int}:
        raise ValueError("runs are not pairs of integers")
    lengths, values = runs[::2], runs[1::2]
    if min(lengths) < 1 or sum(lengths) != count:
        raise ValueError(f"runs do not cover the {count} rows")
    return np.array(values, np.int64).repeat(lengths)


def _digests(encoded: str, bases: Ints) -> dict[str, Ints]:
    """Reverses `receipts._digests`."""
    check_within("digest_base", bases, NO_DIGEST, MAX_DIGEST)
    known = np.frombuffer(base64.b64decode(encoded, validate=True), "<u4").astype(np.int64)
    is_known = bases != NO_DIGEST
    if len(known) != np.count_nonzero(is_known):
        raise ValueError(f"{len(known)} digests for {np.count_nonzero(is_known)} rows with a base")

    digests, sums = bases.copy(), bases.copy()
    digests[is_known] = known
    sums[is_known] = (bases[is_known] + np.cumsum(known)) & MAX_DIGEST
    return {"digest": digests, "digest_sum": sums}


def _flags(bits: str, count: int) -> npt.NDArray[np.bool_]:
    """Decodes one flag per row from hex digits. Without any digits, no flag is set."""
    packed = np.frombuffer(bytes.fromhex(bits), np.uint8)
    if bits and len(packed) != (count + 7) // 8:
        raise ValueError(f"{len(packed)} bytes of flags for {count} rows")
    flags = np.zeros(count, dtype=np.bool_)
    if bits:
        flags[:] = np.unpackbits(packed, count=count, bitorder="little")
    return flags


def _sums(steps: Ints, group: Ints) -> Ints:
    """Reverses `receipts._steps`."""
    order, first, counts = grouped(group)
    ordered = steps[order]
    sums = np.cumsum(ordered)
    sums -= np.repeat(sums[first] - ordered[first], counts)
    found = np.empty_like(sums)
    found[order] = sums
    return found
