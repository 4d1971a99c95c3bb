"""Builds slice logs in memory."""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from totalorder.sequencer.wire.slices.records import KeyRecord, Layout, SampleRecord, encode_record
from totalorder.sequencer.wire.stamps import KafkaTopic


def layout_of(partitions: Mapping[str, int], **more: Any) -> Layout:
    """Return a layout of these topics. The id of a topic is its name with "-id"."""
    topics = tuple((KafkaTopic(name, f"{name}-id"), count) for name, count in partitions.items())
    return Layout(topics=topics, **{"backlog_above": 1_000, "heartbeat_ms": 200, "incarnation": 1, **more})


def key_value(at: int, layout: Layout, ends: Sequence[int], time_ms: int = 0) -> bytes:
    """Return a key record that is valid at offset `at`."""
    return encode_record(KeyRecord(at=at, time_ms=time_ms, layout=layout, ends=np.array(ends, np.int64)))


def sample_value(layout: Layout, ends: Mapping[int, int], time_ms: int = 0) -> bytes:
    """Return a sample record with these end offsets by place."""
    places, offsets = (np.array(list(column), np.int64) for column in (ends, ends.values()))
    return encode_record(SampleRecord(time_ms=time_ms, advances=layout.advances(places, offsets)))


class MemoryLog:
    """Stands in for SharedLog. All instances with the same `values` share one log."""

    def __init__(self, values: list[bytes | None]) -> None:
        self.values = values
        self.reads = 0

    def append(self, values: Sequence[bytes | None]) -> int:
        self.values += values
        return len(self.values)

    def read(self, begin: int, end: int) -> Iterator[tuple[int, bytes | None]]:
        self.reads += 1
        return enumerate(self.values[begin:end], begin)

    def follow(self, offset: int) -> list[tuple[int, bytes | None]]:
        if offset < len(self.values):
            return [(offset, self.values[offset])]
        time.sleep(0.01)
        return []

    def close(self) -> None: ...
