"""Which stamped rows join the line, and which of them have their events."""

import numpy as np
from builders.deliveries import event_block
from builders.sources import src

from totalorder.subscriber.delivery.event_partition import HERE, NOT_YET, EventPartition, held_of, statuses
from totalorder.subscriber.delivery.order import Line
from totalorder.subscriber.delivery.pending import PendingOffsets
from totalorder.subscriber.delivery.rows import Rows

A, B = 0, 1


class AllArrived:
    def has_come(self, number, offset):
        return True

    def statuses(self, rows):
        return np.full(len(rows), HERE, np.int8)


def rows_of(topic, positions, entries=()):
    """Returns a topic's first rows, whose offsets equal their positions. The last row has the entries."""
    table = np.array([(topic, n, g, topic, g, 0, 0) for n, g in enumerate(positions, 1)]).T
    starts = np.array([0] * len(positions) + [len(entries)])
    return Rows(table, starts, np.array(entries, np.int64).reshape(-1, 2).T)


def deliverable(line, complete_g, *, by_entries):
    assert line.settle(complete_g, 10**6, by_entries=by_entries) is None
    return [g for rows, _ in iter(lambda: line.take(10**6, AllArrived()), None) for g in rows.g.tolist()]


def test_a_row_waits_for_an_entry_in_another_stamps_partition():
    line = Line({A: 0, B: 0})
    line.add(1, rows_of(B, [2], entries=[(A, 1)]))
    assert deliverable(line, 0, by_entries=True) == []
    line.add(0, rows_of(A, [1]))
    assert deliverable(line, 0, by_entries=True) == [1, 2]


def test_a_large_batch_is_ordered_completely_without_further_input():
    line = Line({A: 0, B: 0})
    line.add(0, rows_of(A, range(1, 20_001, 2)))
    line.add(1, rows_of(B, range(2, 20_001, 2)))
    assert deliverable(line, 20_000, by_entries=False) == list(range(1, 20_001))


def test_a_buffered_event_without_a_stamp_blocks_later_events():
    """Offset 3 is second in both the buffer and the stamps, but offset 1 has no stamp."""
    records = event_block(src("a"), [1, 3], [], [0, 0], ["a1", "a3"]).records
    state = EventPartition(src("a"), 0, 4, PendingOffsets())
    state.hold(held_of(records, A), records)
    assert statuses(rows_of(A, [2, 3]), lambda _: state).tolist() == [NOT_YET, NOT_YET]
