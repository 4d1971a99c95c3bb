"""The lineage job on a real broker, Spark and Delta."""

import os
import signal
import sys
import threading
import time
import tracemalloc
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from itertools import chain, count, repeat
from operator import itemgetter
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
from builders.lineage_log import Anew, CrashedHere, DomainWorld, MemoryTables, busy_world, run_once
from builders.odd_headers import NotUtf8
from chispa import assert_df_equality
from deltalake import DeltaTable as OutsideTable
from harness.lineage_kafka import KafkaWorld, assert_complete, created_topics, stored, unread_events
from harness.spark_process import SequencerProcess
from harness.spark_shared import settings_for
from kafka import KafkaAdminClient, TopicPartition
from models.reference import Change
from pyspark.sql import (
    DataFrame,
    SparkSession,
    functions as F,  # noqa: N812
)
from structlog.testing import capture_logs
from waiting import wait_until

import totalorder as to
from totalorder.errors import Contradiction, Error, EventsLost, PreflightFailed, SettingsError, StateError
from totalorder.jobs.spark.stall_detector import RESUMED, STALLED
from totalorder.jobs.spark.supplied import isolated
from totalorder.jobs.spark.watchdog import java_process
from totalorder.jobs.spark.worker_errors import error_from
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.sequencer.wire.cuts import Cut, encode_cut
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source
from totalorder.sinks import chunking, delta_api
from totalorder.sinks.audit.auditor import Auditor, choose
from totalorder.sinks.dedup import unseen
from totalorder.sinks.reading import source
from totalorder.sinks.reading.damage import AcceptedDamage
from totalorder.sinks.reading.events import EventLog
from totalorder.sinks.runner import Lineage, maintain
from totalorder.sinks.schema import TABLES
from totalorder.sinks.session import to_frame
from totalorder.sinks.settings import LineageSettings
from totalorder.sinks.tables import LineageTables, Stopped, compact
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.timeout(600)]


_NAMES = ("d.control", "a", "b", "c")
OF_WORLD: dict[str, Any] = {
    "domain": "d", "incarnation": 1, "sources": [Source(name, f"id-{name}", 0) for name in _NAMES]
}  # fmt: skip


MakeWorld = Callable[..., KafkaWorld]


@pytest.fixture
def make_world(
    broker: LocalBroker, kafka_admin: KafkaAdminClient, unique_name: Callable[[str], str], tmp_path: Path
) -> Iterator[MakeWorld]:
    with kafka_clients.producer(broker.bootstrap_servers) as producer:

        def make(build: Callable[..., DomainWorld] = busy_world, **settings: Any) -> KafkaWorld:
            domain = unique_name("lineage")
            world = build(**created_topics(kafka_admin, domain), **settings)
            # Directory names end up in SQL statements, so use one with special characters.
            return KafkaWorld(world, broker.bootstrap_servers, tmp_path / f"it's `{domain}` \"ü", producer)

        yield make


def assert_complete_in_spark(kafka: KafkaWorld, spark: SparkSession) -> None:
    """Check the same with Spark as the reader, for both types and rows."""
    expected = MemoryTables(kafka.world.domain)
    run_once(kafka.world, expected)
    for name, table in TABLES.items():
        wanted = to_frame(spark, expected.rows(name)).orderBy(*table.key).drop(*table.arrival)
        found = kafka.frame(spark, name).drop(*table.arrival)
        assert_df_equality(found, wanted, ignore_nullable=True, ignore_metadata=True)


def test_rows_after_an_empty_chunk_reach_spark(spark: SparkSession) -> None:
    rows = pa.table({"g": pa.chunked_array([[1], [], [2]], pa.int64())})
    assert [row["g"] for row in to_frame(spark, rows).collect()] == [1, 2]


def test_the_tables_match_the_log(make_world: MakeWorld, spark: SparkSession) -> None:
    kafka = make_world()
    kafka.push()
    lineage = kafka.run(spark, payload=True)
    assert (lineage.written.events, lineage.written.deliveries, lineage.written.answers) == (8, 11, 5)
    assert_complete(kafka)
    events = kafka.frame(spark, "events").where("read_crc32 = crc32 and event_time is not null")
    values = [bytes(row["payload"]) for row in events.select("payload").collect()]
    assert sorted(values) == sorted(value for of in kafka.world.events.values() for value in of)
    times = {row["batch_time"].timestamp() for row in stored(kafka.settings.tables, "batches")}
    assert times == {1_001, 1_002, 1_003, 1_004}
    for name, table in TABLES.items():
        comments = [(field.name, field.metadata["comment"]) for field in kafka.frame(spark, name).schema]
        assert comments == [(column.name, column.comment) for column in table.columns]
    assert query_of_the_page(kafka.settings.tables) == [
        {"subscriber": "r", "events": 6, "last": 12},
        {"subscriber": "s", "events": 5, "last": 12},
    ]


@pytest.mark.long
def test_the_named_query_counts_events_and_keeps_no_offsets_in_the_platforms_folder(make_world, spark, tmp_path):
    kafka = make_world()
    kafka.push()
    platform = isolated(spark, {"spark.sql.streaming.checkpointLocation": str(tmp_path / "queries")})
    query = kafka.run(platform)._query
    assert query.name == f"totalorder lineage {kafka.world.domain}"
    assert sum(progress.numInputRows for progress in query.recentProgress) >= 8 + 11
    assert not (tmp_path / "queries" / query.name).exists()


