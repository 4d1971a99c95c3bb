"""The DataFrame source on a real broker. Its planning and tasks are called directly where Spark adds nothing."""

import runpy
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from chispa import assert_df_equality
from deltalake import DeltaTable
from harness.thread_sequencer import ThreadSequencer
from kafka import TopicPartition

import totalorder.spark
from totalorder import LocalBroker, Reader
from totalorder.errors import EventsLost, SequencerUnavailable, SettingsError, StateError
from totalorder.kafka.kafka_python import clients
from totalorder.spark.options import SourceOptions
from totalorder.spark.source import OrderSource
from totalorder.spark.task import read_range

COOKBOOK = Path(__file__).parents[2] / "docs/cookbook"


class Shop:
    """A domain with two topics. `events` is what a Reader has got."""

    def __init__(self, stack, servers, domain, topics):
        self.servers, self.domain, self.topics, self.events, self._stack = servers, domain, topics, [], stack
        self.options = {"kafka.bootstrap.servers": servers, "domain": domain, "subscribe": ",".join(topics)}
        stack.enter_context(ThreadSequencer(servers, domain, topics, partitions=1))
        self.producer = stack.enter_context(clients.producer(servers))
        self._reader = stack.enter_context(Reader(topics, domain=domain, bootstrap_servers=servers))

    def publish(self, count):
        for at in range(count):
            key, value = b"k" if at % 3 else None, None if at % 6 == 1 else bytes([at])
            self.producer.send(self.topics[at % 2], key=key, value=value, headers=[("h", b"x")] * (at % 3))
        return self.receive(count)

    def receive(self, count):
        self.events += [self._reader.poll(60) for _ in range(count)]
        return [event.g for event in self.events[-count:]]

    def batch(self, **options):
        reader = OrderSource(self.options | options).reader(None)
        return rows_of(reader, reader.partitions())

    def stream(self, **options):
        reader = OrderSource(self.options | options).streamReader(None)
        self._stack.callback(reader.stop)
        return reader

    def delete(self, topic, offset):
        with clients.admin(self.servers) as admin:
            admin.delete_records({TopicPartition(topic, 0): offset})


def rows_of(reader, partitions):
    return [g for partition in partitions for batch in reader.read(partition) for g in batch["g"].to_pylist()]


def end_after(stream, start):
    return stream.latestOffset(start, stream.getDefaultReadLimit())


@pytest.fixture
def shop(broker, new_topic, unique_name):
    with ExitStack() as stack:
        topics = [new_topic("orders"), new_topic("payments", partitions=2)]
        yield Shop(stack, broker.bootstrap_servers, unique_name("shop"), topics)


@pytest.mark.spark
@pytest.mark.timeout(900)
def test_a_batch_and_a_replayed_stream_have_the_events_of_a_reader(shop, spark, tmp_path):
    append = runpy.run_path(str(COOKBOOK / "delta_table.py"))["append"]
    for _ in range(2):
        shop.publish(20)
        for commit in tmp_path.glob("_checkpoint/commits/*"):
            commit.unlink()
        assert append(spark, shop.servers, shop.domain, ",".join(shop.topics), str(tmp_path)).awaitTermination(400)
    expected = [(e.g, e.n, str(e.position), e.topic, e.key, e.value) for e in shop.events]
    columns = ["g", "n", "position", "topic", "key", "value"]
    stored = DeltaTable(tmp_path).to_pyarrow_table().sort_by("g").select(columns).to_pylist()
    assert [tuple(row.values()) for row in stored] == expected
    events = spark.read.format("totalorder").options(**shop.options, minPartitions=2, includeHeaders=True).load()
    assert list(map(tuple, events.select(columns).collect())) == expected


@pytest.mark.long
@pytest.mark.spark
def test_the_columns_equal_those_of_the_kafka_source_and_plans_have_no_password(shop, spark, capsys):
    shop.publish(30)
    totalorder.spark.register(spark)
    ours, kafka = (
        spark.read.load(format=name, **shop.options, includeHeaders=True) for name in ("totalorder", "kafka")
    )
    assert ours.schema.fields[:-3] == kafka.schema.fields
    shared = [name for name in kafka.columns if name != "timestampType"]
    assert_df_equality(*(each.select(shared).sort("topic", "partition", "offset") for each in (ours, kafka)))
    jaas = 'org.apache.kafka.common.security.plain.PlainLoginModule required username="u" password="hunter2";'
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.jaas.config": jaas}
    options = shop.options | {f"kafka.{name}": value for name, value in login.items()}
    spark.readStream.load(format="totalorder", **options).explain(extended=True)
    plan = capsys.readouterr().out
    assert ("totalorder" in plan, "hunter2" in plan) == (True, False)


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(900)
def test_balances_follow_the_order_although_a_clock_is_wrong(spark, tmp_path):
    balances, found = runpy.run_path(str(COOKBOOK / "balances.py"))["balances"], {}
    with LocalBroker() as broker, ExitStack() as stack:
        topics, now_ms = ["deposits", "withdrawals"], round(time.time() * 1000)
        with clients.admin(broker.bootstrap_servers) as admin:
            admin.create_topics({name: {"num_partitions": 1} for name in topics})
            admin.wait_for_topics(topics)
        bank = Shop(stack, broker.bootstrap_servers, "bank", topics)
        for topic, amount, time_ms in (("deposits", b"10", now_ms), ("withdrawals", b"7", now_ms - 5_000)):
            bank.producer.send(topic, key=b"ann", value=amount, timestamp_ms=time_ms)
            bank.receive(1)
        for source in ("totalorder", "kafka"):
            writer = balances(spark, source, bank.servers).writeStream.format("memory").queryName(f"of_{source}")
            query = writer.trigger(availableNow=True).start(checkpointLocation=str(tmp_path / source))
            assert query.awaitTermination(400)
            found[source] = [(row.balance, row.refused) for row in spark.table(f"of_{source}").sort("place").collect()]
    assert found == {"totalorder": [(10, False), (3, False)], "kafka": [(0, True), (10, False)]}


