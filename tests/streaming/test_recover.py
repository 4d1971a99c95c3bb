"""Tests rebuilding a checkpoint from a real broker, after the job was killed at any point."""

import random
import subprocess
import sys
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from builders.recovery_history import canonical
from harness.spark_job import read_log, records
from kafka import KafkaAdminClient, KafkaProducer, TopicPartition
from waiting import wait_until

from totalorder.cli.app import main
from totalorder.config import Settings, make_settings
from totalorder.errors import Contradiction, PreflightFailed, SettingsError, StateError
from totalorder.jobs.storage.files import LocalStore
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.log import reader as kafka_log
from totalorder.local.broker import LocalBroker
from totalorder.sequencer.batch import Batch, Row
from totalorder.sequencer.engine import EngineConfig, initial_state, step
from totalorder.sequencer.snapshot import SnapshotMark, encode_mark, encode_parts
from totalorder.sequencer.state import State, decode_cold, decode_hot, with_counts
from totalorder.sequencer.wire.control import (
    Claim,
    Renew,
    Retire,
    Skip,
    Subscribe,
    Unsubscribe,
    answer_key,
    claim_in,
    encode_answer,
    encode_claim,
    encode_request,
)
from totalorder.sequencer.wire.cuts import Cut, CutEncoder
from totalorder.sequencer.wire.key_pairs import SecretKey
from totalorder.sequencer.wire.signing import Signatures, Signer
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import WireRecord, encode_stamps
from totalorder.streaming.checkpoint.directory import RECORD, read_checkpoint, read_seed
from totalorder.streaming.checkpoint.domain_record import FIXED, DomainRecord
from totalorder.streaming.driver import claims, log_reader
from totalorder.streaming.driver.preflight import own_topics
from totalorder.streaming.driver.trimming import Trim, trim_control
from totalorder.streaming.recover import Report, recover, reshard
from totalorder.streaming.source.rows import seed_in

pytestmark = pytest.mark.broker
SETTLE_S = 0.05
OWNER = "lost"