@pytest.mark.long
def test_an_event_whose_time_spark_cannot_hold_is_on_record_without_one(
    make_world: MakeWorld, spark: SparkSession
) -> None:
    """An example is nanoseconds instead of milliseconds. Kafka 4 itself rejects only future timestamps."""
    kafka = make_world()
    now_ms = time.time_ns() // 1_000_000
    kafka.times_ms = chain([-1_700_000_000_000_000_000, -1, -1_700_000_000_000_000], repeat(now_ms))
    kafka.push()
    kafka.run(spark, payload=True)
    events = kafka.frame(spark, "events").where("read_crc32 = crc32")
    rows = events.selectExpr("unix_millis(event_time) AS ms", "payload").collect()
    assert Counter(row["ms"] for row in rows) == {None: 1, -1: 1, -1_700_000_000_000_000: 1, now_ms: 5}
    assert sorted(bytes(row["payload"]) for row in rows) == sorted(chain(*kafka.world.events.values()))


@pytest.mark.long
def test_the_job_starts_its_query_again_after_a_refused_login(make_world, spark, monkeypatch):
    refusals, read = ["Too many connects"], source.headings

    def records(*arguments):
        if refusals:
            raise error_from(f"org.apache.kafka.common.errors.SaslAuthenticationException: {refusals.pop()}")
        return read(*arguments)

    kafka = make_world()
    kafka.push()
    monkeypatch.setattr(source, "headings", records)
    kafka.run(spark)
    assert not refusals
    assert_complete(kafka)


class Collected:
    """The size in bytes of each table that Spark has passed to Python."""

    def __init__(self, patched: pytest.MonkeyPatch, frames: type[DataFrame]) -> None:
        self.bytes: list[int] = []
        collect = frames.toArrow

        def spied(frame: DataFrame) -> pa.Table:
            found = collect(frame)
            self.bytes.append(found.nbytes)
            return found

        patched.setattr(frames, "toArrow", spied)


