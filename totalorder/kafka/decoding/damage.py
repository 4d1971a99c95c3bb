"""Finds the offsets of a batch that cannot be decoded, so that reading can continue after it.

No single field of such a batch can be trusted. The checksum covers neither its first offset nor its length.
"""

import struct
from collections.abc import Callable, Iterator
from typing import NamedTuple

from kafka.errors import CorruptRecordError

from totalorder.kafka.decoding.batches import FAULTS, Decoded, Part, batch_size
from totalorder.kafka.decoding.layout import BAD_NAME, BAD_OFFSETS, MIN_BATCH_BYTES

_HEADER = struct.Struct(">q8xB6xi30xi")
"""The first offset, format, last offset delta and record count."""


class CorruptBatch(CorruptRecordError):  # type: ignore[misc]
    """The records at `offsets` cannot be read. If the damage hides its own end, the next offsets fail as well."""

    def __init__(self, topic: str, partition: int, offsets: range, fault: str) -> None:
        super().__init__(f"the batch at {topic}[{partition}]@{offsets.start} {fault}")
        self.topic, self.partition, self.offsets = topic, partition, offsets
        self.is_header_name = fault == FAULTS[BAD_NAME]
        """Whether the batch is intact, and one of its records has a header name that is not UTF-8."""


class _Batch(NamedTuple):
    """A batch's bytes, and the offsets that it states. `span` is 0 unless two fields agree on their number."""

    begin: int
    end: int
    base: int
    span: int


def isolate(data: bytes, part: Part, decode: Callable[[Part], Decoded]) -> tuple[Decoded, int]:
    """Decodes a part that has a fault. Returns its intact start, and the offset after the damage.

    The result has no fault if the damage lies before the fetch offset: a broker that trusts a damaged header returns
    its batch for later offsets too.
    """
    batches, position = list(_batches(data, part)), part.offset
    for number, batch in enumerate(batches):
        alone = decode(Part(batch.begin, batch.end, position))
        following = _intact_base(batches[number + 1], decode) if number + 1 < len(batches) else None
        is_early = position > part.offset and batch.base < position
        is_late = following is not None and batch.base > position and following < alone.next_offset
        if alone.fault == FAULTS[BAD_NAME] or not (alone.fault or is_early or is_late):
            position = alone.next_offset
            continue

        if alone.fault and following is not None and following <= part.offset:
            return isolate(data, part._replace(begin=batch.end), decode)
        before = decode(part._replace(end=batch.begin))
        if before.fault or before.next_offset < position:  # An earlier record fails, or decompression hit its limit.
            return before, before.next_offset + 1
        end = min(batch.base, position) + batch.span if following is None else following
        return before._replace(fault=alone.fault or FAULTS[BAD_OFFSETS]), max(end, before.next_offset + 1)

    whole = decode(part)
    return whole, whole.next_offset + 1


def _batches(data: bytes, part: Part) -> Iterator[_Batch]:
    at = part.begin
    while at + MIN_BATCH_BYTES <= part.end:
        end = min(part.end, at + max(MIN_BATCH_BYTES, batch_size(data, at)))
        base, magic, last, count = _HEADER.unpack(data[at : min(part.end, at + _HEADER.size)].ljust(_HEADER.size))
        yield _Batch(at, end, base, count if magic == 2 and count == last + 1 else 0)
        at = end


def _intact_base(batch: _Batch, decode: Callable[[Part], Decoded]) -> int | None:
    """Returns the first offset of a batch that is whole and intact. In old formats, the header has the last one."""
    found = decode(Part(batch.begin, batch.end, 0))
    if found.fault or not found.next_offset:
        return None
    return min(batch.base, found.block.first_offset) if found.block else batch.base
