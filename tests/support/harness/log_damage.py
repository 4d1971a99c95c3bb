"""Damages a partition's files on a test's own `LocalBroker`."""

import struct
from pathlib import Path
from typing import NamedTuple

from kafka.record import MemoryRecords
from kafka.record.util import calc_crc32c

_CRC = slice(17, 21)
"""Where a batch has the checksum of all its later bytes."""


class StoredBatch(NamedTuple):
    segment: Path
    begin: int
    end: int
    offsets: range


def stored_batches(broker, topic, partition=0):
    """Lists the record batches on disk."""
    found = []
    for segment in sorted(_folder(broker, topic, partition).glob("*.log")):
        data, at = segment.read_bytes(), 0
        while at < len(data):
            base, size, last = struct.unpack_from(">qi11xi", data, at)
            found.append(StoredBatch(segment, at, at + 12 + size, range(base, base + last + 1)))
            at += 12 + size
    return found


def marker_types(broker, topic, partition=0):
    """Lists the partition's transaction markers on disk, as "commit" or "abort"."""
    found = []
    for stored in stored_batches(broker, topic, partition):
        batch = MemoryRecords(stored.segment.read_bytes()[stored.begin : stored.end]).next_batch()
        if batch.is_control_batch:
            found += ["commit" if record.key[-1] else "abort" for record in batch]
    return found


def flip_bit(broker, topic, offset, *, partition=0, byte=-2, bit=0):
    """Flips a bit of the batch that holds `offset`, and returns the batch's offsets. A second call undoes it.

    The broker may be running. After a crash, but not after `stop`, it truncates the log at the damaged batch.
    """
    (batch,) = (each for each in stored_batches(broker, topic, partition) if offset in each.offsets)
    at = range(batch.begin, batch.end)[byte]
    with batch.segment.open("r+b") as file:
        file.seek(at)
        (old,) = file.read(1)
        file.seek(at)
        file.write(bytes([old ^ 1 << bit]))
    return batch.offsets


def replace_value(broker, topic, old, new):
    """Replaces bytes in a topic's only batch, and corrects Kafka's checksum. The broker may be running."""
    (batch,) = stored_batches(broker, topic)
    with batch.segment.open("r+b") as file:
        data = bytearray(file.read())
        assert (data.count(old), len(old)) == (1, len(new))
        data = data.replace(old, new)
        data[_CRC] = struct.pack(">I", calc_crc32c(bytes(data[_CRC.stop :])))
        file.seek(0)
        file.write(data)


def truncate(broker, topic, end, *, partition=0):
    """Removes the records from offset `end` on, which must start a batch. Restarts the broker if it is running."""
    was_running = broker.running
    broker.stop()

    (first,) = (each for each in stored_batches(broker, topic, partition) if each.offsets.start == end)
    with first.segment.open("r+b") as file:
        file.truncate(first.begin)
    for path in first.segment.parent.glob("0*"):  # The broker rebuilds missing indexes and producer snapshots.
        if path != first.segment and path.stem >= first.segment.stem:
            path.unlink()

    if was_running:
        broker.start()


def _folder(broker, topic, partition):
    (folder,) = broker.data_dir.glob(f"*/{topic}-{partition}")
    return folder
