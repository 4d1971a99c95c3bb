"""kafka-python reads the batches that the export's producer encodes."""

import pytest
from hypothesis import given, settings, strategies as st
from kafka.record.default_records import DefaultRecordBatch

from totalorder.kafka.headers import encode_headers
from totalorder.kafka.producing.encoding import CODECS, Author, bodies_of
from totalorder.kafka.producing.queue import PartitionQueue

DATA = st.none() | st.binary(max_size=70) | st.integers(0, 20_000).map(bytes)
RECORD = st.tuples(DATA, DATA, st.lists(st.tuples(st.text(max_size=5), DATA), max_size=2), st.integers(-1, 1 << 60))


@pytest.mark.parametrize("compression", CODECS)
@settings(max_examples=30)
@given(st.lists(RECORD, min_size=1), st.integers(0, 50_000), st.sampled_from([0, (1 << 31) - 2]))
def test_batches_hold_all_records_within_the_limit_with_consecutive_sequences(compression, records, limit, first):
    keys, values, headers, times = zip(*records, strict=True)
    queue, found = PartitionQueue(), []
    queue.bodies, queue.times, queue.sequence = bodies_of(keys, values, map(encode_headers, headers)), [*times], first
    while queue:
        data = queue.batch(Author(7, 3), limit, compression)
        assert queue.batch(Author(7, 3), limit, compression) == data
        queue.acknowledge()
        batch = DefaultRecordBatch(data)
        assert batch.validate_crc()
        assert (batch.is_transactional, batch.producer_id, batch.producer_epoch) == (True, 7, 3)
        assert batch.base_sequence == (first + len(found)) % (1 << 31)
        own = list(batch)
        assert len(data) <= limit or len(own) == 1
        assert [record.offset for record in own] == list(range(batch.last_offset_delta + 1))
        found += [(record.key, record.value, record.headers, record.timestamp) for record in own]
    assert found == records
