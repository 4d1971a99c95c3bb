"""Tests the source as pyspark calls it. Rows that it passes directly must give the same batch as a worker's read."""

import io
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from builders.event_topics import whole
from harness.source_driver import Driver
from harness.spark_job import read_cuts
from kafka import KafkaProducer
from pyspark.sql.datasource import InputPartition
from pyspark.sql.pandas.serializers import ArrowStreamSerializer
from pyspark.sql.streaming import python_streaming_source_runner
from pyspark.sql.types import BinaryType, StructField, StructType
from waiting import wait_until

from totalorder.errors import StateError
from totalorder.jobs.reading.chunk import Chunk
from totalorder.jobs.spark.worker_errors import WorkerFailure
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.streaming.checkpoint.domain_record import RecoveryPoint
from totalorder.streaming.checkpoint.mailbox import SourceMailbox
from totalorder.streaming.checkpoint.offset_log import BatchEnd
from totalorder.streaming.source.batches import CHUNK
from totalorder.streaming.source.datasource import CutReader, CutSource, TaskPartition
from totalorder.streaming.source.prefetch import MAX_EVENTS
from totalorder.streaming.source.rows import chunks_of, encode_plan
from totalorder.streaming.source.settings import SourceSettings

pytestmark = pytest.mark.broker
NewTopic = Callable[..., str]
Offset = dict[str, Any]
runner: Any = python_streaming_source_runner


@pytest.fixture(scope="module")
def producer(broker: LocalBroker) -> Iterator[KafkaProducer]:
    with kafka_clients.producer(broker.bootstrap_servers) as found:
        yield found


class Source:
    """A stream reader, as it runs on the driver's machine."""

    def __init__(self, driver: Driver, logged_end=None) -> None:
        driver.handover.give_logged_end(json.dumps(logged_end))
        self.settings = SourceSettings.of(driver.settings, str(driver.handover.folder))
        self.reader = CutReader(self.settings)

    def next(self, start: Offset) -> Offset:
        ends: list[Offset] = []

        def moved() -> bool:
            ends.append(self.reader.latestOffset())
            return bool(ends[-1] != start)

        wait_until(moved, "a batch", bound_s=30)
        return ends[-1]

    def rows(self, start: Offset, end: Offset) -> tuple[list[InputPartition], list[bytes] | None]:
        partitions = self.reader.partitions(start, end)
        cached = self.reader.getCache(start, end)
        return partitions, None if cached is None else values(cached)


@pytest.fixture
def source(drive: Callable[..., Driver]) -> Iterator[Callable[[Driver], Source]]:
    made: list[Source] = []

    def make(driver: Driver, logged_end=None) -> Source:
        made.append(Source(driver, logged_end))
        return made[-1]

    yield make
    for each in made:
        each.reader.stop()


def values(batches: Iterator[pa.RecordBatch]) -> list[bytes]:
    return [value for batch in batches for value in batch.column(CHUNK).to_pylist()]


def offsets(found: list[Chunk]) -> list[tuple[str, int, int, int]]:
    return sorted(
        (*chunk.sources[source][::2], offset, crc)
        for chunk in found
        for source, offset, crc in zip(chunk.source.tolist(), chunk.offset.tolist(), chunk.crc.tolist(), strict=True)
    )


def read_by_a_worker(source: Source, partitions: list[InputPartition]) -> list[Chunk]:
    rows = [row for part in partitions for row in values(source.reader.read(part))]
    return [chunk for row in rows for chunk in chunks_of(row, source.settings)]


def publish(producer: KafkaProducer, topic: str, count: int) -> None:
    for number in range(count):
        producer.send(topic, value=b"%d" % number, partition=0)
    producer.flush(60)


def test_a_small_batch_is_handed_over_and_is_the_same_when_it_runs_again(
    drive: Callable[..., Driver],
    source: Callable[[Driver], Source],
    new_topic: NewTopic,
    producer: KafkaProducer,
) -> None:
    a = new_topic("a")
    driver = drive([a])
    first = source(driver)
    start = first.reader.initialOffset()
    publish(producer, a, 9)
    end = first.next(start)
    partitions, rows = first.rows(start, end)
    assert rows is not None
    assert b"{" not in rows[0][:5], "chunks, not a plan"
    found = [chunk for row in rows for chunk in chunks_of(row, first.settings)]
    assert 0 < len(offsets(found)) <= 9
    assert offsets(read_by_a_worker(first, partitions)) == offsets(found), "where Spark has lost the rows"
    again = source(driver)  # Spark only requests partitions from this one, with offsets from its log.
    partitions, rows = again.rows(start, end)
    (plan,) = rows
    assert offsets(list(chunks_of(plan, again.settings))) == offsets(found)
    assert offsets(read_by_a_worker(again, partitions)) == offsets(found)
    assert again.rows(end, end) == ([], None)
    assert first.rows(end, end) == ([], None), "nothing is left of the batch before"