class Job:
    """Simulates the lost job: writes cuts, responses and stamps for the keyed events of one topic.

    `cut` publishes events and the cut that covers them and any requests. `stamp` writes all or part of its batch.
    """

    def __init__(self, admin: KafkaAdminClient, producer: KafkaProducer, settings: Settings) -> None:
        self.settings, self.names, self._producer, self._admin = settings, settings.own_topics, producer, admin
        admin.create_topics(
            {
                made.name: {"num_partitions": made.partitions, "configs": dict(made.configs)}
                for made in own_topics(settings)
            }
        )
        admin.wait_for_topics(sorted(self.names.own()))
        topics = [self.names.control, *settings.topics]
        self.ids = {found["name"]: str(found["topic_id"]) for found in admin.describe_topics(topics)}
        self.sources = [Source(topic, self.ids[topic], part) for topic in topics for part in range(self._parts(topic))]
        fixed = {name: getattr(settings, name) for name in FIXED}
        self.config = EngineConfig(identity=OWNER, **fixed)
        self.state = initial_state(self.config)
        self.starts: dict[Source, int] = {}
        """The start offsets of the partitions that do not start at 0."""
        self.signatures: Signatures | None = None
        self._encoder = CutEncoder()
        self.cuts: list[Cut] = []
        self.rows: list[Row] = []
        self.time_ms = 10**12
        self.request(encode_claim(Claim(incarnation=1, owner=OWNER)))

    def _parts(self, topic: str) -> int:
        return 1 if topic == self.names.control else 2

    def _send(self, topic: str, value: bytes | None, partition: int, **more: object) -> tuple[int, int]:
        """Writes a record and returns its offset and timestamp."""
        sent = self._producer.send(topic, value=value, partition=partition, **more).get(30)
        return sent.offset, sent.timestamp

    def request(self, value: bytes) -> None:
        offset, timestamp_ms = self._send(self.names.control, value, 0)
        topic_id = self.ids[self.names.control]
        self.rows.append(Row(self.names.control, 0, offset, timestamp_ms, control=value, topic_id=topic_id))

    def subscribe(self, id_: str, generation: int, topics: Sequence[str], lease_s: int = 0) -> None:
        wanted = tuple(sorted(topics))
        request = Subscribe(
            id=id_, generation=generation, nonce="n", topics=wanted, lease_s=lease_s, stamps_ends={0: 1}
        )
        self.request(encode_request(request))

    def publish(self, keys: str) -> None:
        """Publishes one event per character. "-" stands for an event without a pub/sub topic."""
        (topic,) = self.settings.topics
        for at, key in enumerate(keys):
            value = b"%d" % at
            name = None if key == "-" else key.encode()
            offset, timestamp_ms = self._send(topic, value, at % 2, key=name, timestamp_ms=self.time_ms - at % 3)
            name_of = "" if key == "-" else key
            self.rows.append(
                Row(topic, at % 2, offset, timestamp_ms, name_of, zlib.crc32(value), topic_id=self.ids[topic])
            )

    def cut(
        self,
        keys: str = "",
        *,
        number: int | None = None,
        looks: Sequence[Sequence[tuple[int, int]]] = (),
        earlier: int = 0,
    ) -> Cut:
        """Publishes events, and then a cut that covers every record that is not in a cut yet."""
        self.publish(keys)
        before = dict(zip(self.cuts[-1].sources, self.cuts[-1].ends.tolist(), strict=True)) if self.cuts else {}
        begins = [before.get(source, self.starts.get(source, 0)) for source in self.sources]
        ends = list(begins)
        for row in self.rows:
            place = self.sources.index(Source(row.kafka_topic, row.topic_id, row.partition))
            ends[place] = max(ends[place], row.offset + 1)
        made = Cut.of(
            domain=self.settings.domain,
            incarnation=1,
            cut=number or len(self.cuts) + 1,
            sources=self.sources,
            begins=begins,
            ends=ends,
            looks=looks,
            topic_order=self.settings.topics,
        )
        self._wire(self.names.cuts, self._encoder.encode(replace(made, earlier=earlier)), 0)
        return made

    def _wire(self, topic: str, record: WireRecord, partition: int) -> None:
        self._send(topic, record.value, partition, headers=list(record.headers))

    def stamp(
        self,
        cut: Cut,
        *,
        answers: slice = slice(None),
        partitions: Sequence[int] = (0, 1),
        after_ms: int = 1000,
        version: int = 5,
    ) -> State:
        """Writes the batch's output and returns the resulting state."""
        self.time_ms += after_ms
        batch = Batch.of(self.time_ms, self.rows, cut=cut.cut, topic_order=cut.topic_order)
        state, done = step(self.state, batch, self.starts, signatures=self.signatures, stamps_version=version)
        for answer in done.answers[answers]:
            key = answer_key(answer)
            self._send(self.names.grants, encode_answer(answer), 0, key=key, timestamp_ms=self.time_ms)
        for one in done.stamps:
            for part in encode_stamps(one) if one.partition in partitions else ():
                self._wire(self.names.stamps, part, one.partition)
        return state

    def run(self, keys: str) -> None:
        """Runs a whole batch."""
        cut = self.cut(keys)
        self.state = self.stamp(cut)
        self.over(cut)

    def over(self, cut: Cut) -> None:
        self.cuts.append(cut)
        self.rows.clear()

    def ends_of(self, topic: str) -> dict[TopicPartition, int]:
        """Returns the end offsets of a topic."""
        with kafka_clients.consumer(self.settings.bootstrap_servers) as consumer:
            partitions = consumer.partitions_for_topic(topic)
            ends: dict[TopicPartition, int] = consumer.end_offsets([TopicPartition(topic, at) for at in partitions])
            return ends

    def tell(self, *, is_last: bool = True, keys: Sequence[str] = (), **more: object) -> SnapshotMark:
        """Writes a snapshot that was requested while idle. `is_last` means that nothing was written after it."""
        for part in encode_parts(self.state, 500):
            self._wire(self.names.state, part, 0)
        cut, ends = self.cuts[-1], tuple(self.ends_of(self.names.stamps).values())
        told: dict[str, Any] = {
            "domain": self.settings.domain,
            "incarnation": 1,
            "batch": self.state.hot.batch,
            "cut": cut.cut,
            "ends": dict(zip(cut.sources, cut.ends.tolist(), strict=True)),
            "starts": {},
            "topic_order": cut.topic_order,
            "stamps_begins": ends,
            "stamps_ends": ends if is_last else None,
            "keys": tuple(keys),
        }
        mark = SnapshotMark(**told | more)
        self._wire(self.names.state, encode_mark(mark), 0)
        return mark

    def expire(self) -> None:
        """Simulates retention removing all records from the stamps and cuts topics."""
        for topic in (self.names.stamps, self.names.cuts):
            self._admin.delete_records(self.ends_of(topic))


@pytest.fixture(scope="module")
def producer(broker: LocalBroker) -> Iterator[KafkaProducer]:
    with kafka_clients.producer(broker.bootstrap_servers) as made:
        yield made


@pytest.fixture
def begun(
    broker: LocalBroker,
    kafka_admin: KafkaAdminClient,
    producer: KafkaProducer,
    new_topic: Callable[..., str],
    unique_name: Callable[[str], str],
    tmp_path: Path,
) -> Job:
    """A job that has claimed the domain and planned no batch."""
    settings = make_settings(
        domain=unique_name("recover"),
        bootstrap_servers=broker.bootstrap_servers,
        topics=(new_topic("all", partitions=2, retention_ms="-1"),),  # The events are old.
        topic_by="key",
        stamps_partitions=2,
        keyframe_every=3,
        checkpoint_dir=str(tmp_path / "state"),
    )
    return Job(kafka_admin, producer, settings)


