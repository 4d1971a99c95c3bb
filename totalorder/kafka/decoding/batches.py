"""Turns the record batches of all partitions of a fetch response into blocks of committed records."""

import threading
from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
from kafka.errors import CorruptRecordError, UnsupportedCodecError

from totalorder._native import is_compiled
from totalorder.kafka.block import END_AT, HEADERS_AT, WIDTH, Ints, RecordBlock
from totalorder.kafka.decoding import kernel, layout, legacy
from totalorder.kafka.decoding.compression import decompress
from totalorder.kafka.decoding.fallback import FallbackWarning
from totalorder.kafka.decoding.layout import BASE, BEGIN, COUNT, END, KIND, LAST, PART, PRODUCER

UNPACKED_BYTES = 16 << 20
"""No further batch of a response is decompressed after this many bytes. The rest has to be fetched again."""
_IN_PLACE = 1 << layout.PLAIN | 1 << layout.CONTROL
_INFLATED = _IN_PLACE | 1 << layout.LZ4
_SMALL_BYTES = 2_000
"""For larger batches, the lz4 library's speed repays the cost of a call for each."""
_NEXT_OFFSET = 3
"""That column of the kernel's results."""
_SCRATCH = threading.local()
"""Each thread's buffer for decompression. A new one for each response would cost a page fault for every 4 KB."""
_IS_COMPILED = is_compiled(kernel)
_FALLBACK = FallbackWarning()
FAULTS = {
    layout.BAD_LENGTH: "has an impossible length",
    layout.BAD_FORMAT: "has an unknown message format",
    layout.BAD_CHECKSUM: "fails its checksum",
    layout.BAD_CODEC: "has an unknown compression codec",
    layout.BAD_OFFSETS: "has invalid offsets",
    layout.BAD_RECORD: "has a record whose lengths do not add up",
    layout.BAD_NAME: "has a header name that is not UTF-8",
    layout.TOO_MANY: f"has more than {layout.MAX_RECORDS:,} records",
}


class Part(NamedTuple):
    """Where a partition's batches lie, its fetch offset, and each aborted transaction's producer and first offset."""

    begin: int
    end: int
    offset: int
    aborted: Sequence[tuple[int, int]] = ()


class Decoded(NamedTuple):
    """A part's records, the offset to fetch next, and the last batch's leader epoch or -1.

    `fault` says why the batch at `next_offset` cannot be read, in words that continue "the batch". It is usually "".
    `has_holes` is whether an offset before `next_offset` is neither a record, an aborted record nor a marker.
    """

    block: RecordBlock | None
    next_offset: int
    epoch: int
    fault: str
    has_holes: bool = False


