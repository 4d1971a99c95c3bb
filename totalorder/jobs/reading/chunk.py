"""Packs records as columns into one binary value, so that Spark moves few rows and the operator receives arrays.

With one Spark row per event, row handling would dominate the operator's time (docs/adr/0038).

The layout is a header (magic, version, row count and directory length), the directory as JSON, the columns, and the
values of the control records. In a large chunk, each column has the narrowest integer type that fits the differences
from its minimum, and holds those differences if its values do not fit.
"""

import json
import struct
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from totalorder.errors import StateError
from totalorder.sequencer.wire.limits import MAX_CONTROL_BYTES, MAX_PARTITION_NUMBER
from totalorder.sequencer.wire.stamps import Source

Ints = npt.NDArray[np.int64]
MAX_EVENTS = 65_536
"""The maximum number of records in a chunk. A larger range is split into several chunks."""
COLUMNS = ("source", "offset", "timestamp_ms", "crc", "slice", "topic")

_HEAD = struct.Struct("<4sHII")
_MAGIC, _VERSION = b"TOCH", 1
_NARROW_FROM = 512
"""For chunks with fewer rows than this, finding the narrowest type costs more than it saves."""
_WIDTHS = ((1 << 8, "<u1"), (1 << 16, "<u2"), (1 << 32, "<u4"))
_WIDE = "<i8"
_FORMS = {form: np.dtype(form).itemsize for form in (*(form for _, form in _WIDTHS), _WIDE)}


@dataclass(frozen=True, kw_only=True)
class Chunk:
    """Columns of equal length with one row per Kafka record. The rows of a partition are in offset order.

    `source` is an index into `sources`. `topic` is an index into `names`, the pub/sub topics, or -1 for control records
    and unroutable events. With topic_by = "topic", the Kafka topic is the pub/sub topic, so `names` is empty and
    `topic` is always -1. Both tables list only values in use. `control` maps the row of each control record to its
    value. `slice` is the record's slice within the batch, and `by_slice` is the ordering rule, as in `Batch`.
    """

    cut: int
    topic_order: tuple[str, ...]
    sources: tuple[Source, ...]
    names: tuple[str, ...]
    source: Ints
    offset: Ints
    timestamp_ms: Ints
    crc: Ints
    slice: Ints
    topic: Ints
    control: Mapping[int, bytes]
    by_slice: bool = False

    def __len__(self) -> int:
        return len(self.offset)


# --- packing ----------------------------------------------------------------------------------------------------------


def encode(chunk: Chunk) -> bytes:
    """Encodes the chunk. Equal chunks give equal bytes."""
    pack = _narrow if len(chunk) >= _NARROW_FROM else _plain
    columns = [pack(getattr(chunk, name)) for name in COLUMNS]
    values = sorted(chunk.control.items())
    directory = {
        "cut": chunk.cut,
        "order": chunk.topic_order,
        "by_slice": chunk.by_slice,
        "sources": chunk.sources,
        "names": chunk.names,
        "columns": [(form, least) for form, least, _ in columns],
        "control": [(place, len(value)) for place, value in values],
    }
    text = json.dumps(directory, separators=(",", ":")).encode()
    head = _HEAD.pack(_MAGIC, _VERSION, len(chunk), len(text))
    return b"".join([head, text, *(body for _, _, body in columns), *(value for _, value in values)])


def _plain(column: Ints) -> tuple[str, int, bytes]:
    return _WIDE, 0, column.astype(_WIDE, copy=False).tobytes()


def _narrow(column: Ints) -> tuple[str, int, bytes]:
    least, most = int(column.min()), int(column.max())
    for limit, form in _WIDTHS:
        if most - least < limit:
            least = 0 if least >= 0 and most < limit else least
            return form, least, (column - least).astype(form).tobytes()
    return _plain(column)


# --- unpacking --------------------------------------------------------------------------------------------------------


