"""What the stamps after a saved position show when they have not all been read, or after a reshard."""

import pytest

from totalorder.monitoring.unread import UnreadStamps
from totalorder.sequencer.wire.position import AcknowledgedProgress, StampsMark
from totalorder.sequencer.wire.stamps import Source

ORDERS = Source("orders", "id", 0)
PROGRESS = AcknowledgedProgress(
    generation=1,
    switched_g=1,
    g=1,
    topics={0: "orders"},
    clock={0: 5},
    pending=(),
    sources={ORDERS: 5},
    stamps={0: StampsMark(offset=7, batch=1)},
    stamps_partitions=1,
    min_subscriptions=1,
    topic_by="topic",
)


@pytest.mark.parametrize(("start", "is_complete", "lost"), [(6, False, {}), (9, False, {ORDERS: 4}), (9, True, {})])
def test_deleted_offsets_without_a_stamp_count_only_while_stamps_remain_to_be_read(start, is_complete, lost):
    assert UnreadStamps(PROGRESS, {0: 0}).lost({ORDERS: start}, is_complete=is_complete) == lost


def test_the_partitions_that_a_reshard_added_are_read_too():
    unread = UnreadStamps(PROGRESS, {0: 0, 1: 0})
    assert (unread.offsets, unread.has_gap) == ({0: 7, 1: 0}, False)


def test_a_summary_is_outdated_when_its_stamps_or_partitions_change():
    unread = UnreadStamps(PROGRESS, {0: 0})
    assert [unread.is_current(PROGRESS, starts) for starts in ({0: 7}, {0: 8}, {0: 0, 1: 0})] == [True, False, False]
