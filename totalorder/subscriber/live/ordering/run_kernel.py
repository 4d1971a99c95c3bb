"""The compiled loop over a run's events (ADR 27). A run is often so short that NumPy's calls would cost more.

Arrays are passed as memoryviews, whose items are plain integers if this runs as Python.
"""

from typing import Any

import totalorder.kafka.block as block
from totalorder.subscriber.live.ordering import keys as key_table

RECORD_OFFSET, TIMESTAMP = block.OFFSET, block.TIMESTAMP
TIME, TAU, RANK, UNKNOWN = key_table.TIME, key_table.TAU, key_table.RANK, key_table.UNKNOWN
PARTITION, OFFSET = key_table.PARTITION, key_table.OFFSET

Part = tuple[int, int, int, list[tuple[int, int]]]
"""A partition's topic rank, number and count of records, and its end offset in each slice with the slice's time."""


def fill_keys(records: Any, parts: list[Part], source: Any, keys: Any) -> bool:
    """Write each record's key, and the index of its part. `records` is the table of all parts, each in log order.

    Returns whether the keys ascend, given that the parts are sorted by rank and number.
    """
    row, is_sorted = 0, True
    last_ms = last_tau = UNKNOWN
    for index, (rank, partition, count, ranges) in enumerate(parts):
        stop = row + count
        for end, time_ms in ranges:
            tau = UNKNOWN
            while row < stop and records[row, RECORD_OFFSET] < end:
                tau = max(tau, records[row, TIMESTAMP])
                if time_ms < last_ms or (time_ms == last_ms and tau < last_tau):
                    is_sorted = False
                keys[row, TIME] = last_ms = time_ms
                keys[row, TAU] = last_tau = tau
                keys[row, RANK] = rank
                keys[row, PARTITION] = partition
                keys[row, OFFSET] = records[row, RECORD_OFFSET]
                source[row] = index
                row += 1
        assert row == stop, "a record lies in none of its run's slices"
    return is_sorted