@pytest.mark.long
def test_values_and_records_of_any_size_come_in_parts(
    make_world: MakeWorld, spark: SparkSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One batch has forty 5 kB events, small events and one of 30 kB, with a memory limit of 20 kB."""
    kafka = make_world(DomainWorld)
    large = [b"%05d" % number * 1000 for number in range(40)]
    values = [*large, b"", b"small", b"x" * 30_000, *(b"%d" % number for number in range(30))]
    kafka.world.batch(Change("r", frozenset("ab")), *(("ab"[at % 2], value) for at, value in enumerate(values)))
    kafka.world.report(kafka.world.deliver("r", "ab"))
    kafka.push()
    monkeypatch.setattr(chunking, "AT_ONCE_BYTES", 20_000)
    collected = Collected(monkeypatch, type(spark.range(1)))
    assert kafka.run(spark, payload=True).written.events == len(values)
    assert len(collected.bytes) > 1, "no heading was too large for the first pass"
    assert max(collected.bytes) < 3 * 20_000
    assert_complete(kafka)
    found = OutsideTable(f"{kafka.settings.tables}/events").to_pyarrow_table()
    written = {(row["kafka_topic"], row["offset"]): row["payload"] for row in found.to_pylist()}
    sent = {(topic, offset): value for topic, of in kafka.world.events.items() for offset, value in enumerate(of)}
    assert written == sent


@pytest.mark.long
def test_recreated_topic_is_recorded_as_a_new_topic(
    make_world: MakeWorld, spark: SparkSession, kafka_admin: KafkaAdminClient
) -> None:
    """The new topic has records at all offsets of the deleted one."""
    kafka = make_world()
    kafka.push()
    old, name = kafka.world.ids[kafka.world.topics["a"]], kafka.world.topics["a"]
    new = kafka.make_anew("a", kafka_admin)
    assert new != old
    kafka.world.batch(Anew(topic="a", lost=2, topic_id=new), *(("a", b"new %d" % number) for number in range(4)))
    kafka.world.report(kafka.world.deliver("t", "a"))
    kafka.push()
    assert kafka.run(spark, payload=True).written.unread == 3
    assert_complete(kafka)
    assert_complete_in_spark(kafka, spark)
    events = kafka.frame(spark, "events").where(f"kafka_topic = '{name}'").orderBy("g")
    read = [(row["topic_id"], row["offset"], row["read_crc32"], row["payload"]) for row in events.collect()]
    assert read[:3] == [(old, offset, None, None) for offset in range(3)]
    assert [(topic_id, bytes(value)) for topic_id, _, _, value in read[3:]] == [
        (new, b"new %d" % number) for number in range(4)
    ]
    auditor = Auditor(spark.newSession(), kafka.settings.root)
    names = ("numbers", "content", "published", "taken-by-cut", "batches", "retired", "losses")
    *judged, lost = [auditor.ask(audit) for audit in choose(names)]
    assert {result.audit.name: result.rows for result in judged if result.verdict != "holds"} == {}
    assert [row[:8] for row in lost.rows] == [("with its topic", None, name, old, 0, 3, 4, 2)]


def test_records_of_a_topic_recreated_during_the_read_are_discarded(make_world: MakeWorld) -> None:
    """The topic may be recreated before the record metadata is read, or between that and the values."""
    kafka = make_world()
    kafka.push()
    events = unread_events(kafka)
    with closing(TopicAdmin(kafka.settings.of_sequencer())) as topics:
        name = kafka.world.topics["a"]
        facts = topics.facts(kafka.world.topics.values())
        other = facts | {name: replace(facts[name], topic_id="another")}
        for answers, has_checksum in (([facts, facts], True), ([facts, other], False), ([other, other], False)):
            log = EventLog(kafka.settings.of_sequencer(), [], partial(next_answer, iter(answers)), AcceptedDamage("d"))
            (filled,) = log.filled(events)
            rows = filled.to_pylist()
            assert {row["read_crc32"] is not None for row in rows if row["kafka_topic"] == name} == {has_checksum}
            assert {row["read_crc32"] is not None for row in rows if row["kafka_topic"] != name} == {True}


@pytest.mark.parametrize("payload", [False, pytest.param(True, marks=pytest.mark.long)])
def test_large_compressed_events_are_read_in_bounded_memory(make_world, payload):
    """They are 180 MB. Spark's Kafka source would hold them all."""
    kafka = make_world(DomainWorld)
    values = [b"x" * 900_000, b"small"] * 200
    kafka.world.batch(Change("r", frozenset("a")), *(("a", value) for value in values))
    with kafka_clients.producer(kafka.settings.bootstrap_servers, compression_type="zstd") as producer:
        KafkaWorld(kafka.world, kafka.settings.bootstrap_servers, Path(), producer).push()
    events, sizes = unread_events(kafka), []
    with closing(TopicAdmin(kafka.settings.of_sequencer())) as topics:
        log = EventLog(kafka.settings.of_sequencer(), ["payload"] * payload, topics.facts, AcceptedDamage("d"))
        tracemalloc.start()
        try:
            for part in log.filled(events):
                assert part.column("read_crc32").equals(part.column("crc32"))
                assert part.nbytes < 1.1 * chunking.AT_ONCE_BYTES
                sizes += pc.binary_length(part.column("payload")).to_pylist()
            assert tracemalloc.get_traced_memory()[1] < 120_000_000
        finally:
            tracemalloc.stop()
    assert sizes == [len(value) if payload else None for value in values]


@pytest.mark.parametrize("change", ["trimmed", "recreated", "odd header"])
def test_deleted_events_and_odd_headers_do_not_stop_the_job(make_world, kafka_admin, change):
    """The topic changes after the job has looked up its offsets. An odd header has a name that is not UTF-8."""
    kafka = make_world(DomainWorld)
    kafka.world.batch(Change("r", frozenset("a")), *(("a", b"%d" % number) for number in range(3)))
    name, servers = kafka.world.topics["a"], kafka.settings.bootstrap_servers
    with kafka_clients.producer(servers) as producer:
        for value in kafka.world.events[name]:
            producer.send(name, value, headers=[(NotUtf8("name"), b"")] if change == "odd header" else []).get(30)
    with closing(TopicAdmin(kafka.settings.of_sequencer())) as topics:
        facts = topics.facts([name])
    if change == "trimmed":
        kafka_admin.delete_records({TopicPartition(name, 0): 2})
    elif change == "recreated":
        kafka.make_anew("a", kafka_admin)
    log = EventLog(kafka.settings.of_sequencer(), ["payload"], lambda _: facts, AcceptedDamage("d"))
    (filled,) = log.filled(unread_events(kafka))
    expected = {"trimmed": [None, None, b"2"], "recreated": [None] * 3, "odd header": [b"0", b"1", b"2"]}
    assert filled.column("payload").to_pylist() == expected[change]


def next_answer(answers: Iterator[dict[str, TopicFacts]], _: object) -> dict[str, TopicFacts]:
    return next(answers)


def query_of_the_page(root: str) -> object:
    """Return the output of the example in docs/operations/lineage.md, which reads the tables without Spark."""
    page = (Path(__file__).resolve().parents[2] / "docs/operations/lineage.md").read_text(encoding="utf-8")
    said: list[object] = []
    exec(page.partition("```python\n")[2].partition("```")[0], {"ROOT": root, "print": said.append})
    return said[0]


def test_the_job_resumes_within_a_batch_and_after_crashes_between_tables(
    make_world: MakeWorld, spark: SparkSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first run ends within a batch and leaves changes without groups. The second leaves events without a batch."""
    kafka = make_world(max_part_bytes=1)
    whole = list(kafka.world.logs["stamps"])
    cut = max(at for at, record in enumerate(whole) if record.headers["part"] == b"1")
    for name, stamps in (("sequencing_groups", whole[:cut]), ("batches", whole)):
        kafka.world.logs["stamps"] = stamps
        kafka.push()
        with monkeypatch.context() as patched:
            die_before(name, patched)
            with pytest.raises(Error, match="CrashedHere"):
                kafka.run(spark)
    written = kafka.run(spark).written
    assert (written.events, written.repeated) == (0, 0)
    assert 0 < written.batches < 8
    assert_complete(kafka)


@pytest.mark.long
def test_a_crash_between_any_two_tables_heals(
    make_world: MakeWorld, spark: SparkSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    kafka = make_world()
    kafka.push()
    for name in ("cuts", "events", "batches", "subscriptions", "sequencing_groups", "deliveries"):
        with monkeypatch.context() as patched:
            die_before(name, patched)
            with pytest.raises(Error, match="CrashedHere"):
                kafka.run(spark)
    kafka.run(spark)
    assert_complete(kafka)


def die_before(table: str, patched: pytest.MonkeyPatch) -> None:
    """Make the job crash before it writes to `table`, after it has written the preceding tables."""
    commit, merge = LineageTables.commit, LineageTables.merge_groups

    def dying_commit(self: LineageTables, name: str, rows: Any) -> None:
        if name == table:
            raise CrashedHere(name)
        commit(self, name, rows)

    def dying_merge(self: LineageTables, intervals: Any) -> None:
        if table == "sequencing_groups" and intervals:
            raise CrashedHere(table)
        merge(self, intervals)

    patched.setattr(LineageTables, "commit", dying_commit)
    patched.setattr(LineageTables, "merge_groups", dying_merge)


@pytest.mark.long
def test_duplicate_records_are_written_once_and_must_be_identical(make_world: MakeWorld, spark: SparkSession) -> None:
    kafka = make_world()
    world = kafka.world
    kafka.push()
    kafka.run(spark)
    for effects in list(world.effects):
        world.send(effects)
    for kind in ("cuts", "receipts"):
        world.logs[kind] += list(world.logs[kind])
    kafka.push()
    again = kafka.run(spark).written
    assert (again.repeated, again.batches, again.events, again.answers, again.deliveries) == (8 + 5 + 11, 0, 0, 0, 0)
    assert again.cuts == 0
    assert kafka.frame(spark, "deliveries").count() == 11
    forged = tuple(replace(stamped, time_ms=7).sealed() for stamped in world.effects[0].stamps)
    world.send(replace(world.effects[0], stamps=forged, answers=()))
    kafka.push()
    with pytest.raises(Contradiction, match="the batches row for stamps_partition"):
        kafka.run(spark)


@pytest.mark.long
def test_running_job_follows_new_records_and_stops_on_request(make_world: MakeWorld, spark: SparkSession) -> None:
    kafka = make_world()
    kafka.push()
    with Lineage(kafka.settings, spark=spark) as lineage:
        wait_until(lambda: lineage.written.events == 8, "the first events are written", bound_s=120)
        kafka.world.batch(("a", b"9"))
        kafka.push()
        wait_until(lambda: lineage.written.batches == 10, "the last batch is written", bound_s=120)
        assert not lineage.wait(0)
        with pytest.raises(StateError, match="another lineage job"):
            Lineage(kafka.settings, spark=spark).start()
    assert lineage.wait(0)
    assert_complete(kafka)


@pytest.mark.long
def test_the_temporary_checkpoint_keeps_only_the_last_batches(make_world: MakeWorld, spark: SparkSession) -> None:
    kafka = make_world()
    kafka.push()
    temporary = Path(spark._jvm.System.getProperty("java.io.tmpdir"))
    earlier = set(temporary.glob("temporary-*"))
    with Lineage(kafka.settings, spark=spark) as lineage:
        for events in range(8, 13):
            wait_until(lambda events=events: lineage.written.events == events, "the batch is written", bound_s=120)
            kafka.world.batch(("a", b"9"))
            kafka.push()

        (checkpoint,) = set(temporary.glob("temporary-*")) - earlier
        assert list(checkpoint.glob("offsets/[0-9]*"))
        wait_until(lambda: not (checkpoint / "offsets/0").exists(), "the first batch is deleted")


@pytest.mark.long
def test_suspended_jvm_is_logged_and_tolerated_until_the_timeout(make_world: MakeWorld, spark: SparkSession) -> None:
    kafka, java = make_world(), java_process()
    assert java is not None
    kafka.push()
    settings = kafka.settings.model_copy(update={"standstill_timeout_s": 8})
    with capture_logs() as logs:

        def said(event: str) -> bool:
            return any(line["event"] == event for line in logs)

        # A thread that waits for the job blocks in a call to the JVM, and returns when the JVM resumes.
        lineage = Lineage(settings, spark=spark, on_abandoned=lambda _: os.kill(java, signal.SIGCONT))
        try:
            lineage.start()
            wait_until(lambda: lineage.written.events == 8, "it has written", bound_s=300)
            os.kill(java, signal.SIGSTOP)
            wait_until(lambda: said(STALLED), "the stall is logged", bound_s=60)
            os.kill(java, signal.SIGCONT)
            wait_until(lambda: said(RESUMED), "the job resumes", bound_s=60)
            os.kill(java, signal.SIGSTOP)
            stopped = rf"stalled for \d+ s in .*: Spark's JVM, process {java}, is stopped"
            with pytest.raises(Error, match=stopped):
                lineage.wait(300)
        finally:
            os.kill(java, signal.SIGCONT)
            lineage.stop()
    kafka.run(spark)
    assert_complete(kafka)


def test_one_of_two_drivers_without_a_lock_stops(spark: SparkSession, tmp_path: Path) -> None:
    one, other = (LineageTables(spark, str(tmp_path / "tables"), "d") for _ in range(2))
    one.open()
    other.open()
    memory = MemoryTables()
    run_once(busy_world(), memory)
    rows = memory.rows("deliveries")
    one.append("deliveries", rows.slice(0, 1))
    with pytest.raises(StateError, match="another lineage job writes to"):
        other.append("deliveries", rows.slice(1, 1))
    one.append("deliveries", rows.slice(2, 1))
    assert one.frame("deliveries").count() == 2
    with pytest.raises(StateError, match="is for domain d"):
        LineageTables(spark, str(tmp_path / "tables"), "another").open()
    with patch("totalorder.sinks.delta_api.is_table", return_value=False), pytest.raises(StateError, match="domain d"):
        LineageTables(spark, str(tmp_path / "tables"), "another").open()  # created just after its check


def test_the_jobs_use_no_private_class_of_delta() -> None:
    """Databricks has only the public ones, in io.delta."""
    root = Path(__file__).resolve().parents[2]
    files = [file for package in ("sinks", "streaming", "totalorder") for file in (root / package).rglob("*.py")]
    assert Path(delta_api.__file__).resolve() in files
    assert [file.name for file in files if b"jvm.org.apache.spark.sql.delta" in file.read_bytes()] == []


@pytest.mark.long
@pytest.mark.parametrize("policy", ["classic", "v2"])
def test_fencing_continues_after_the_jobs_commits_have_expired(spark, tmp_path, policy):
    """The transaction number is then only in a checkpoint of the Delta log. Only Spark reads a URI."""
    memory, root = MemoryTables(), f"file://{tmp_path}"
    run_once(busy_world(), memory)
    rows, table = memory.rows("deliveries"), f"delta.`{root}/deliveries`"
    idle, stale, new = (LineageTables(spark, root, "d") for _ in range(3))
    idle.open()
    idle.append("deliveries", rows.slice(0, 1))
    for change in (f"'delta.checkpointPolicy' = '{policy}'", "'delta.checkpointInterval' = '1'", "'a' = 'b'"):
        spark.sql(f"alter table {table} set tblproperties ({change})")

    def expire() -> None:
        *older, _ = sorted((tmp_path / "deliveries/_delta_log").glob("?" * 20 + ".json"))
        for file in older:
            file.unlink()

    expire()
    stale.open()
    idle.append("deliveries", rows.slice(1, 1))
    with pytest.raises(StateError, match="another lineage job"):
        stale.append("deliveries", rows.slice(2, 1))
    spark.sql(f"alter table {table} set tblproperties ('a' = 'c')")
    expire()
    new.open()
    new.append("deliveries", rows.slice(2, 1))
    with pytest.raises(StateError, match="another lineage job"):
        idle.append("deliveries", rows.slice(3, 1))
    assert new.frame("deliveries").count() == 3


@pytest.mark.parametrize(
    ("found", "error", "message"),
    [("notes", SettingsError, "has other files"), ("_delta_log", StateError, "another lineage job writes to")],
)
def test_a_location_with_files_but_no_table_is_refused(spark, tmp_path, found, error, message):
    """Another job's first commit starts with an empty log."""
    (tmp_path / "events" / found).mkdir(parents=True)
    with pytest.raises(error, match=message):
        LineageTables(spark, str(tmp_path), "d").open()


def test_one_of_two_drivers_racing_to_create_a_table_stops(spark: SparkSession, tmp_path: Path) -> None:
    """Repeat until the two really race for the first table. A late driver finds the table and has no conflict."""
    together = threading.Barrier(2, timeout=60)

    def refusal(root: Path) -> str:
        asked: list[int] = []

        def is_stopping() -> bool:
            if asked:
                return True
            asked.append(together.wait())
            return False

        with pytest.raises((Stopped, StateError)) as ended:
            LineageTables(spark, str(root), "d", is_stopping=is_stopping).open()
        return str(ended.value)

    with ThreadPoolExecutor(2) as threads:
        races = (sorted(threads.map(refusal, [tmp_path / str(turn)] * 2)) for turn in range(40))
        winner, loser = next((told for told in races if any(told)), ("", "they never met"))
    assert winner == ""
    assert "another lineage job writes to" in loser


@pytest.mark.parametrize(
    ("table", "changed", "differing"),
    [
        ("events", {"topic_id": None}, "topic_id"),
        (
            "batches",
            {"next_offsets": "ARRAY<STRUCT<kafka_topic:STRING,partition:INT,next_offset:BIGINT>>"},
            "next_offsets",
        ),
    ],
)
def test_tables_of_another_version_are_refused_and_left_as_they_are(
    spark: SparkSession, tmp_path: Path, table: str, changed: dict[str, str | None], differing: str
) -> None:
    """This includes differences inside a nested column."""
    found = spark.createDataFrame([], ", ".join(f"`{c.name}` {c.type}" for c in TABLES[table].columns))
    for name, kind in changed.items():
        found = found.drop(name) if kind is None else found.withColumn(name, F.lit(None).cast(kind))
    builder = found.select([name for name in TABLES[table].names if name in found.columns]).write.format("delta")
    builder.save(str(tmp_path / table))
    spark.sql(f"alter table delta.`{tmp_path / table}` set tblproperties ('totalorder.domain' = 'd')")
    with pytest.raises(
        StateError, match=f"{table} was written by another version of totalorder and differs in {differing}\\."
    ):
        LineageTables(spark, str(tmp_path), "d").open()


@pytest.mark.long
def test_times_beyond_python_s_and_a_root_of_two_lines(spark: SparkSession, tmp_path: Path) -> None:
    """A producer that writes microseconds instead of milliseconds gives timestamps in the year 58881."""
    memory, root = MemoryTables(), str(tmp_path / "two\n`lines`")
    run_once(busy_world(), memory)
    rows = memory.rows("events")
    far = pa.array([1_796_058_000_000_000_000 + at for at in range(len(rows))], pa.timestamp("us", "UTC"))
    rows = rows.set_column(rows.schema.get_field_index("event_time"), rows.schema.field("event_time"), far)
    tables = LineageTables(spark, root, "d")
    tables.open()
    tables.append("events", rows)
    (file,) = Path(root, "events").glob("*.parquet")
    (column,) = (one for one in pq.ParquetFile(file).schema if one.name == "event_time")
    assert (column.physical_type, column.logical_type.type) == ("INT64", "TIMESTAMP")
    read = pq.read_table(file).column("event_time").cast(pa.int64())
    assert sorted(read.to_pylist()) == far.cast(pa.int64()).to_pylist()
    query = "SELECT max(event_time), min(event_time) FROM events"
    columns, found = Auditor(spark.newSession(), root, sql=[query]).query(query)
    assert (len(columns), found) == (2, [("+58884-10-23 08:00:00.000007", "+58884-10-23 08:00:00")])


@pytest.mark.long
def test_startup_reads_the_tables_in_chunks(
    spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    memory, tables = MemoryTables(), LineageTables(spark, str(tmp_path), "d")
    run_once(busy_world(), memory)
    tables.open()
    tables.append("subscriptions", memory.rows("subscriptions"))
    tables.merge_groups(memory.intervals)
    (changes,), (groups,) = list(tables.changes()), list(tables.groups())
    monkeypatch.setattr(chunking, "AT_ONCE_BYTES", 250)
    parts = list(tables.changes())
    assert len(parts) > 1
    assert [row["g"] for part in parts for row in part.sort_by("g").to_pylist()] == sorted(
        changes.column("g").to_pylist()
    )
    parts = list(tables.groups())
    assert len(parts) > 1
    assert sorted(map(str, pa.concat_tables(parts).to_pylist())) == sorted(map(str, groups.to_pylist()))
    known = tables.known("subscriptions", memory.rows("subscriptions").slice(1, 2))
    assert sorted(known.column("g").to_pylist()) == memory.rows("subscriptions").column("g").to_pylist()[1:3]


@pytest.mark.long
def test_cuts_resume_at_a_key_cut_that_was_not_superseded(spark: SparkSession, tmp_path: Path) -> None:
    """Replay, step by step, a process that lost the race for Spark's log. The in-memory tables are the reference."""
    world, memory, tables = busy_world(), MemoryTables(), LineageTables(spark, str(tmp_path), "d")
    tables.open()
    last = world.cuts[-1]
    lost = Cut.of(**OF_WORLD, cut=4, begins=last.begins.tolist(), ends=(last.ends + 5).tolist(), looks=[])
    following = Cut.of(**OF_WORLD, cut=5, begins=last.ends.tolist(), ends=(last.ends + 1).tolist(), looks=[])
    for cut in (None, lost, following):
        if cut is not None:
            world.send_cut(encode_cut(cut, is_key=cut is lost))
        before = len(memory.rows("cuts"))
        run_once(world, memory)
        tables.append("cuts", memory.rows("cuts").slice(before))
        marks = tables.marks()
        found = {"newest_cut": marks.newest_cut, "cuts_offset": marks.cuts_offset, "cuts_end": marks.cuts_end}
        assert found == memory.cut_marks()
        assert marks.cuts_offset == 2
    assert marks.first_partitions == 0
    tables.append("batches", memory.rows("batches"))
    assert tables.marks().first_partitions == memory.marks().first_partitions > 0


@pytest.mark.long
def test_a_restart_resumes_at_the_same_point_with_and_without_spark(spark, tmp_path):
    """Only Spark reads a URI. The last batch is left out, as after a crash between two commits."""
    tmp_path /= "batch=7"  # not a partition directory
    memory, first = MemoryTables(), LineageTables(spark, str(tmp_path), "d")
    run_once(busy_world(), memory)
    last = max(memory.rows("events").column("batch").to_pylist())
    memory.tables["batches"] = memory.rows("batches").filter(pc.field("batch") < last)
    first.open()
    for name in ("cuts", "events", "batches", "subscriptions", "deliveries"):
        first.append(name, memory.rows(name))
    cuts, orphans = memory.rows("cuts"), memory.orphans()
    assert orphans
    changes = [row["g"] for row in memory.rows("subscriptions").to_pylist() if row["kind"] in ("granted", "ended")]
    local, remote = (LineageTables(spark, root, "d") for root in (str(tmp_path), f"file://{tmp_path}"))
    local.frame = lambda name: pytest.fail(f"Spark read the local table {name}")
    for tables in (local, remote):
        tables.open()
        assert tables.marks() == memory.marks()
        assert tables.orphans() == orphans
        assert sorted(pa.concat_tables(tables.changes()).column("g").to_pylist()) == changes
        assert unseen("cuts", tables.known("cuts", cuts.slice(1)), cuts) == cuts.slice(0, 1)
    local.append("cuts", cuts)
    with pytest.raises(StateError, match="another lineage job"):
        remote.append("cuts", cuts)


def test_a_stop_is_obeyed_between_two_tables(spark: SparkSession, tmp_path: Path) -> None:
    asked = iter([False, False, True])
    tables = LineageTables(spark, str(tmp_path), "d", is_stopping=lambda: next(asked))
    with pytest.raises(Stopped):
        tables.open()
    assert sorted(path.name for path in tmp_path.iterdir() if path.is_dir()) == ["batches", "events"]


@pytest.mark.long
def test_deleted_kafka_records_stop_the_job(
    make_world: MakeWorld, spark: SparkSession, kafka_admin: KafkaAdminClient
) -> None:
    kafka = make_world()
    with pytest.raises(PreflightFailed, match=r"has no topic nowhere\.cuts, nowhere\.grants, nowhere"):
        kafka.run(spark, domain="nowhere")
    kafka.push()
    kafka.run(spark)
    lost = kafka.world.batch(("a", b"9"))
    kafka.world.batch(("a", b"10"))
    kafka.push()
    stamps = TopicPartition(DomainTopics(domain=kafka.world.domain).stamps, lost.stamps[0].partition)
    kafka_admin.delete_records({stamps: 5})
    with pytest.raises(EventsLost, match="goes from batch 4 to 6"):
        kafka.run(spark)
    for value in (b"11", b"12", b"13"):
        kafka.world.batch(("a", value))
    kafka.push()
    kafka_admin.delete_records({TopicPartition(DomainTopics(domain=kafka.world.domain).cuts, 0): 8})
    with pytest.raises(EventsLost, match="goes from cut 6 to 9"):
        kafka.run(spark)
    receipts = TopicPartition(DomainTopics(domain=kafka.world.domain).receipts, 0)
    kafka.world.report(kafka.world.deliver("t", "a"))
    kafka.push()
    kafka_admin.delete_records({receipts: 4})
    with pytest.raises(EventsLost, match="Receipts are missing: Kafka has deleted"):
        kafka.run(spark)


@pytest.mark.long
def test_change_feed_time_travel_and_compaction(make_world: MakeWorld, spark: SparkSession) -> None:
    kafka = make_world()
    kafka.push()
    kafka.run(spark)
    kafka.world.batch(("a", b"9"), Change("r", frozenset("ab")))
    kafka.push()
    kafka.run(spark)
    path = f"{kafka.settings.tables}/events"
    versions = [row["version"] for row in OutsideTable(path).history()]
    before = spark.read.format("delta").option("versionAsOf", min(versions) + 1).load(path)
    assert before.count() == 8
    feed = spark.read.format("delta").option("readChangeFeed", "true").option("startingVersion", 2).load(path)
    assert [(row["_change_type"], row["n"]) for row in feed.collect()] == [("insert", 4)]
    groups = f"{kafka.settings.tables}/sequencing_groups"
    feed = spark.read.format("delta").option("readChangeFeed", "true").option("startingVersion", 2).load(groups)
    assert {row["_change_type"] for row in feed.collect()} == {"insert", "update_preimage", "update_postimage"}
    files = {name: (was, now) for name, was, now in compact(spark, kafka.settings.root, 0)}
    assert files["events"] == (2, 1)
    assert len(list(Path(path).glob("*.parquet"))) == 1
    kafka.world.batch(("b", b"10"))
    kafka.push()
    kafka.run(spark)
    assert_complete(kafka)
    with pytest.raises(SettingsError, match="Lineage table not found"):
        list(compact(spark, f"{kafka.settings.root}-none", 0))


def test_a_file_has_the_optional_columns_only_if_its_commit_uses_them(make_world, spark):
    def files(table):
        return [pq.read_metadata(path) for path in Path(kafka.settings.tables, table).glob("*.parquet")]

    kafka = make_world()
    kafka.push()
    kafka.run(spark)
    bare = kafka.world.deliver("t", "bc")
    kafka.world.report(replace(bare, replica_of="ledger", digest=bare.g, digest_sum=bare.g + 7))
    kafka.push()
    kafka.run(spark)

    assert sorted("digest" in file.schema.names for file in files("deliveries")) == [False, True]
    labelled = kafka.frame(spark, "deliveries").where("replica_of = 'ledger' AND digest = g AND digest_sum = g + 7")
    assert labelled.count() == len(bare)
    (events,) = files("events")
    assert "payload" not in events.schema.names
    assert events.row_group(0).column(events.schema.names.index("batch")).encodings == ("DELTA_BINARY_PACKED",)


def test_the_executors_build_the_rows_also_with_payloads_and_after_repeated_receipts(
    make_world: MakeWorld, spark: SparkSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    kafka, on_driver, append = make_world(), set(), LineageTables.append
    kafka.times_ms = count(first_ms := time.time_ns() // 1_000_000)
    kafka.world.report(again := kafka.world.deliver("s", "bc"))
    kafka.push()
    monkeypatch.setattr(LineageTables, "append", lambda *given: (on_driver.add(given[1]), append(*given)))
    assert kafka.run(spark, payload=True).written.repeated == len(again)
    kafka.world.report(replace(again, g=again.g + 1))
    kafka.push()
    written = kafka.run(spark).written

    assert (written.deliveries, written.unusable) == (0, 1)
    assert on_driver == TABLES.keys() - {"events", "deliveries"}
    assert_complete(kafka)
    events = [row for row in stored(kafka.settings.tables, "events") if row["crc32"] == row["read_crc32"]]
    assert sorted(round(row["event_time"].timestamp() * 1000) - first_ms for row in events) == list(range(8))


@pytest.mark.long
def test_the_job_proves_the_order_and_continues_after_retention(make_world: MakeWorld, spark: SparkSession) -> None:
    kafka = make_world(DomainWorld)
    world, settings = kafka.world, kafka.settings.model_copy(update={"audit": True})
    world.batch(Change("r", frozenset("ab")), Change("x", frozenset()), Change("y", frozenset()))

    def proven_after(rounds: range) -> tuple[int, int]:
        for number in rounds:
            world.batch(("a", b"1"), ("b", b"2"))
            world.report(world.deliver("r", "ab", first=2 * number + 1))
        kafka.push()
        with Lineage(settings, until_caught_up=True, spark=spark) as lineage:
            lineage.wait()
            lineage.check_audits()
        assert lineage.written.events == lineage.written.deliveries == 2 * len(rounds)
        assert (lineage.written.repeated, lineage.written.answers) == (0, 0 if rounds.start else 3)
        return lineage.audit.outcome.after_g, lineage.audit.proven_g

    assert proven_after(range(5))[1] == 13
    maintain(spark, settings, datetime.now(UTC))
    kept = {name: OutsideTable(f"{settings.tables}/{name}").to_pyarrow_table() for name in TABLES}
    assert sorted(kept["events"].column("g").to_pylist()) == [10, 11, 12, 13]
    assert sorted(kept["deliveries"].column("g").to_pylist()) == [8, 9, 10, 11, 12, 13]
    assert sorted(kept["subscriptions"].column("g").to_pylist()) == [1, 3]
    assert (min(kept["batches"].column("batch").to_pylist()), min(kept["cuts"].column("cut").to_pylist())) == (4, 5)
    assert proven_after(range(5, 7)) == (13, 17)
    auditor = Auditor(spark.newSession(), settings.root)
    assert {auditor.ask(audit).verdict for audit in choose(("numbers", "positions", "gaps"))} == {"holds"}
    assert auditor.query("SELECT max(proven_g) FROM proofs")[1] == [(17,)]


def test_the_lineage_of_a_real_job_and_a_real_subscriber(
    broker: LocalBroker,
    new_topic: Callable[..., str],
    unique_name: Callable[[str], str],
    spark: SparkSession,
    tmp_path: Path,
) -> None:
    topics, domain, servers = [new_topic("a"), new_topic("b")], unique_name("whole"), broker.bootstrap_servers
    job = settings_for(domain, servers, tmp_path / "state", topics=",".join(topics))
    active = SparkSession.active()
    spark = SparkSession(spark.sparkContext, spark.newSession()._jsparkSession, {"spark.executor.memory": "3g"})
    spark.conf.set("spark.sql.session.timeZone", "Asia/Tokyo")
    spark.conf.set("fs.example.key", "a credential")
    users = spark.conf.getAll
    with (
        Sequencer(job, spark=spark) as sequencer,
        to.Subscriber(topics, id="r", domain=domain, bootstrap_servers=servers, start_timeout_s=120) as subscriber,
        kafka_clients.producer(servers) as producer,
    ):
        for number in range(40):
            producer.send(topics[number % 2], value=b"%d" % number)
        producer.flush(30)
        delivered: list[tuple[str, int, int, int, int]] = []
        while len(delivered) < 40:
            event = subscriber.poll(60)
            assert event is not None
            subscriber.ack(event)
            delivered.append((event.kafka_topic, event.partition, event.offset, event.n, event.g))
        assert spark.conf.getAll == users, "the jobs leave the user's session as it is"
        assert sequencer.query._jsq.sparkSession().conf().get("fs.example.key") == "a credential"
    settings = LineageSettings(tables=str(tmp_path / "tables"), domain=domain, bootstrap_servers=servers, audit=True)
    with Lineage(settings, until_caught_up=True, spark=spark) as lineage:
        lineage.wait()
        lineage.check_audits()
        for own in (lineage._tables.frame("events").sparkSession, lineage.audit._evidence.spark()):
            assert own.conf.get("fs.example.key") == "a credential"
    assert spark.conf.getAll == users
    assert SparkSession.active() is active
    assert {result.verdict for result in lineage.audit.outcome.results} == {"holds"}
    assert lineage.audit.proven_g >= delivered[-1][-1]
    place = itemgetter("kafka_topic", "partition", "offset", "n", "g")
    assert list(map(place, stored(settings.root, "deliveries"))) == delivered
    assert [place(row) for row in stored(settings.root, "events") if row["crc32"] == row["read_crc32"]] == delivered
    (grant,) = (row for row in stored(settings.root, "subscriptions") if row["kind"] == "granted")
    assert (grant["subscriber"], sorted(grant["topics"])) == ("r", sorted(topics))


class LineageProcess(SequencerProcess):
    """`totalorder lineage`."""

    command: tuple[str, ...] = (str(Path(sys.executable).with_name("totalorder")), "lineage")


class CatchingUp(LineageProcess):
    """`totalorder lineage --until-caught-up`."""

    command = (*LineageProcess.command, "--until-caught-up")


@pytest.mark.long
def test_signal_stops_the_job_gracefully_and_it_reports_whether_it_caught_up(make_world: MakeWorld) -> None:
    kafka = make_world()
    kafka.push()
    flags = {name: getattr(kafka.settings, name) for name in ("domain", "bootstrap_servers", "tables")}
    with CatchingUp(**flags) as process:
        process.until("it opens the tables", lambda: process.logged("opening the tables"))
        assert process.terminate(signal.SIGINT) == 1  # even if pyspark has just installed its own handler
        assert "Lineage job stopped before it had caught up" in process.lines[-1]
        assert not process.logged("lineage ready"), "no query is started after a signal"
    with CatchingUp(**flags, batch_records=1) as process:
        process.until("the first batch is written", lambda: process.logged("batch"))
        assert process.terminate() == 1
        (*_, last), (ready,) = process.logged("batch"), process.logged("lineage ready")
        assert 0 < last["left"] < ready["left"]
        assert f"caught up: {last['left']} of {ready['left']} records are still to be read" in process.lines[-1]
        assert process.logged("lineage stopped")
    with CatchingUp(**flags) as process:
        assert process.wait() == 0
        (done,) = process.logged("caught up")
        assert 0 < done["events"] + done["answers"] + done["deliveries"] < 8 + 5 + 11
    assert_complete(kafka)


@pytest.mark.long
def test_continuous_job_exits_0_on_a_signal_and_1_if_its_jvm_dies(
    make_world: MakeWorld,
) -> None:
    kafka = make_world()
    kafka.push()
    flags = {name: getattr(kafka.settings, name) for name in ("domain", "bootstrap_servers", "tables")}
    with LineageProcess(**flags) as process:
        process.until("it runs", lambda: process.logged("lineage ready"))
        assert process.terminate() == 0
        assert not process.logged("caught up")
    with LineageProcess(**flags) as process:
        process.until("it runs", lambda: process.logged("lineage ready"))
        (java,) = process.java()
        os.kill(java, signal.SIGKILL)
        assert process.wait() == 1
        assert process.lines[-1].startswith("totalorder: Spark's JVM has exited"), process.lines[-1]
        assert not any("Traceback" in line for line in process.lines)