@pytest.fixture
def job(begun: Job) -> Job:
    """A job that has finished two batches."""
    begun.subscribe("r", 1, "ab")
    begun.run("abgab-")
    begun.subscribe("s", 1, "bg", lease_s=100)
    begun.request(b"junk")
    begun.run("gab")
    return begun


def recovered(settings: Settings) -> tuple[DomainRecord, State]:
    """Returns the recovered domain record and the initial state of the first batch."""
    store = LocalStore(Path(settings.checkpoint_dir))
    record = read_checkpoint(store, "here").record
    assert record is not None
    seed = seed_in(read_seed(store, record, "here"))
    state = with_counts(State(hot=decode_hot(seed.hot), cold=decode_cold(seed.cold)))
    assert state.cold.config.identity == record.identity
    return record, state


def assert_recovered(job: Job, state: State, end: Cut, report: Report) -> None:
    """Checks that recovery produced `state`, resumes after `end`, and left nothing missing on the broker."""
    record, found = recovered(job.settings)
    config = replace(state.cold.config, identity=record.identity, incarnation=2)
    assert canonical(found) == canonical(replace(state, cold=replace(state.cold, config=config)))
    assert record.beginning is not None
    assert (record.beginning.cut, record.incarnation) == (end.cut, report.incarnation) == (end.cut, 2)
    assert record.beginning.flat.tolist() == end.ends.tolist()
    assert claims.known(job.settings)[2].owner == record.identity
    log = read_log(job.settings)
    last = max(log.batches())
    assert last == report.batch == state.hot.batch
    assert set(log.batches()[last]) == {0, 1}
    assert max(answer.g for answer in log.answers) == state.hot.control_g


def test_recovery_after_complete_batches_restores_the_state(job: Job) -> None:
    report = recover(job.settings, settle_s=SETTLE_S)
    assert_recovered(job, job.state, job.cuts[-1], report)
    assert (report.topics, report.subscriptions, report.missing_stamps) == (3, 2, 0)


def test_cut_without_any_output_is_replanned(job: Job) -> None:
    job.subscribe("t", 1, "a")
    job.cut("abg")
    assert_recovered(job, job.state, job.cuts[-1], recover(job.settings, settle_s=SETTLE_S))


@pytest.mark.parametrize(
    ("answers", "partitions"),
    [
        (slice(None), [1]),  # Some of the stamps.
        (slice(1), [1]),  # Some of the stamps and some of the responses.
        (slice(0), [0, 1]),  # No responses. The job sends them first, but they can arrive last.
        (slice(2), [0, 1]),
        (slice(2), []),  # Only responses, which do not reveal the batch's time.
    ],
)
def test_the_last_batch_is_completed(job: Job, answers: slice, partitions: list[int]) -> None:
    job.subscribe("t", 1, "a")
    job.request(encode_request(Renew(id="s", generation=1, nonce="n")))
    job.request(encode_request(Unsubscribe(id="r", generation=2, nonce="n")))
    cut = job.cut("ab-ggab")
    expected = job.stamp(cut, answers=answers, partitions=partitions)
    report = recover(job.settings, settle_s=SETTLE_S)
    assert (report.missing_answers, report.missing_stamps) == (3 - len(range(*answers.indices(3))), 2 - len(partitions))
    assert_recovered(job, expected, cut, report)