def test_micro_batches_are_consecutive_and_the_first_is_replayed_from_the_same_start(shop):
    shop.publish(5)
    stream = shop.stream(maxOffsetsPerTrigger="4", minPartitions="2")
    first = start = end_after(stream, stream.initialOffset())
    later, batches = shop.publish(10), []
    stream.prepareForTriggerAvailableNow()
    shop.publish(1)
    while (end := end_after(stream, start)) != start:
        batches.append(rows_of(stream, stream.partitions(start, end)))
        start = end
    assert batches == [later[:4], later[4:8], later[8:]]
    restarted = shop.stream(startingOffsets="earliest")
    assert rows_of(restarted, restarted.partitions(restarted.initialOffset(), first)) == []
    with pytest.raises(StateError, match="checkpoint belongs to another domain"):
        end_after(shop.stream(domain="other"), end)
    with pytest.raises(StateError, match="another source"):
        end_after(stream, {"orders": {"0": 5}})
    with pytest.raises(SettingsError, match="another incarnation"):
        end_after(stream, end | {"end": f"{shop.domain}/former/1"})


def test_before_spark_4_2_only_the_first_batch_of_a_run_exceeds_the_limit(shop):
    offsets = [{}]

    def next_batch(stream):
        offsets.append(stream.latestOffset())
        return rows_of(stream, stream.partitions(*offsets[-2:]))

    for _ in range(2):
        backlog = shop.publish(5)
        stream = shop.stream(startingOffsets="earliest", maxOffsetsPerTrigger="2")
        assert next_batch(stream) == backlog
        later = shop.publish(3)
        assert [next_batch(stream), next_batch(stream)] == [later[:2], later[2:]]
        assert stream.latestOffset() == offsets[-1]
    shop.delete(f"{shop.domain}.stamps", 1)
    expired, later = shop.stream(startingTimestamp="1"), shop.publish(1)
    assert next_batch(expired) == later
    with pytest.raises(EventsLost, match="Stamps deleted"):
        expired.partitions({}, offsets[-1])
    shop.delete(f"{shop.domain}.stamps", -1)
    with pytest.raises(EventsLost, match="no position to start at"):
        shop.stream().latestOffset()


def test_a_batch_starts_and_ends_at_positions_and_times(shop):
    assert shop.batch() == []
    early, time_ms = shop.publish(6), str(int(time.time() * 1000) + 1)
    time.sleep(0.002)
    late, at = shop.publish(6), shop.events[0].position.at
    assert (shop.batch(endingTimestamp=time_ms), shop.batch(startingTimestamp=time_ms)) == (early, late)
    assert shop.batch(startingOffsets=str(at(2)), endingOffsets=str(at(4)), minPartitions="9") == [3, 4]
    with pytest.raises(SettingsError, match="after the last stamp"):
        shop.batch(endingOffsets=str(at(13)))
    with pytest.raises(SettingsError, match="before the start"):
        shop.batch(startingOffsets="latest", endingOffsets=str(at(4)))
    impatient = SourceOptions.parse(shop.options | {"kafkaConsumer.pollTimeoutMs": "8000"}, is_stream=False)
    with pytest.raises(SequencerUnavailable, match="No progress"):
        list(read_range(impatient, at(12), at(13)))


def test_deleted_events_fail_a_query_unless_allowed_and_deleted_stamps_always_do(shop):
    every = [g for count in (1, 1, 6) for g in shop.publish(count)]
    start = str(shop.events[0].position.at(0))
    shop.delete(shop.topics[0], 1)
    with pytest.raises(EventsLost, match="failOnDataLoss=false"):
        shop.batch(startingOffsets=start)
    assert shop.batch(startingOffsets=start, failOnDataLoss="false") == shop.batch() == every[1:]
    shop.delete(f"{shop.domain}.stamps", 1)
    with pytest.raises(EventsLost, match="Stamps deleted"):
        shop.batch(startingOffsets=start, failOnDataLoss="false")
    assert shop.batch() == every[2:]