def decode(data: bytes | memoryview, parts: Sequence[Part], *, checks_names: bool = True) -> list[Decoded]:
    """Decodes each part up to its first fault. With `checks_names`, a header name that is not UTF-8 is a fault."""
    capacity = sum([(part.end - part.begin) // layout.MIN_BATCH_BYTES + 1 for part in parts])
    batches = np.empty((capacity, layout.BATCH_WIDTH), np.int64)
    count, records, kinds = kernel.scan(data, parts, batches)
    if not _IS_COMPILED:
        _FALLBACK.count(records)
    batches = batches[:count]
    faults: dict[int, str] = {}
    for number, part in enumerate(parts):
        if part.aborted:
            first, last = batches[:, PART].searchsorted((number, number + 1))
            _mark_aborted(data, batches[first:last], part.aborted)
    body: Any = data
    if kinds & ~_IN_PLACE:
        are_small = not kinds & ~_INFLATED and len(data) < count * _SMALL_BYTES
        inflated = _inflate(data, batches) if _IS_COMPILED and are_small else None
        body, batches = inflated or _unpack(data, batches, faults)
        records = int(batches[:, COUNT].sum(where=batches[:, KIND] >= 0))
    rows = np.empty((min(records, len(body) // layout.MIN_RECORD_BYTES), WIDTH), np.int64)
    results = np.empty((len(parts), layout.RESULT_WIDTH), np.int64)
    view = memoryview(body)
    kernel.index(body, parts, batches, rows, results, checks_names)
    found, first, hidden = [], 0, None
    for number, (last, begin, end, offset, epoch, fault) in enumerate(results.tolist()):
        block = RecordBlock(rows[first:last].copy(), bytes(view[begin:end])) if last > first else None
        if (missing := offset - parts[number].offset - (last - first)) > 0:
            hidden = hidden or _count_hidden(batches, parts, results[:, _NEXT_OFFSET])
            missing -= hidden[number]
        found.append(Decoded(block, offset, epoch, FAULTS[fault] if fault else faults.get(number, ""), missing > 0))
        first = last
    return found


def _count_hidden(batches: Any, parts: Sequence[Part], next_offsets: Ints) -> list[int]:
    """Returns each part's number of markers and aborted records, from its fetch offset up to its next offset."""
    hidden = batches[batches[:, KIND] >= layout.CONTROL]
    numbers, counts = hidden[:, PART], np.zeros(len(parts), np.int64)
    begins = np.maximum(hidden[:, BASE], np.array([part.offset for part in parts])[numbers])
    ends = np.minimum(hidden[:, LAST] + 1, next_offsets[numbers])
    np.add.at(counts, numbers, (ends - begins).clip(0))
    return list(counts.tolist())


def header_spans(block: RecordBlock, name: bytes) -> Ints:
    """Returns the span in `block.data` of the value of each record's last header with this name, or an empty span."""
    spans = block.table[:, HEADERS_AT : END_AT + 1].copy()
    kernel.find_header(block.data, spans, name)
    return spans


def batch_size(data: bytes | memoryview, begin: int) -> int:
    """Returns the size that the batch at `begin` states."""
    return 12 + int.from_bytes(data[begin + 8 : begin + 12])


def _mark_aborted(data: bytes | memoryview, batches: Any, aborted: Sequence[tuple[int, int]]) -> None:
    """Marks a producer's batches from the first offset of an aborted transaction up to its abort marker."""
    ahead, aborting = sorted(aborted, key=itemgetter(1), reverse=True), set()
    for number, batch in enumerate(batches.tolist()):
        while ahead and ahead[-1][1] <= batch[LAST]:
            aborting.add(ahead.pop()[0])
        if batch[KIND] < 0 or batch[PRODUCER] < 0 or batch[PRODUCER] not in aborting:
            continue
        if batch[KIND] != layout.CONTROL:
            batches[number, KIND] = layout.ABORTED
        elif batch[COUNT]:  # Compaction may leave only the header of a marker.
            at, size = batch[BEGIN], 0
            for _ in range(5):  # length, attributes, timestamp, offset, key size
                size, at = kernel.varint(data, at, batch[END])
            if not 4 <= size <= batch[END] - at:
                batches[number, KIND] = layout.BAD_RECORD
            elif data[at + 2 : at + 4] == b"\0\0":
                aborting.remove(batch[PRODUCER])


def _scratch() -> memoryview:
    if len(getattr(_SCRATCH, "buffer", ())) != UNPACKED_BYTES:
        _SCRATCH.buffer = np.empty(UNPACKED_BYTES, np.uint8)
    return memoryview(_SCRATCH.buffer)


def _inflate(data: bytes | memoryview, batches: Any) -> tuple[memoryview, Any] | None:
    out, moved = _scratch(), batches.copy()
    size = kernel.inflate(data, moved, out)
    return None if size < 0 else (out[:size], moved)


def _unpack(data: bytes | memoryview, batches: Any, faults: dict[int, str]) -> tuple[memoryview, Any]:
    """Returns the decompressed records and their batches. Each part gets a share of the limit, and notes its fault."""
    out, size, kept, parts = _scratch(), 0, [], batches.item(-1, PART) + 1
    for part, own in groupby(batches.tolist(), itemgetter(PART)):
        limit = size + (UNPACKED_BYTES - size) // (parts - part)
        for batch in own:
            if (begin := size) > limit:
                break
            try:
                records = _records_of(bytes(data[batch[BEGIN] : batch[END]]), batch)
            except (CorruptRecordError, UnsupportedCodecError) as error:
                faults[part] = error.args[0]
                break
            if (size := begin + len(records)) > len(out):
                out = memoryview(b"".join((out[:begin], records)))
            else:
                out[begin:size] = records
            batch[BEGIN], batch[END] = begin, size
            kept.append(batch)
    return out[:size], np.array(kept, np.int64).reshape(-1, layout.BATCH_WIDTH)


def _records_of(content: bytes, batch: list[int]) -> bytes | bytearray:
    kind = batch[KIND]
    if kind == layout.LEGACY:
        records, batch[BASE], batch[COUNT] = legacy.convert(content)
        return records
    if not layout.PLAIN <= kind <= layout.ZSTD or not content:
        return b""
    return content if kind == layout.PLAIN else decompress(kind, content)