def test_a_trigger_is_completed_up_to_its_last_written_batch(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of its six cuts, the partitions have two and four, and the grants one. The reader pauses the one that leads."""
    monkeypatch.setattr(log_reader, "_AHEAD", 1)
    monkeypatch.setattr(kafka_log, "_POLL_RECORDS", 1)
    job.time_ms += 1000
    states = []
    for at, partitions in enumerate([(0, 1), (0, 1), (1,), (1,), (), ()]):
        job.subscribe(f"t{at}", 1, "ag")
        cut = job.cut("ab-g", earlier=at)
        job.state = job.stamp(cut, answers=slice(at == 0), partitions=partitions, after_ms=0)
        job.over(cut)
        states.append(job.state)

    report = recover(job.settings, settle_s=SETTLE_S)
    assert (report.batch, report.missing_answers, report.missing_stamps) == (6, 3, 1)
    assert_recovered(job, states[3], job.cuts[-3], report)


def test_a_batch_that_was_begun_in_format_4_is_completed_in_that_format(job: Job) -> None:
    cut = job.cut("ab-ggab")
    expected = job.stamp(cut, partitions=[1], version=4)
    assert_recovered(job, expected, cut, recover(job.settings, settle_s=SETTLE_S))
    assert {one.version for one in read_log(job.settings).batches()[3].values()} == {4}


@pytest.mark.long
def test_check_writes_nothing_and_recovery_can_be_repeated(job: Job) -> None:
    cut = job.cut("ab-ggab")
    expected = job.stamp(cut, partitions=[1])
    before = [len(list(records(job.settings.bootstrap_servers, topic))) for topic in sorted(job.names.own())]
    looked = recover(job.settings, check=True)
    assert not Path(job.settings.checkpoint_dir).exists()
    after = [len(list(records(job.settings.bootstrap_servers, topic))) for topic in sorted(job.names.own())]
    assert before == after
    report = recover(job.settings, settle_s=SETTLE_S)
    assert report == looked
    assert_recovered(job, expected, cut, report)
    again = recover(job.settings.model_copy(update={"checkpoint_dir": f"{job.settings.checkpoint_dir}-2"}), settle_s=0)
    assert again == replace(report, incarnation=3, missing_answers=0, missing_stamps=0)


@pytest.mark.long
@pytest.mark.parametrize("check", [True, False])
def test_settings_that_leave_out_what_the_domain_reads_are_refused(job: Job, check: bool) -> None:
    """The job would refuse a checkpoint that was built with these settings."""
    job.run("ab")
    (topic,) = job.settings.topics
    others = job.settings.model_copy(update={"topics": ("other", "another")})
    with pytest.raises(StateError, match=f"missing from the settings: .* also reads {topic}.*--topics"):
        recover(others, check=check, settle_s=SETTLE_S)
    assert not (Path(job.settings.checkpoint_dir) / RECORD).exists()
    more = job.settings.model_copy(update={"topics": (topic, "another")})
    assert recover(more, check=check, settle_s=SETTLE_S).topics == 3


def test_topics_that_have_left_are_not_read_again(job: Job) -> None:
    """Covers a retired topic, and a topic that is no longer in the last cut."""
    (topic,) = job.settings.topics
    source = job.sources[-1]
    job.request(encode_request(Retire(id="x", nonce="n", topic=topic, topic_id="former", seen={0: 3})))
    job.run("a")
    del job.sources[1:]
    job.request(b"junk")
    cut = job.cut()
    job.state = job.stamp(cut)
    job.over(cut)
    recover(job.settings, settle_s=SETTLE_S)
    record, state = recovered(job.settings)
    assert [(found.name, found.topic_id, found.state) for found in record.topics] == [
        (topic, source.topic_id, "gone"),
        (topic, "former", "retired"),
    ]
    assert record.beginning is not None
    assert list(record.beginning.ends) == [0]
    assert len(state.cold.sources) == 2


def test_offsets_that_the_last_batch_skipped_are_not_read(job: Job, kafka_admin: KafkaAdminClient) -> None:
    """The records have expired. The batch is on one stamps partition and contains only the skip requests."""
    (topic,) = job.settings.topics
    job.publish("ab")
    lost = list(job.rows)
    for row in lost:
        where = {"topic": topic, "topic_id": row.topic_id, "partition": row.partition}
        job.request(encode_request(Skip(id="x", nonce="n", **where, begin=row.offset, end=row.offset + 1)))  # type: ignore[arg-type]
    cut = job.cut()
    kafka_admin.delete_records({TopicPartition(topic, row.partition): row.offset + 1 for row in lost})
    job.rows[:] = [row for row in job.rows if row not in lost]
    expected = job.stamp(cut, partitions=[1])
    assert_recovered(job, expected, cut, recover(job.settings, settle_s=SETTLE_S))


def test_recovery_uses_the_version_of_a_cut_that_was_stamped(job: Job) -> None:
    """A process died after publishing its cut, and the next one planned again. A losing process's cut came last."""
    job.cut("ab")
    ran = job.cut("ga")
    expected = job.stamp(ran, partitions=[0])
    job.publish("bbb")
    job.cut(number=ran.cut)
    assert_recovered(job, expected, ran, recover(job.settings, settle_s=SETTLE_S))


def test_recovery_uses_the_last_version_of_a_cut_if_several_match_the_output(job: Job) -> None:
    """Audits use the last version. The first version has a before b, in a separate slice."""
    job.subscribe("t", 1, "g")
    job.cut("ab", looks=[[(1, 1)]])
    ran = job.cut()
    expected = job.stamp(ran, partitions=[])
    assert_recovered(job, expected, ran, recover(job.settings, settle_s=SETTLE_S))


def test_last_batch_whose_events_changed_is_refused(job: Job) -> None:
    cut = job.cut("abg")
    job.rows[:] = [row._replace(crc=5) for row in job.rows]
    job.stamp(cut, partitions=[0])
    with pytest.raises(StateError, match=r"batch 3 was partly written, .* different result.*min\.compaction\.lag\.ms"):
        recover(job.settings, settle_s=SETTLE_S)
    assert not (Path(job.settings.checkpoint_dir) / RECORD).exists()


def test_history_before_a_snapshot_is_not_needed(job: Job) -> None:
    job.expire()
    with pytest.raises(StateError, match="has no cuts"):
        recover(job.settings, check=True)
    job.tell(is_last=False)
    job.run("bag")
    report = recover(job.settings, settle_s=SETTLE_S)
    assert_recovered(job, job.state, job.cuts[-1], report)
    assert report.snapshot == report.batch - 1


@pytest.mark.long
def test_a_trimmed_control_topic_still_allows_recoveries(job: Job) -> None:
    later_ms = 2**62
    with pytest.raises(StateError, match="no snapshot of incarnation 1"):
        trim_control(job.settings, before_ms=later_ms)
    for owner in (OWNER, "loser"):
        job.request(encode_claim(Claim(incarnation=1, owner=owner)))
    job.run("ab")
    job.tell(is_last=False)
    job.subscribe("t", 1, "a")
    job.request(encode_claim(Claim(incarnation=1, owner=OWNER)))  # No snapshot covers this one.
    job.run("bag")
    assert trim_control(job.settings, before_ms=0) == Trim(before=0, after=0, end=8)
    for check in (True, False):
        assert trim_control(job.settings, before_ms=later_ms, check=check) == Trim(before=0, after=4, end=8)
    assert trim_control(job.settings, before_ms=later_ms) == Trim(before=4, after=4, end=8)
    assert claims.known(job.settings)[1].owner == OWNER
    assert_recovered(job, job.state, job.cuts[-1], recover(job.settings, settle_s=SETTLE_S))
    with pytest.raises(StateError, match="no snapshot of incarnation 2"):
        trim_control(job.settings, before_ms=later_ms)


def test_trimming_keeps_the_owner_of_a_later_incarnation(job: Job) -> None:
    for incarnation, owner in ((2, "second"), (2, "second"), (1, OWNER), (4, "stray")):
        job.request(encode_claim(Claim(incarnation=incarnation, owner=owner)))
    job.state = replace(job.state, cold=replace(job.state.cold, config=replace(job.config, incarnation=2)))
    job.run("ab")
    job.tell(incarnation=2)
    assert trim_control(job.settings, before_ms=2**62).after == 5
    job.request(encode_claim(Claim(incarnation=3, owner="third")))
    assert {number: claim.owner for number, claim in claims.known(job.settings).items()} == {2: "second", 3: "third"}


def test_from_a_snapshot_the_last_batch_is_completed(job: Job) -> None:
    job.tell()
    job.expire()
    job.subscribe("t", 1, "a")
    cut = job.cut("ab-ggab")
    expected = job.stamp(cut, answers=slice(0), partitions=[1])
    report = recover(job.settings, settle_s=SETTLE_S)
    assert (report.missing_answers, report.missing_stamps) == (1, 1)
    assert_recovered(job, expected, cut, report)


def test_a_domain_that_slept_longer_than_stamps_are_kept_is_recovered_from_its_snapshot(job: Job) -> None:
    job.tell()
    job.expire()
    assert not list(records(job.settings.bootstrap_servers, job.names.cuts))
    report = recover(job.settings, settle_s=SETTLE_S)
    assert (report.snapshot, report.batch, report.missing_stamps) == (2, 2, 0)
    record, found = recovered(job.settings)
    assert found.hot.g == job.state.hot.g
    assert record.beginning is not None
    assert record.beginning.flat.tolist() == job.cuts[-1].ends.tolist()
    assert record.orders == (job.settings.topics,)
    assert [topic.name for topic in record.read_topics] == list(job.settings.topics)


@pytest.mark.parametrize("is_last", [True, False])
def test_deleted_stamps_after_a_snapshot_are_detected(job: Job, is_last: bool) -> None:
    """Recovery can detect this only from the offsets, because no records are left."""
    job.tell(is_last=is_last)
    job.run("b")
    job.expire()
    with pytest.raises(StateError, match=r"starts at offset \d+, but recovery needs it from offset \d+"):
        recover(job.settings, check=True)


def test_stale_duplicates_after_a_snapshot_do_not_affect_recovery(job: Job) -> None:
    job.tell()
    for record in list(records(job.settings.bootstrap_servers, job.names.stamps)):
        if dict(record.headers)["batch"] == b"1":
            job._send(job.names.stamps, record.value, record.partition, headers=record.headers)
    report = recover(job.settings, settle_s=SETTLE_S)
    assert (report.snapshot, report.batch, report.missing_stamps) == (2, 2, 0)
    assert_recovered(job, job.state, job.cuts[-1], report)


def test_an_older_snapshot_stands_in_for_one_that_is_of_no_use(job: Job) -> None:
    job.tell(is_last=False)
    job.expire()
    job.run("bag")
    told: list[str] = []
    state = job.state
    job.state = replace(state, hot=replace(state.hot, g=state.hot.g + 1))
    job.tell()
    job.state = replace(state, hot=replace(state.hot, digests=dict.fromkeys(state.hot.digests, "f" * 32)))
    job.tell()
    job._send(job.names.state, b"{}", 0, headers=[("kind", b"mark"), ("version", b"1")])
    job.state = state
    report = recover(job.settings, settle_s=SETTLE_S, say=told.append)
    assert report.snapshot == 2
    assert len([text for text in told if "skipping the snapshot of batch 3" in text]) == 2
    assert_recovered(job, state, job.cuts[-1], report)


def test_only_the_newest_snapshot_marks_are_kept_in_memory(job: Job) -> None:
    """A client with write access to the state topic must not be able to exhaust recovery's memory with marks."""
    told = [job.tell(keys=[str(number)]) for number in range(5)]
    assert log_reader.marks(job.settings, 3) == told[:1:-1]


def test_a_snapshot_that_ends_elsewhere_than_its_cut_is_not_used(job: Job) -> None:
    ends = dict(zip(job.cuts[-1].sources, job.cuts[-1].ends.tolist(), strict=True))
    job.tell(ends={source: end + (source.partition == 1) for source, end in ends.items()})
    said = []
    report = recover(job.settings, settle_s=SETTLE_S, say=said.append)
    assert any("ends differently in Kafka and the snapshot" in line for line in said)
    assert report.snapshot == 0
    assert_recovered(job, job.state, job.cuts[-1], report)


def test_a_domain_of_before_snapshots_is_recovered_from_its_first_batch(job: Job) -> None:
    job._admin.delete_topics([job.names.state])
    wait_until(lambda: job.names.state not in job._admin.list_topics(), "the topic is deleted")
    report = recover(job.settings, settle_s=SETTLE_S)
    assert report.snapshot == 0
    assert_recovered(job, job.state, job.cuts[-1], report)


def test_start_offsets_come_from_the_first_cut(begun: Job, kafka_admin: KafkaAdminClient) -> None:
    """Another process planned that cut first and died. Partitions that are added later start at 0."""
    begun.publish("abgab")
    for row in begun.rows:
        if row.kafka_topic != begun.names.control:
            begun.starts[Source(row.kafka_topic, row.topic_id, row.partition)] = row.offset + 1
    begun.rows = [row for row in begun.rows if row.kafka_topic == begun.names.control]
    begun.cut("a")  # This cut is never run.
    begun.subscribe("r", 1, "ab")
    begun.run("ab")
    (topic,) = begun.settings.topics
    kafka_admin.create_partitions({topic: 3})
    begun.sources.append(Source(topic, begun.ids[topic], 2))
    begun.run("gab")
    report = recover(begun.settings, settle_s=SETTLE_S)
    assert report.snapshot == 0
    assert sorted(begun.starts.values()) == [2, 3]
    assert recovered(begun.settings)[0].starts == begun.starts
    assert_recovered(begun, begun.state, begun.cuts[-1], report)


def test_recovery_without_the_first_cut_is_refused(job: Job, kafka_admin: KafkaAdminClient) -> None:
    job._encoder = CutEncoder()  # A new process starts with a key cut.
    job.run("ab")
    kafka_admin.delete_records({TopicPartition(job.names.cuts, 0): 2})
    with pytest.raises(StateError, match="no longer starts with cut 1"):
        recover(job.settings, settle_s=SETTLE_S)


def test_fully_deleted_stamps_are_detected_without_cuts_and_grants(begun: Job, kafka_admin: KafkaAdminClient) -> None:
    """There are no subscriptions, and the cuts outlived the stamps. The domain must not be mistaken for a new one."""
    begun.run("ab")
    begun.run("ba")
    kafka_admin.delete_records({at: end for at, end in begun.ends_of(begun.names.stamps).items() if at.partition == 1})
    with pytest.raises(StateError, match=r"stamps\[1\] starts at offset \d+, but recovery needs it"):
        recover(begun.settings, settle_s=SETTLE_S)
    kafka_admin.delete_records(begun.ends_of(begun.names.stamps))
    with pytest.raises(StateError, match=r"stamps\[0\] starts at offset \d+, but recovery needs it"):
        recover(begun.settings, settle_s=SETTLE_S)


def test_domain_with_only_a_claim_cannot_be_recovered(begun: Job) -> None:
    with pytest.raises(StateError, match=r"has no cuts\. Either domain .* never stamped anything"):
        recover(begun.settings, check=True)


@pytest.mark.long
def test_a_directory_that_holds_a_checkpoint_and_other_settings_are_refused(job: Job) -> None:
    job.run("abgabgabgabgabg")
    for name, value in (("min_subscriptions", 2), ("keyframe_every", 5), ("topic_by", "topic")):
        with pytest.raises(StateError, match=name):
            recover(job.settings.model_copy(update={name: value}), check=True)
    with pytest.raises(PreflightFailed, match=r"partition count: .* has 2 and must have 3"):
        recover(job.settings.model_copy(update={"stamps_partitions": 3}), check=True)
    assert sum(claim_in(found.value) is not None for found in records(
        job.settings.bootstrap_servers, job.names.control
    )) == 1  # fmt: skip
    recover(job.settings, settle_s=SETTLE_S)
    with pytest.raises(PreflightFailed, match="already has a checkpoint"):
        recover(job.settings, settle_s=SETTLE_S)


@pytest.mark.spark
@pytest.mark.timeout(900)
@pytest.mark.long
def test_a_checkpoint_at_a_uri_is_written_through_spark(job: Job, tmp_path: Path) -> None:
    def recovering(uri: str) -> subprocess.CompletedProcess[str]:
        settings = job.settings
        command = [str(Path(sys.executable).with_name("totalorder")), "recover", "--checkpoint-dir", uri]
        command += ["--domain", settings.domain, "--bootstrap-servers", settings.bootstrap_servers]
        command += ["--topics", settings.topics[0], "--topic-by", "key", "--keyframe-every", "3"]
        command += ["--stamps-partitions", "2", "--master", "local[1]"]
        return subprocess.run(command, capture_output=True, text=True, timeout=250, check=False)

    refused = recovering("nowhere://bucket/state")
    assert refused.returncode == 2, refused.stderr
    assert "Spark cannot access nowhere://bucket/state: No FileSystem" in refused.stderr
    assert "Traceback" not in refused.stderr
    made = recovering((tmp_path / "state").as_uri())
    assert made.returncode == 0, made.stderr
    assert f"Recovered into {(tmp_path / 'state').as_uri()}, as incarnation 2" in made.stdout
    assert recovered(job.settings)[1].hot.g == job.state.hot.g
    again = recovering((tmp_path / "state").as_uri())
    assert again.returncode == 1
    assert "already has a checkpoint" in again.stderr


def test_output_of_a_second_writer_is_refused(job: Job) -> None:
    job.time_ms += 1
    cut = job.cut("ab")
    job.stamp(cut)
    job.stamp(cut, partitions=[0])
    with pytest.raises(Contradiction, match="twice"):
        recover(job.settings, check=True)


def test_damaged_or_missing_initial_state_is_refused(job: Job) -> None:
    recover(job.settings, settle_s=SETTLE_S)
    seed = Path(job.settings.checkpoint_dir) / "seed-0"
    text = seed.read_text()
    for damaged in (text[:-4], "?" + text[1:], random.Random(1).choice("AB") + text[1:] + "AAAA"):
        seed.write_text(damaged)
        with pytest.raises(StateError, match=r"is damaged: .*/seed-0"):
            recovered(job.settings)
    seed.unlink()
    with pytest.raises(StateError, match=r"is missing: .*/seed-0"):
        recovered(job.settings)


# --- reshard ----------------------------------------------------------------------------------------------------------


def with_more(job: Job, **more: object) -> Settings:
    return job.settings.model_copy(update={"stamps_partitions": 6} | more)


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_reshard_completes_the_last_batch_before_splitting(job: Job, tmp_path: Path, has_snapshot: bool) -> None:
    if has_snapshot:
        job.tell()
    digests = job.stamp(job.cut("ab"), partitions=[1]).hot.digests
    assert reshard(with_more(job), settle_s=SETTLE_S).missing_stamps == 1
    assert [end for _, end in sorted(job.ends_of(job.names.stamps).items())] == [3, 3, 0, 0, 0, 0]
    assert len(job.ends_of(job.names.positions)) == 2, "ids keep their partitions"
    again = with_more(job, checkpoint_dir=str(tmp_path / "again"))
    reshard(again, settle_s=SETTLE_S)  # As if the first run was killed before it wrote its checkpoint.
    for record, state in (recovered(job.settings), recovered(again)):
        assert record.fixed["stamps_partitions"] == 6
        assert state.hot.digests == {at: digests[at % 2] for at in range(6)}


def test_a_reshard_that_is_refused_or_only_checked_leaves_the_old_checkpoint_its_domain(job: Job) -> None:
    reshard(with_more(job), check=True)
    with pytest.raises(SettingsError, match="has 2 stamps partitions, which cannot be split into 3"):
        reshard(with_more(job, stamps_partitions=3))
    with pytest.raises(StateError, match="topic_by"):
        reshard(with_more(job, topic_by="topic"), settle_s=SETTLE_S)
    assert claims.known(job.settings).keys() == {1}
    assert len(job.ends_of(job.names.stamps)) == 2


@pytest.mark.long
@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        ("reshard --stamps-partitions 2 --check", 0, "The domain's 2 stamps partitions stay"),
        ("reshard", 2, "needs the new number of stamps partitions"),
        ("recover --stamps-partitions 4", 1, "stamps has 2 and must have 4"),
        (
            "reshard --stamps-partitions 4 --check",
            0,
            "The domain's 2 stamps partitions would be split into 4",
        ),
    ],
)
def test_splitting_requires_an_explicit_reshard(
    job: Job, capsys: pytest.CaptureFixture[str], words: str, code: int, said: str
) -> None:
    settings = job.settings
    flags = ["--domain", settings.domain, "--bootstrap-servers", settings.bootstrap_servers, "--topic-by", "key"]
    flags += ["--topics", settings.topics[0], "--keyframe-every", "3", "--checkpoint-dir", settings.checkpoint_dir]
    with pytest.raises(SystemExit) as ended:
        main([*words.split(), *flags])
    assert said in " ".join("".join(capsys.readouterr()).split())
    assert ended.value.code == code


