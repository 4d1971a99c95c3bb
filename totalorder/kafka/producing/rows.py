"""Turns the records of single `produce` calls into batches. Does no I/O.

A call only appends a tuple. Many of them are encoded by column, and a few in a loop, with the same result.
"""

from collections import defaultdict
from collections.abc import Sequence

import numpy as np

from totalorder.kafka.producing.encoding import BATCH_BYTES, RECORD_BYTES, Framed, bodies_of, body_of, frame, frame_few
from totalorder.kafka.producing.partitioning import partition_of, partitions_of
from totalorder.kafka.producing.spans import Spans

ANY_PARTITION = -1
Row = tuple[int, bytes | None, bytes | None, bytes, int]
"""A record's partition, key, value, encoded headers and timestamp."""
_FEW_ROWS = 24


def frame_rows(rows: Sequence[Row], partitions: int, keyless: int, max_bytes: int) -> list[Framed]:
    """Divides one topic's records into batches, like `frame`. With ANY_PARTITION, the key or `keyless` decides."""
    if len(rows) <= _FEW_ROWS and (found := _in_a_loop(rows, partitions, keyless, max_bytes)):
        return found

    wanted, keys, values, headers, times_ms = zip(*rows, strict=True)
    numbers, key_column = np.array(wanted), Spans.of(keys)
    is_free = numbers == ANY_PARTITION
    numbers[is_free] = partitions_of(key_column[is_free], partitions, keyless=keyless)
    is_uniform = headers.count(headers[0]) == len(headers)
    bodies = bodies_of(key_column, Spans.of(values), headers[0] if is_uniform else Spans.of(headers))
    return frame(numbers, bodies, np.array(times_ms), max_bytes)


def _in_a_loop(rows: Sequence[Row], partitions: int, keyless: int, max_bytes: int) -> list[Framed] | None:
    """Returns a batch for each partition, or None if one might need more."""
    bodies, times_ms, size = defaultdict(list), defaultdict(list), BATCH_BYTES
    for wanted, key, value, headers, time_ms in rows:
        number = wanted
        if wanted == ANY_PARTITION:
            number = keyless if key is None or partitions == 1 else partition_of(key, partitions)
        bodies[number].append(body := body_of(key, value, headers))
        times_ms[number].append(time_ms)
        size += len(body) + RECORD_BYTES

    if size > max_bytes:
        return None
    return [frame_few(number, bodies[number], times_ms[number]) for number in sorted(bodies)]
