"""Limits the decompressed size of a record batch. kafka-python has no limit, so a few kB can expand to gigabytes.

A broker with `compression.type=producer` checks that records are intact, but not their decompressed size. Snappy is
left to kafka-python: a three-byte copy expands to at most 64 bytes, so a batch grows at most 22-fold. Formats older
than Kafka 0.11 are left to it too, because brokers no longer accept them.
"""

import gzip
import io
import zlib
from collections.abc import Callable
from typing import Any

import lz4.frame
import zstandard
from kafka import TopicPartition
from kafka.consumer.fetcher import Fetcher
from kafka.errors import UnsupportedCodecError
from kafka.record.default_records import DefaultRecordBatch

MAX_UNPACKED_BYTES = 256 << 20
"""The largest decompressed batch. Producers fill batches by compressed size, at most 1 MB by default, so this allows
compression ratios well above 100.
"""
_AT_ONCE_BYTES = 1 << 18
_STREAMS: dict[int, Callable[[io.BytesIO], Any]] = {
    DefaultRecordBatch.CODEC_GZIP: lambda packed: gzip.GzipFile(fileobj=packed),
    DefaultRecordBatch.CODEC_LZ4: lz4.frame.LZ4FrameFile,
    DefaultRecordBatch.CODEC_ZSTD: lambda packed: zstandard.ZstdDecompressor().stream_reader(
        packed, read_across_frames=True
    ),
}
_DAMAGED = (OSError, EOFError, RuntimeError, ValueError, zlib.error, zstandard.ZstdError)


def bounded(consumer: Any) -> Any:
    """Applies the decompression limit to the consumer and returns it.

    At an oversized batch, every `poll` raises UnsupportedCodecError with the batch's location.
    """

    def parsed(fetch_offset: int, at: TopicPartition, records: Any, *given: Any, **more: Any) -> Any:
        return Fetcher.PartitionRecords(fetch_offset, at, BoundedBatches(records, at), *given, **more)

    consumer._fetcher.PartitionRecords = parsed
    return consumer


class BoundedBatches:
    """Wraps the fetched batches of a partition so that each is decompressed with the limit."""

    def __init__(self, records: Any, at: TopicPartition) -> None:
        self._records, self._at = records, at

    def __getattr__(self, name: str) -> Any:
        return getattr(self._records, name)

    def next_batch(self) -> Any:
        """Returns the next batch, or None."""
        batch = self._records.next_batch()
        if type(batch) is DefaultRecordBatch and batch.compression_type in _STREAMS:
            return _Bounded(batch, self._at)
        return batch


class _Bounded(DefaultRecordBatch):  # type: ignore[misc]
    """A compressed kafka-python batch."""

    _buffer: Any
    _pos: int
    _decompressed: bool

    def __init__(self, batch: DefaultRecordBatch, at: TopicPartition) -> None:
        for name in DefaultRecordBatch.__slots__:
            setattr(self, name, getattr(batch, name))
        self._at = at

    def _maybe_uncompress(self) -> None:
        """See DefaultRecordBatch."""
        if self._decompressed:
            return
        packed = io.BytesIO(memoryview(self._buffer)[self._pos :])
        try:
            unpacked = _unpacked(_STREAMS[self.compression_type](packed))
        except _DAMAGED as error:
            raise self._refused(f"cannot be decompressed: {error!r:.200}") from None
        if len(unpacked) > MAX_UNPACKED_BYTES:
            raise self._refused(f"has more than {MAX_UNPACKED_BYTES:,} bytes when decompressed")
        self._buffer, self._pos, self._decompressed = unpacked, 0, True

    def _refused(self, why: str) -> UnsupportedCodecError:
        at = self._at
        return UnsupportedCodecError(f"the compressed batch at {at.topic}[{at.partition}]@{self.base_offset} {why}")


def _unpacked(stream: Any) -> bytearray:
    """Reads the stream to its end, or until it exceeds the limit."""
    content = bytearray()
    while len(content) <= MAX_UNPACKED_BYTES and (more := stream.read(_AT_ONCE_BYTES)):
        content += more
    return content
