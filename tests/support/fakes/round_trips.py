"""Each Kafka client of the product, connected to fake brokers. Each is a context manager that yields a round trip."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from uuid import UUID

from fakes.brokers import FakeBrokers
from managed.gateway import Gateway
from waiting import wait_until

from totalorder.jobs.reading import task
from totalorder.jobs.reading.ranges import Range, ReadPlan, SliceEnd
from totalorder.jobs.reading.reader import RangeReader
from totalorder.kafka.builtin.live_transport import BuiltinLiveTransport
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.factory import transport_of
from totalorder.kafka.librdkafka.live_transport import LibrdkafkaLiveTransport
from totalorder.kafka.log.reader import LogReader
from totalorder.kafka.log.shared import SharedLog
from totalorder.kafka.log.writer import LogWriter
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.sampling.sampler import OffsetSampler
from totalorder.streaming.source.sampling.settings import SamplerSettings

TOPIC, ID = "orders", UUID(int=7)
SOURCE, PARTITION = (TOPIC, 0), Partition(TOPIC, 0)
BOUND_S = 25.0
"""Below the request timeouts of the client libraries, which are 30 and 60 s."""


@contextmanager
def cluster(count):
    """Yields brokers with one partition, which broker 0 leads."""
    with closing(FakeBrokers(count)) as brokers:
        brokers.store_records()
        brokers.ids[TOPIC], brokers.leaders[SOURCE] = ID, 0
        yield brokers


@contextmanager
def cluster_with_gateway(highest=None):
    """Yields a cluster of one broker whose clients connect through a gateway, and that gateway."""
    with cluster(1) as brokers, closing(Gateway(brokers.bootstrap_servers, highest)) as gateway:
        brokers.bootstrap_servers = gateway.bootstrap_servers
        yield brokers, gateway


def failures(scenario, kinds):
    """Runs the scenario for all clients at once, because each mostly waits. Returns their errors as text."""
    with ThreadPoolExecutor(len(kinds)) as threads:
        runs = {kind: threads.submit(scenario, kind) for kind in kinds}
    return "\n".join(f"{kind}: {run.exception()!r}" for kind, run in runs.items() if run.exception())


def _added(brokers):
    """Appends a record without a request, and returns its offset."""
    return brokers.add(SOURCE, b"value")


def _transport(make, brokers, kafka, bound_s):
    return closing(make(brokers.bootstrap_servers, kafka, connect_timeout_s=bound_s))


@contextmanager
def _subscriber_reads(make, brokers, kafka, bound_s=BOUND_S):
    def use():
        offset = _added(brokers)
        assert [record.offset for record in transport.poll(bound_s)] == [offset]

    with _transport(make, brokers, kafka, bound_s) as transport:
        transport.read(Partition(TOPIC, 0, str(ID)), brokers.ends.get(SOURCE, 0))
        yield use


@contextmanager
def _subscriber_writes(make, brokers, kafka, bound_s=BOUND_S):
    def use():
        assert transport.send(PARTITION, b"key", b"value", timeout_s=bound_s) == brokers.ends[SOURCE] - 1

    with _transport(make, brokers, kafka, bound_s) as transport:
        assert transport.partitions(TOPIC) == 1  # A subscriber looks up its topics before its first write.
        yield use


@contextmanager
def _raw(brokers, kafka, bound_s=BOUND_S):
    def use():
        offset = _added(brokers)
        assert client.ends([SOURCE]).tolist() == [offset + 1]
        assert client.reported_ids([TOPIC]) == {TOPIC: {str(ID)}}

    with closing(MetadataClient(brokers.bootstrap_servers, kafka, timeout_s=bound_s)) as client:
        yield use


@contextmanager
def _driver_reads(brokers, kafka, bound_s=BOUND_S):
    def use():
        offset = _added(brokers)
        assert [record.offset for record in reader.records({SOURCE: (offset, offset + 1)})] == [offset]

    with LogReader(brokers.bootstrap_servers, kafka, bound_s) as reader:
        yield use


@contextmanager
def _range_reader(brokers, kafka, bound_s=BOUND_S):
    def use():
        at = _added(brokers)
        wanted = Range(
            topic=TOPIC, topic_id=str(ID), partition=0, begin=at, end=at + 1, slices=(SliceEnd(slice=0, end=at + 1),)
        )
        plan = ReadPlan(
            bootstrap_servers=brokers.bootstrap_servers,
            kafka=kafka,
            control="control",
            topic_by="topic",
            cut=1,
            topic_order=(),
            ranges=(wanted,),
            silence_s=bound_s,
        )
        assert [chunk.offset.tolist() for chunk in task.read(plan, reader=reader)] == [[at]]

    with closing(RangeReader(brokers.bootstrap_servers, kafka, timeout_s=bound_s)) as reader:
        yield use


@contextmanager
def _publisher(brokers, kafka, bound_s=BOUND_S):
    def use():
        assert writer.append([b"value"], bound_s) == brokers.ends[SOURCE]

    with closing(LogWriter(brokers.bootstrap_servers, kafka, TOPIC)) as writer:
        yield use


@contextmanager
def _slice_log(is_writer, brokers, kafka, bound_s=BOUND_S):
    def write():
        assert log.append([b"one", b"two"]) == brokers.ends[SOURCE]

    def read():
        offset = _added(brokers)
        assert list(log.read(offset, offset + 1)) == [(offset, b"value")]

    with closing(SharedLog(brokers.bootstrap_servers, kafka, TOPIC, timeout_s=bound_s)) as log:
        yield write if is_writer else read


@contextmanager
def _sampler(brokers, kafka, bound_s=BOUND_S):
    def use():
        end = _added(brokers) + 1
        wait_until(lambda: (found := sampler.newest()) and found.ends[0] == end, "a sample", bound_s=bound_s)

    settings = SamplerSettings(look_patience_ms=1_000)
    sampler = OffsetSampler(brokers.bootstrap_servers, kafka, settings, on_look=lambda _: None, quiet=True)
    sampler.watch([Source(TOPIC, str(ID), 0)])
    sampler.start()
    try:
        yield use
    finally:
        sampler.stop()


WRITERS = {
    "kafka-python writes": partial(_subscriber_writes, transport_of("kafka-python")),
    "librdkafka writes": partial(_subscriber_writes, transport_of("confluent")),
    "cuts": _publisher,
    "slice log writes": partial(_slice_log, True),
}
CLIENTS = WRITERS | {
    "kafka-python reads": partial(_subscriber_reads, transport_of("kafka-python")),
    "librdkafka reads": partial(_subscriber_reads, transport_of("confluent")),
    "kafka-python live": partial(_subscriber_reads, BuiltinLiveTransport),
    "librdkafka live": partial(_subscriber_reads, LibrdkafkaLiveTransport),
    "raw": _raw,
    "driver reads": _driver_reads,
    "range reader": _range_reader,
    "slice log reads": partial(_slice_log, False),
}
"""Each takes the brokers and the Kafka settings."""
ALL_CLIENTS = CLIENTS | {"sampler": _sampler}