def decode(data: bytes) -> Chunk:
    """Decodes the output of `encode`. Raises StateError for any other data and for inconsistent columns."""
    try:
        chunk = _unpacked(data)
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError, struct.error) as error:
        raise _damaged(f"{type(error).__name__}: {error}") from error
    _require_sense(chunk)
    return chunk


def _unpacked(data: bytes) -> Chunk:
    magic, version, rows, length = _HEAD.unpack_from(data)
    if (magic, version) != (_MAGIC, _VERSION):
        raise _damaged(f"unexpected magic {magic!r} or version {version}")
    at = _HEAD.size + length
    directory = json.loads(data[_HEAD.size : at])
    columns, at = _columns(data, [(_form(form), least) for form, least in directory["columns"]], rows, at)
    control: dict[int, bytes] = {}
    for place, size in directory["control"]:
        control[place], at = data[at : at + _size(size)], at + size
    if at != len(data):
        raise _damaged(f"expected {at} bytes, got {len(data)}")
    sources = tuple(map(Source._make, directory["sources"]))
    order, names = tuple(directory["order"]), tuple(directory["names"])
    named = dict(zip(COLUMNS, columns, strict=True))
    cut, by_slice = directory["cut"], directory["by_slice"] is True
    return Chunk(cut=cut, topic_order=order, by_slice=by_slice, sources=sources, names=names, control=control, **named)


def _columns(data: bytes, forms: list[tuple[str, int]], rows: int, at: int) -> tuple[list[Ints], int]:
    """Returns the columns and the byte position after them. One that is stored whole is a view of its narrow type."""
    if rows * sum(_FORMS[form] for form, _ in forms) > len(data) - at:  # Check this before allocating memory.
        raise ValueError(f"{rows} rows do not fit into {len(data)} bytes")
    columns = []
    for form, least in forms:
        column = np.frombuffer(data, dtype=form, count=rows, offset=at)
        columns.append(column if least == 0 else np.add(column, least, dtype=np.int64))
        at += rows * _FORMS[form]
    return columns, at


def _form(form: object) -> str:
    if not isinstance(form, str) or form not in _FORMS:
        raise _damaged(f"unknown column type {form!r}")
    return form


def _size(size: object) -> int:
    if not isinstance(size, int) or not 0 <= size <= MAX_CONTROL_BYTES + 1:
        raise _damaged(f"invalid control record size {size!r}")
    return size


def _require_sense(chunk: Chunk) -> None:
    texts = [*chunk.topic_order, *chunk.names, *(text for source in chunk.sources for text in source[:2])]
    numbers = [chunk.cut, *(partition for _, _, partition in chunk.sources)]
    if set(map(type, texts)) - {str} or set(map(type, numbers)) - {int}:
        raise _damaged("a field of the directory has the wrong type")
    if chunk.cut < 0 or not all(0 <= partition <= MAX_PARTITION_NUMBER for partition in numbers[1:]):
        raise _damaged("a cut or partition number is out of range")
    if not all(type(place) is int and 0 <= place < len(chunk) for place in chunk.control):
        raise _damaged("a control record refers to a row that does not exist")
    if len(chunk):
        _require_ranges(chunk)


def _require_ranges(chunk: Chunk) -> None:
    bounds = {
        "source": (0, len(chunk.sources)),
        "offset": (0, 1 << 63),
        "crc": (0, 1 << 32),
        "slice": (0, 1 << 31),
        "topic": (-1, len(chunk.names)),
    }
    for name, (least, end) in bounds.items():
        column = getattr(chunk, name)
        if int(column.min()) < least or int(column.max()) >= end:
            raise _damaged(f"a value in column {name} is out of range")
    if ((chunk.offset[1:] <= chunk.offset[:-1]) & (chunk.source[1:] == chunk.source[:-1])).any():
        raise _damaged("the offsets of a partition are not ascending")


def _damaged(reason: str) -> StateError:
    return StateError(f"Cannot decode a chunk from the source: {reason}", remedy="Start the job again")
