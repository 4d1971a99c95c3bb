"""One round trip through each of the Python clients. Each is a context manager that yields the round trip."""

from contextlib import closing, contextmanager
from functools import partial

from builders.event_topics import chunks, plan_of, rows_of, whole

from totalorder.jobs.reading.reader import RangeReader
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.factory import transport_of
from totalorder.kafka.log.writer import LogWriter
from totalorder.kafka.transport import Partition

BOUND_S = 60.0


@contextmanager
def _transport(client, servers, kafka, topic, bound_s=BOUND_S):
    def use():
        place = Partition(topic, 0)
        offset = transport.send(place, b"key", b"value")
        assert transport.end_offsets([place])[place] > offset
        transport.read(place, offset)
        assert transport.poll(bound_s)[0].offset == offset
        transport.stop(place)

    with closing(
        transport_of(client)(servers, kafka, connect_timeout_s=bound_s, outage_timeout_s=bound_s)
    ) as transport:
        yield use


@contextmanager
def _raw(servers, kafka, topic, bound_s=BOUND_S):
    def use():
        assert client.ends([(topic, 0)])[0] > 0

    with closing(MetadataClient(servers, kafka, timeout_s=bound_s)) as client:
        yield use


@contextmanager
def _reader(servers, kafka, topic, bound_s=BOUND_S):
    def use():
        plan = plan_of(servers, [whole(topic, 0, 0, 1)], kafka=kafka, silence_s=bound_s)
        assert len(rows_of(chunks(plan, reader))) == 1

    with closing(RangeReader(servers, kafka, timeout_s=bound_s)) as reader:
        yield use


@contextmanager
def _producer(servers, kafka, topic, bound_s=BOUND_S):
    def use():
        assert writer.append([b"value"], bound_s) > 1

    with closing(LogWriter(servers, kafka, topic)) as writer:
        yield use


CLIENTS = {
    "kafka-python": partial(_transport, "kafka-python"),
    "librdkafka subscriber": partial(_transport, "confluent"),
    "raw": _raw,
    "range reader": _reader,
    "producer": _producer,
}
"""Each takes the servers, the Kafka settings, and a topic whose partition 0 has a record."""
