"""Records survive the conversion to blocks and to Arrow."""

import numpy as np
import pyarrow as pa
from hypothesis import given, strategies as st

from totalorder.kafka import arrow
from totalorder.kafka.block import RecordBlock, blocks_of
from totalorder.kafka.transport import Record

PAYLOADS = st.none() | st.binary(max_size=4) | st.sampled_from([b"x" * 64, b"y" * 9_000])
HEADERS = st.lists(st.tuples(st.sampled_from(["", "h", "ü" * 70]), PAYLOADS), max_size=3).map(tuple)
NUMBERS = st.integers(0, 1 << 60)
FIELDS = st.tuples(st.just("a"), st.integers(0, 1), NUMBERS, PAYLOADS, PAYLOADS, HEADERS, NUMBERS, st.just("id"))
RECORDS = st.lists(FIELDS.map(Record._make), max_size=8)


@given(RECORDS, st.lists(st.integers(0, 7)))
def test_arrow_columns_match_any_selection_of_rows(records, rows):
    rows = [row for row in rows if row < len(records)]
    block, chosen = RecordBlock.of(records)[np.array(rows, np.int64)], [records[row] for row in rows]
    found = [arrow.keys(block), arrow.values(block), arrow.headers(block)]
    for column in found:
        column.validate(full=True)
    assert found == [
        pa.array([record.key for record in chosen], pa.binary()),
        pa.array([record.value for record in chosen], pa.binary()),
        pa.array([list(record.headers) for record in chosen], pa.list_(arrow.HEADER)),
    ]


@given(RECORDS, st.sampled_from([1, 40]))
def test_a_poll_converts_to_blocks_that_hold_only_their_own_bytes(records, times):
    found = blocks_of(records * times)
    assert [record for at, block in found for record in block.records(at)] == records * times
    for at, block in found:
        assert block.size == len(block.data)
        assert block.table.tolist() == RecordBlock.of(block.records(at)).table.tolist()
