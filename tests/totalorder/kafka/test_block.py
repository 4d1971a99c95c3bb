"""Records survive the conversion to blocks and to Arrow."""

import copy
import pickle

import numpy as np
import pyarrow as pa
import pytest
from harness.native import interpreted
from hypothesis import given, strategies as st

from totalorder.kafka import arrow
from totalorder.kafka.block import END_AT, KEY_AT, RecordBlock, blocks_of, records as compiled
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


def described(block):
    ends = (block.first_offset, block.end_offset, block.size) if block else ()
    counts = block.count, block.memory, block.payload, [block.count_reaching(size) for size in (1, 9, 70, 9_001)]
    return block.table.tolist(), block.data, block.keys(), block.values(), ends, counts


def queue_history(build, polls, begin, count):
    queue, offset = build.RecordQueue(), 0
    for poll in polls:
        queue.append(build.RecordBlock.of([each._replace(offset=offset + 2 * at) for at, each in enumerate(poll)]))
        offset += 2 * len(poll)

    blocks = queue.between(begin, begin + count)
    queue.drop_below(begin)
    blocks += queue.take(min(count, queue.count))
    joined = build.RecordBlock.joined(blocks)
    by_column = build.RecordBlock(np.asfortranarray(joined.table), joined.data)
    blocks += [joined, joined[::-2], by_column, *(block.detached() for block in blocks)]
    queue.compact()
    return [described(block) for block in (*blocks, *queue.blocks)], queue.count, queue.memory


@given(st.lists(RECORDS, max_size=4), st.integers(0, 12), st.integers(0, 12))
def test_both_builds_agree(polls, begin, count):
    assert queue_history(compiled, polls, begin, count) == queue_history(interpreted(compiled), polls, begin, count)


def test_a_block_can_be_copied_and_pickled():
    block = RecordBlock.of([Record("a", 0, 3, b"k", b"v", (), 0)])
    assert described(pickle.loads(pickle.dumps(block))) == described(copy.deepcopy(block)) == described(block)


@pytest.mark.parametrize("shift", [-1, 3, 1 << 62])
def test_compiled_code_reads_nothing_outside_a_block(shift):
    block = RecordBlock.of([Record("a", 0, 3, b"k", b"v", (), 0)])
    block.table[:, KEY_AT:] += shift
    for read in (block.keys, lambda: RecordBlock.joined([block]), lambda: block[:0].size):
        with pytest.raises(IndexError):
            read()
    with pytest.raises(ValueError, match="not the table of a block"):
        RecordBlock(block.table[:, :END_AT], b"")
