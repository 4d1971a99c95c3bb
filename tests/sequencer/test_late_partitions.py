"""The late partitions in key records: how long writers repeat them, and that an invalid list harms no reader."""

import numpy as np
import pytest

from totalorder.sequencer.slice_author import SliceAuthor
from totalorder.sequencer.wire.slices.log import SliceLog
from totalorder.sequencer.wire.slices.records import (
    LATE_FOR_MS,
    MAX_LATE,
    KeyRecord,
    LatePartition,
    Layout,
    decode_record,
    encode_record,
)
from totalorder.sequencer.wire.stamps import KafkaTopic

LAYOUT = Layout(topics=((KafkaTopic("a", "id"), 1),), backlog_above=10, heartbeat_ms=200, incarnation=1)
ENDS = np.zeros(1, np.int64)


def test_any_writer_repeats_the_newest_late_partitions_for_an_hour():
    late = [LatePartition("a", number, 1_000 + number) for number in range(MAX_LATE + 5)]
    log, job, standby = SliceLog(), SliceAuthor(), SliceAuthor(is_standby=True)
    job.want(LAYOUT, ENDS, late)
    log.add(0, job.key(log))
    log.add(1, standby.key(log, is_due=True))
    assert (log.key_offset, log.late) == (1, tuple(late[5:]))

    log.add(2, standby.heartbeat(late[-2].time_ms + LATE_FOR_MS))
    log.add(3, standby.key(log, is_due=True))
    assert log.late == (late[-1],)


@pytest.mark.parametrize("late", [7, "abc", [["a", 0]], [["a", -1, 0]], [[1, 0, 0]], [["a", 0, "now"]], {"a": 1}])
def test_an_invalid_list_counts_as_empty(late):
    key = decode_record(encode_record(KeyRecord(at=0, time_ms=0, layout=LAYOUT, ends=ENDS, late=late)))
    assert (key.layout, key.late) == (LAYOUT, ())
