"""The little that the driver learns about each record. The executors compute it."""

import pickle
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

import pyarrow as pa

from totalorder.errors import EventsLost, WireError
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps_codec import without_rows
from totalorder.sinks import decode
from totalorder.sinks.decode import LogRecord

_STAMP_BYTES, _ENTRY_BYTES = 230, 32
"""The approximate memory of a row of `events` and of one of its entries, with names of a usual length."""
Process = tuple[str, str]
"""A subscriber's id, and the nonce of one of its processes."""


@dataclass(frozen=True, kw_only=True)
class Deliveries:
    """The deliveries of a valid receipts record, with their lowest and highest index."""

    process: Process
    first: int
    last: int
    count: int
    has_replica_columns: bool


@dataclass(frozen=True, kw_only=True)
class Heading(LogRecord):
    """A record without its stamps or receipts. Cuts and grants keep their values.

    Attributes:
        checksum: The CRC-32 of the record's own value.
        row_bytes: The approximate memory of the rows that were left out.
        error: Why a receipts record has no `deliveries`.
    """

    checksum: int
    row_bytes: int = 0
    deliveries: Deliveries | None = None
    error: str = ""

    @property
    def fingerprint(self) -> tuple[int, int]:
        """The fingerprint of the whole record."""
        return self.time_ms, self.checksum


def pickled_headings(own: DomainTopics, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Yields each record's topic, partition and offset, and the size and content of its pickled heading."""
    for batch in batches:
        pickled = []
        for row in batch.to_pylist():
            topic, headers = row.pop("topic"), {header["key"]: header["value"] for header in row.pop("headers") or ()}
            pickled.append(pickle.dumps(heading_of(own, topic, LogRecord(**row, headers=headers))))

        found = batch.select(["topic", "partition", "offset"]).append_column(
            "bytes", pa.array(map(len, pickled), pa.int64())
        )
        yield found.append_column("heading", pa.array(pickled, pa.binary()))


def heading_of(own: DomainTopics, topic: str, record: LogRecord) -> Heading:
    """Returns the heading of a record from one of the domain's topics. It never raises for an invalid one."""
    whole = Heading(**vars(record), checksum=zlib.crc32(record.value or b""))
    if topic == own.stamps:
        return _of_stamps(whole)
    if topic == own.receipts:
        return _of_receipts(own.domain, whole)
    return whole


def _of_stamps(whole: Heading) -> Heading:
    try:
        value, rows, entries = without_rows(whole.value)
    except WireError:  # The driver reports it, unless it belongs to an attempt that was abandoned.
        return whole
    return replace(whole, value=value, row_bytes=_STAMP_BYTES * rows + _ENTRY_BYTES * entries)


def _of_receipts(domain: str, whole: Heading) -> Heading:
    bare = replace(whole, value=None, headers={})
    try:
        receipts = decode.decode_receipt(domain, whole)
    except WireError as error:
        return replace(bare, error=error.what)

    first, last = int(receipts.index.min()), int(receipts.index.max())
    deliveries = Deliveries(
        process=(receipts.id, receipts.nonce),
        first=first,
        last=last,
        count=len(receipts),
        has_replica_columns=decode.has_replica_columns(receipts),
    )
    return replace(bare, row_bytes=decode.receipts_bytes(receipts), deliveries=deliveries)


def deleted(topic: str, partition: int, offset: int) -> EventsLost:
    """Returns the error for a record that has disappeared between two reads."""
    return EventsLost(
        f"Record was deleted while the lineage job was reading it: {topic}[{partition}]@{offset}",
        remedy="Nothing was skipped. Restart the job, which resumes from the tables",
    )
