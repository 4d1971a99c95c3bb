"""Reduces a block of Kafka records to the columns that the sequencer needs."""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from totalorder.kafka.block import KEY_AT, KEY_SIZE, Ints, RecordBlock
from totalorder.kafka.decoding.batches import header_spans
from totalorder.sequencer.wire.limits import MAX_CONTROL_BYTES, MAX_TOPIC_CHARS

NONE = -1


class Records(NamedTuple):
    """Records of one partition as columns, in offset order.

    `topic` is the pub/sub topic's number in `Names`, or NONE. `control` maps each control record's row to its value.
    """

    offset: Ints
    timestamp_ms: Ints
    crc: Ints
    topic: Ints
    control: Mapping[int, bytes]


class Names(dict[bytes, int]):
    """Numbers the pub/sub topic names found in keys or headers, starting at 0. `texts` has them in that order."""

    def __init__(self) -> None:
        self.texts: list[str] = []

    def __missing__(self, raw: bytes) -> int:
        """Returns a new name's number, or NONE if the name is empty, too long or not UTF-8."""
        try:
            name = raw.decode()
        except UnicodeDecodeError:
            return NONE
        if not 0 < len(name) <= MAX_TOPIC_CHARS:
            return NONE
        self[raw] = len(self.texts)
        self.texts.append(name)
        return self[raw]


def events_of(block: RecordBlock, topic_by: str, names: Names) -> Records:
    """Returns the columns of events. They do not keep the block's bytes alive."""
    if topic_by == "topic":
        return Records(block.offsets, block.timestamps, block.crcs, np.full(len(block), NONE, np.int64), {})
    if topic_by == "key":
        begins = block.table[:, KEY_AT]
        ends = begins + np.maximum(block.table[:, KEY_SIZE], 0)
    else:
        begins, ends = header_spans(block, topic_by.removeprefix("header:").encode()).T
    raw = map(block.data.__getitem__, map(slice, begins.tolist(), ends.tolist()))  # `map` keeps the loop in C.
    topic = np.fromiter(map(names.__getitem__, raw), np.int64, len(block))
    return Records(block.offsets, block.timestamps, block.crcs, topic, {})


def events_named(block: RecordBlock, topic: str, names: Names) -> Records:
    """Like `events_of`, for events that all have this pub/sub topic."""
    return Records(
        block.offsets, block.timestamps, block.crcs, np.full(len(block), names[topic.encode()], np.int64), {}
    )


def controls_of(block: RecordBlock) -> Records:
    """Returns the columns of control records, with enough of each value to show that it is too long."""
    values = {row: (value or b"")[: MAX_CONTROL_BYTES + 1] for row, value in enumerate(block.values())}
    return Records(block.offsets, block.timestamps, block.crcs, np.full(len(block), NONE, np.int64), values)