def test_tenant_request_from_before_its_key_was_added_stays_refused(begun: Job, tmp_path: Path) -> None:
    pair, domain = SecretKey(id="s", raw=b"p" * 32), begun.settings.domain
    for nonce, keys in (("early", ("k" * 32,)), ("later", ("k" * 32, pair.public.line))):
        begun.signatures = Signatures(keys=keys, domain=domain)
        request = Subscribe(id="s", generation=1, nonce=nonce, topics=("a",), lease_s=0, stamps_ends={})
        begun.request(encode_request(request, Signer(key=pair.line, domain=domain, signer="s")))
        begun.run("a")
    begun.run("a")
    (file := tmp_path / "keys").write_text("\n".join(keys))
    report = recover(begun.settings.model_copy(update={"control_key_file": str(file)}), settle_s=SETTLE_S)
    assert_recovered(begun, begun.state, begun.cuts[-1], report)


@pytest.mark.long
@pytest.mark.parametrize("command", ["recover", "reshard"])
def test_former_key_verifies_only_requests_that_were_already_answered(begun: Job, tmp_path: Path, command: str) -> None:
    """The job dies before it writes the rejection to the grants topic, and no stamp reveals the rejection."""
    settings, old, new = begun.settings, "o" * 32, "n" * 32
    for key, id_ in ((old, "early"), (new, "late")):
        begun.signatures = Signatures(keys=(key,), domain=settings.domain)
        request = Subscribe(id=id_, generation=1, nonce="n", topics=("a",), lease_s=0, stamps_ends={})
        begun.request(encode_request(request, Signer(key=old, domain=settings.domain, signer=id_)))
        (tmp_path / id_).write_text(key)
        if key == old:
            begun.run("a")
    state = begun.stamp(begun.cut("a"), answers=slice(0))
    flags = ["--domain", settings.domain, "--bootstrap-servers", settings.bootstrap_servers, "--topic-by", "key"]
    flags += ["--topics", settings.topics[0], "--keyframe-every", "3", "--checkpoint-dir", settings.checkpoint_dir]
    flags += ["--stamps-partitions", "2", "--control-key-file", str(tmp_path / "late")]
    with pytest.raises(SystemExit) as ended:
        main([command, *flags, "--former-key-file", str(tmp_path / "early")])
    assert not ended.value.code
    subscriptions = recovered(settings)[1].cold.subscriptions
    assert subscriptions == state.cold.subscriptions
    assert {"early", "late"} & subscriptions.keys() == {"early"}


@pytest.mark.parametrize(
    ("present", "former", "said"),
    [
        (None, "o" * 32, "Former keys were given without current keys"),
        ("n" * 32, "short", "former_key_file .* must be 32 to 512"),
        ("n" * 32, "", "former_key_file .* has no key"),
    ],
)
def test_former_keys_that_are_of_no_use_are_refused_before_anything_is_claimed(
    job: Job, tmp_path: Path, present: str | None, former: str, said: str
) -> None:
    (tmp_path / "present").write_text(present or "")
    (tmp_path / "former").write_text(former)
    settings = job.settings.model_copy(update={"control_key_file": present and str(tmp_path / "present")})
    with pytest.raises(SettingsError, match=said):
        recover(settings, former_key_file=str(tmp_path / "former"))
    assert claims.known(settings).keys() == {1}
