"""kafka-python reads the batches that the export's producer encodes."""

import random

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st
from kafka.record.default_records import DefaultRecordBatch

from totalorder.kafka.headers import encode_headers, encode_varint
from totalorder.kafka.producing.encoding import BATCH_BYTES, CODECS, Author, bodies_of, frame
from totalorder.kafka.producing.queue import PartitionQueue
from totalorder.kafka.producing.spans import Spans, decimals, hexadecimals, joined, varints

DATA = st.none() | st.binary(max_size=70) | st.integers(0, 20_000).map(bytes)
RECORD = st.tuples(DATA, DATA, st.lists(st.tuples(st.text(max_size=5), DATA), max_size=2), st.integers(-1, 1 << 60))


@pytest.mark.parametrize("compression", CODECS)
@settings(max_examples=30)
@given(st.lists(RECORD, min_size=1), st.integers(0, 50_000), st.sampled_from([0, (1 << 31) - 2]))
def test_batches_hold_all_records_within_the_limit_with_consecutive_sequences(compression, records, limit, first):
    keys, values, headers, times = zip(*records, strict=True)
    queue, found = PartitionQueue(), []
    bodies = bodies_of(*map(Spans.of, (keys, values, list(map(encode_headers, headers)))))
    rows = np.arange(len(records)).repeat(3)
    framed = frame(np.tile([256, 0, 2], len(records)), bodies[rows], np.array(times)[rows], limit)
    queue.unsent += [each for each in framed if each.partition == 256]
    assert all(BATCH_BYTES + len(each.data) <= limit or each.records == 1 for each in framed)
    queue.sequence = first
    while queue:
        data = queue.batch(Author(7, 3), compression)
        assert queue.batch(Author(7, 3), compression) == data
        if len(data) > limit // 3 and queue.shrink():
            continue
        queue.acknowledge()
        batch = DefaultRecordBatch(data)
        assert batch.validate_crc()
        assert (batch.is_transactional, batch.producer_id, batch.producer_epoch) == (True, 7, 3)
        assert batch.base_sequence == (first + len(found)) % (1 << 31)
        own = list(batch)
        assert len(data) <= limit // 3 or len(own) == 1
        assert [record.offset for record in own] == list(range(batch.last_offset_delta + 1))
        assert batch.max_timestamp == max(record.timestamp for record in own)
        found += [(record.key, record.value, record.headers, record.timestamp) for record in own]
    assert found == records


def test_numbers_are_encoded_as_they_are_singly():
    numbers = [n for base in (2, 10) for power in range(64) for n in (base**power - 1, base**power) if n < 1 << 63]
    signed = [*numbers, *(-number - 1 for number in numbers)]
    assert varints(np.array(signed)).items() == list(map(encode_varint, signed))
    assert decimals(np.array(numbers)).items() == [b"%d" % number for number in numbers]
    assert hexadecimals(np.array(numbers)).items() == [b"%x" % number for number in numbers]


@pytest.mark.parametrize("sizes", [[], [-1, 2], [-1] * 9, [5] * 9, range(9, 19), range(9, 20), range(-1, 300)], ids=str)
def test_items_of_any_sizes_are_joined_by_row(sizes):
    items = [None if size < 0 else random.Random(size).randbytes(size) for size in sizes]
    expected = [(left or b"") + b"-" + (right or b"") for left, right in zip(items, items[::-1], strict=True)]
    found = joined(Spans.of(items), b"-", b"", Spans.of(items)[::-1])
    assert (found.items(), found.data) == (expected, b"".join(expected))
