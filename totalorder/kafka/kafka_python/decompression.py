"""Limits the decompressed size of a batch in kafka-python's consumer, with which jobs and commands read their topics.

Formats older than Kafka 0.11 are left to kafka-python, because brokers no longer accept them.
"""

from typing import Any

from kafka import TopicPartition
from kafka.consumer.fetcher import Fetcher
from kafka.errors import UnsupportedCodecError
from kafka.record.default_records import DefaultRecordBatch

from totalorder.kafka.decoding.compression import decompress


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
        if type(batch) is DefaultRecordBatch and batch.compression_type:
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
        try:
            unpacked = decompress(self.compression_type, bytes(self._buffer[self._pos :]))
        except UnsupportedCodecError as error:
            place = f"{self._at.topic}[{self._at.partition}]@{self.base_offset}"
            raise UnsupportedCodecError(f"the compressed batch at {place} {error.args[0]}") from None
        self._buffer, self._pos, self._decompressed = unpacked, 0, True