def test_a_restarted_source_continues_from_the_log_and_refuses_another_start(drive, source, new_topic, producer):
    driver = drive([a := new_topic("a")])
    first = source(driver)
    start = first.reader.initialOffset()
    publish(producer, a, 1)
    logged = first.next(start)
    first.reader.stop()
    again = source(driver, logged)
    assert json.dumps(again.reader.latestOffset()) == json.dumps(logged)
    publish(producer, a, 1)
    end = again.next(json.loads(json.dumps(logged)))
    assert [row[2] for row in offsets(read_by_a_worker(again, again.rows(logged, end)[0]))] == [1]
    with pytest.raises(WorkerFailure, match="disagree about where cut 2 starts"):
        again.rows(start, end)


def whole_rows(found: list[Chunk]) -> list[list[Any]]:
    """Returns every field that the engine receives for each record."""
    rows = []
    for chunk in found:
        columns = (chunk.source, chunk.offset, chunk.timestamp_ms, chunk.crc, chunk.slice, chunk.topic)
        for source, *numbers, topic in zip(*(column.tolist() for column in columns), strict=True):
            rows.append([chunk.cut, *chunk.sources[source], *numbers, chunk.names[topic] if topic >= 0 else None])
    return sorted(rows)


def read_cold() -> None:
    """Runs in a new process with the settings and Spark's log entries, and prints the rows of each batch."""
    settings, ends = SourceSettings.decode(sys.argv[1]), json.loads(sys.argv[2])
    for start, end in ends:
        reader = CutReader(settings)
        rows = [row for part in reader.partitions(start, end) for row in part.rows]
        found = [chunk for row in rows for chunk in chunks_of(row, settings)]
        sys.stdout.write(json.dumps(whole_rows(found)) + "\n")
        reader.stop()


def test_the_same_log_of_sparks_gives_the_same_rows_from_a_cold_worker(
    drive: Callable[..., Driver], source: Callable[[Driver], Source], new_topic: NewTopic, producer: KafkaProducer
) -> None:
    """Compares slices, timestamps and names with those that warm processes read in the driver or in a worker."""
    a = new_topic("a", partitions=2)
    made = source(drive([a], topic_by="key", max_events_per_batch=30))
    ends, began_ms = [made.reader.initialOffset()], int(time.time() * 1000) - 10_000
    warm: list[list[list[Any]]] = []
    for number in range(6):
        for at in range(40):
            producer.send(a, key=b"key-%d" % (at % 7), value=b"%d" % at, partition=at % 2, timestamp_ms=began_ms + at)
            if at % 10 == 0:
                producer.flush(60)
        ends.append(made.next(ends[-1]))
        partitions, rows = made.rows(*ends[-2:])
        in_driver = [chunk for row in rows or () for chunk in chunks_of(row, made.settings)]
        warm.append(whole_rows(read_by_a_worker(made, partitions) if number % 2 else in_driver))
    pairs = list(pairwise(ends))[::-1]
    cold = subprocess.run(
        [sys.executable, "-c", "import test_datasource as t; t.read_cold()", made.settings.encode(), json.dumps(pairs)],
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(Path(__file__).parent), *sys.path])},
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    )
    assert [json.loads(line) for line in cold.stdout.splitlines()] == warm[::-1]
    assert all(warm)


def test_first_batch_after_recovery_carries_only_the_initial_state(
    drive: Callable[..., Driver], source: Callable[[Driver], Source], new_topic: NewTopic, producer: KafkaProducer
) -> None:
    a = new_topic("a")
    driver = drive([a])
    publish(producer, a, 9)
    begin = BatchEnd(cut=7, order=0, ends={0: (0,), 1: (4,)})
    record = replace(driver.handover.record(), recovered=RecoveryPoint(batch=5, begin=begin, seeds=("x",)))
    driver.handover.give_record(record)
    driver.handover.give_seed(b"state")
    first = source(driver)
    start = first.reader.initialOffset()
    assert start == begin.encode()
    assert first.reader.latestOffset() == start, "though there are records"
    partitions, rows = first.rows(start, start)
    assert (len(partitions), rows) == (1, [b"state"])
    end = first.next(start)
    assert end["cut"] == 8
    _, rows = first.rows(start, end)
    found = [chunk for row in rows or () for chunk in chunks_of(row, first.settings)]
    assert {offset for *_, offset, _ in offsets(found)} <= set(range(4, 9))
    assert source(driver).rows(start, end)[1][0] == b"state", "the first batch can also be one that was planned earlier"
    driver.handover.folder.joinpath("seed").unlink()
    again = source(driver)
    assert again.rows(start, start) == ([], None), "a checkpoint that has it is given none"


