"""A batch's records are the same whether it holds columns or objects."""

import random
from uuid import uuid4

import numpy as np
import pytest
from kafka.record.default_records import DefaultRecordBatch

from totalorder.export.records import Placement, as_batch, headers_of, records_of
from totalorder.kafka.block import RecordBlock
from totalorder.kafka.producing.encoding import Author, encode_batch, frame
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.api.ordered_records import GAP, SERVICE_MARK, START
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.live.events import LivePart, live_batch
from totalorder.subscriber.live.ordering.keys import unknown_keys
from totalorder.subscriber.live.places import StampedPositions
from totalorder.subscriber.position import Position


def part_of(count):
    rng = random.Random(count)

    def data():
        return rng.choice([None, b"", rng.randbytes(rng.randrange(300))])

    headers = [tuple(("é", data()) for _ in range(rng.choice([0, 1, 60, 70]))) for _ in range(count)]
    block = RecordBlock.of([Record("", 0, n**3, data(), data(), own, n + 1) for n, own in enumerate(headers)])
    sources = [Source("a", str(uuid4()), 0), Source(f"topic-{count}", str(uuid4()), 12)]
    rows = np.array(rng.sample(range(count), count))
    positions = StampedPositions((0,), np.arange(1, count + 1), unknown_keys(count), are_ascending=False)
    return LivePart(EventColumns(block[rows], rows % 2, sources, rows % 2, "ab"), 1, 0, positions, ORIGIN)


ORIGIN = Position(domain="shop", log="LOGID", g=0)


@pytest.mark.parametrize("counts", [[1], [3, 20], [150], [140, 2, 200]], ids=str)
@pytest.mark.parametrize("has_columns", [True, False])
def test_each_record_has_its_event_with_the_added_headers(counts, has_columns):
    batch, place = live_batch([], list(map(part_of, counts)), ORIGIN), Placement("key", 7)
    found = records_of(batch if has_columns else as_batch(list(batch)), 95, place, GAP, {"a"})
    assert found.partition.tolist() == list(map(place, batch))
    (framed,) = frame(0 * found.partition, found.body, found.timestamp_ms, 1 << 30)
    records = DefaultRecordBatch(encode_batch(framed, Author(), 0, "none"))
    for number, (event, record) in enumerate(zip(batch, records, strict=True), 95):
        headers = [(name, text.encode() if isinstance(text, str) else text) for name, text in headers_of(event, number)]
        extra = [SERVICE_MARK] * (event.kafka_topic == "a") + [(START, GAP.encode())] * (number == 95)
        headers[len(event.headers) : len(event.headers)] = extra
        assert (record.key, record.value, record.timestamp) == (event.key, event.value, event.timestamp_ms)
        assert record.headers == headers
