"""Redpanda starts each transaction with a fence batch, which takes an offset and which consumers skip."""

import numpy as np
import pytest
from ordered_topics.shop import values

from totalorder.errors import StateError
from totalorder.export.topic import OrderedTopic
from totalorder.kafka.producing.encoding import body_of
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.kafka.producing.producer import BatchProducer
from totalorder.kafka.producing.spans import Spans

pytestmark = pytest.mark.broker
FENCE = b"fence"


class AfterFence(dict):
    def setdefault(self, at, offset):
        return super().setdefault(at, offset + 1)


@pytest.fixture(params=["in the transaction", "before it"])
def read_back(request, shop, monkeypatch):
    """Imitates fence batches by records that reads skip. Returns the records that are read from the ordered topic.

    Redpanda's releases differ in whether the fence batch holds back the last stable offset.
    """
    append, read, found = BatchProducer.append, TopicInspector.read, []
    out, zero = f"{shop.domain}.out", np.zeros(1, np.int64)

    def fenced(producer, topic, *columns):
        if topic == out and request.param == "before it":
            shop.send(out, FENCE)
        elif topic == out:
            producer.first_offsets = AfterFence()
            append(producer, out, zero, Spans.of([body_of(None, FENCE, ())]), columns[-1][:1])
        append(producer, topic, *columns)

    def skipping(inspector, topic, ranges):
        parts = [[record for record in part if record.value != FENCE] for part in read(inspector, topic, ranges)]
        found.extend(record for part in parts for record in part if topic == out)
        return list(map(iter, parts))

    monkeypatch.setattr(BatchProducer, "append", fenced)
    monkeypatch.setattr(TopicInspector, "read", skipping)
    return found


def test_an_export_reads_nothing_back_and_still_finds_a_foreign_record(shop, read_back):
    shop.publish(5)
    events, topic = shop.order(5), OrderedTopic(shop.settings())
    shop.callback(topic.close)
    topic.prepare()
    topic.take_over()
    for event in events[:3]:
        topic.write([event])
        topic.commit({})
        shop.inspector.settled_ranges(topic.name, 1)
    assert read_back == []
    assert values(shop.exported()) == values(events[:3])

    topic.write(events[3:4])
    topic.flush()
    shop.send(topic.name, b"foreign")  # It takes the offset at which the export expects the commit marker.
    topic.commit({})
    topic.write(events[4:])
    with pytest.raises(StateError, match="Foreign record"):
        topic.commit({})