def test_a_large_batch_is_read_where_it_is_stamped(drive, source, new_topic, producer):
    a, b = new_topic("a"), new_topic("b")
    made = source(drive([a, b]))
    start = made.reader.initialOffset()
    for topic in (a, b):
        publish(producer, topic, MAX_EVENTS)
    partitions, (row,) = made.rows(start, made.next(start))
    every = [(topic, 0, number) for topic in sorted((a, b)) for number in range(MAX_EVENTS)]
    assert [row[:3] for row in offsets(read_by_a_worker(made, partitions))] == every
    assert len(row) < 1_000
    assert [row[:3] for row in offsets(list(chunks_of(row, made.settings)))] == every


@pytest.mark.parametrize(("tasks", "events", "cuts"), [(4, 100, 4), (8, 11, 1), (8, 16, 2), (99, 700, 64), (3, 100, 1)])
def test_a_backlog_gives_each_task_a_cut_while_half_of_one_waits(
    tasks, events, cuts, drive, source, new_topic, producer, monkeypatch
):
    asked = []
    monkeypatch.setattr(SourceMailbox, "read_on_executors", lambda _, __, plans: asked.append(plans) or plans)
    driver = drive([topic := new_topic()], max_events_per_batch=10)
    driver.handover.give_tasks(tasks)
    publish(producer, topic, events)
    made = source(driver)
    start = made.reader.initialOffset()
    end = made.next(start)
    assert len(read_cuts(driver.settings)) <= 1, "only the newest cut can be replaced"

    _, rows = made.rows(start, end)
    assert made.rows(start, end)[1] == rows
    found = [offsets(list(chunks_of(row, made.settings))) for row in rows]
    sizes = [len(cut) for cut in found]
    assert len(sizes) == cuts
    assert max(sizes) <= 10
    assert [row[2] for cut in found for row in cut] == list(range(sum(sizes)))
    assert list(read_cuts(driver.settings)) == list(range(1, len(sizes) + 1))
    assert asked == ([rows] if len(sizes) > 1 else []), "the executors read a trigger once"
    if asked:
        assert source(driver).rows(start, json.loads(json.dumps(end)))[1] == rows


def test_stamping_task_verifies_topic_ids_after_reading(
    drive: Callable[..., Driver], source: Callable[[Driver], Source], new_topic: NewTopic, producer: KafkaProducer
) -> None:
    a = new_topic("a")
    made = source(drive([a]))
    publish(producer, a, 3)
    plan = made.settings.plan(cut=1, topic_order=(), ranges=[whole(a, 0, 0, 3, topic_id="former")])
    with pytest.raises(StateError, match=f"Topic was deleted and recreated .*: {a}"):
        list(chunks_of(encode_plan(plan), made.settings))


def test_pyspark_itself_hands_the_rows_over(
    drive: Callable[..., Driver], source: Callable[[Driver], Source], new_topic: NewTopic, producer: KafkaProducer
) -> None:
    a = new_topic("a")
    made = source(drive([a]))
    start = made.reader.initialOffset()
    publish(producer, a, 3)
    end = made.next(start)
    asked, told = io.BytesIO(), io.BytesIO()
    for text in (start, end):
        runner.write_with_length(json.dumps(text).encode(), asked)
    asked.seek(0)
    schema = StructType([StructField(CHUNK, BinaryType())])
    runner.partitions_func(made.reader, CutSource({}), schema, 10_000, asked, told)
    told.seek(0)
    assert runner.read_int(told) == 1
    (partition,) = [runner.pickleSer._read_with_length(told)]
    assert isinstance(partition, TaskPartition)
    assert runner.read_int(told) == runner.NON_EMPTY_PYARROW_RECORD_BATCHES
    runner.read_int(told)
    rows = values(ArrowStreamSerializer().load_stream(told))
    assert offsets([chunk for row in rows for chunk in chunks_of(row, made.settings)]) == offsets(
        read_by_a_worker(made, [partition])
    )
    flags = io.BytesIO()
    runner.check_support_func(made.reader, flags)
    flags.seek(0)
    assert runner.read_int(flags) == runner.SUPPORTS_ADMISSION_CONTROL


def test_no_batch_is_planned_after_a_stop_request(drive, source, new_topic, producer) -> None:
    driver = drive([topic := new_topic()], max_events_per_batch=1)
    publish(producer, topic, 2)
    running = source(driver)
    end = running.next(running.reader.initialOffset())

    driver.handover.stop_requested.touch()
    assert running.reader.latestOffset() == end
