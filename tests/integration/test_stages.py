"""The stages and tasks of a trigger: one task for a lone cut, and a task for each cut of a backlog."""

import os
from collections import Counter

import pytest
from harness.spark_job import assert_equals_engine, read_log, records
from harness.spark_process import uncommit
from harness.spark_shared import settings_for
from waiting import wait_until

from totalorder.bench.harness.load import publish_backlog
from totalorder.errors import Error
from totalorder.jobs.spark.worker_errors import WorkerFailure
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.sequencer.wire.control import Subscribe, encode_request
from totalorder.streaming.driver import cuts_per_trigger, startup
from totalorder.streaming.query.output import Record
from totalorder.streaming.query.stages import write_partitions
from totalorder.streaming.runner import Sequencer
from totalorder.streaming.source.settings import SourceSettings

pytestmark = [pytest.mark.broker, pytest.mark.spark]
BOUND_S = 150.0


def tasks_of(spark, group):
    """Return the number of tasks in each stage of each of a query's jobs.

    A job's group is the run id of its query. Spark forgets the older stages of a session that has had many.
    """
    tracker = spark.sparkContext.statusTracker()
    jobs = [job for at in sorted(tracker.getJobIdsForGroup(group)) if (job := tracker.getJobInfo(at)) is not None]
    stages = [[tracker.getStageInfo(stage) for stage in sorted(job.stageIds)] for job in jobs]
    return [tuple(stage.numTasks for stage in of_job) for of_job in stages if all(of_job)]


def cached_rdds(spark):
    """Return the ids of the cached RDDs. Earlier tests leave Delta's in the shared session."""
    return set(spark.sparkContext._jsc.getPersistentRDDs())


def until_stamped(sequencer, events):
    wait_until(lambda: sequencer.wait(0) or sequencer.processed.events >= events, "all events", bound_s=BOUND_S)


@pytest.mark.usefixtures("no_snapshots")
@pytest.mark.parametrize(
    "operator", ["transformWithState", pytest.param("applyInPandasWithState", marks=pytest.mark.long)]
)
def test_a_backlog_gets_a_task_for_each_cut_and_a_lone_cut_one_task(
    operator, broker, spark, new_topic, unique_name, tmp_path, monkeypatch
):
    monkeypatch.setattr(startup, "choose_operator", lambda _: operator)
    monkeypatch.setattr(cuts_per_trigger, "count_tasks", lambda _: 4)
    topics, servers = (new_topic("a", partitions=2), new_topic("b")), broker.bootstrap_servers
    given = {"topics": topics, "topic_by": "key", "max_events_per_batch": 10}
    settings = settings_for(unique_name("stages"), servers, tmp_path, **given)
    keys = [f"k{number * number % 7}" for number in range(36)]
    request = Subscribe(id="s", generation=1, nonce="n", topics=("k0", "k1", "k4"), lease_s=0, stamps_ends={})

    with Sequencer(settings, spark=spark) as sequencer, kafka_clients.producer(servers) as producer:
        producer.send(settings.own_topics.control, key=b"s", value=encode_request(request), partition=0).get(30)
        producer.send(topics[0], key=b"k1", value=b"v").get(30)
        until_stamped(sequencer, 1)
        assert set(tasks_of(spark, str(sequencer.query.runId))) == {(1,)}

    publish_backlog(servers, topics, keys)
    batches, cached = [], cached_rdds(spark)
    sequencer = Sequencer(settings, spark=spark)
    sequencer.on_batch.append(batches.append)
    with sequencer:
        until_stamped(sequencer, len(keys))
        assert tasks_of(spark, str(sequencer.query.runId)) == [(1,), (4, 2)], "the operator, then stamping and writing"
        assert sum(progress.numInputRows for progress in sequencer.query.recentProgress) == len(keys)
        assert cached_rdds(spark) <= cached, "the events are released"
    assert [batch.cuts for batch in batches] == [4] * 4

    uncommit(tmp_path)
    with Sequencer(settings, spark=spark) as sequencer:
        until_stamped(sequencer, len(keys))
    log = read_log(settings)
    copies = Counter(one.batch for one in log.stamped if one.partition == 0)
    assert [copies[batch.figures["batch"]] for batch in batches] == [2] * 4
    assert len(log.events()) == 1 + len(keys)
    assert_equals_engine(settings, log)


def test_a_writing_task_leaves_no_gap_after_a_rejected_record(broker, new_topic, tmp_path):
    topic = new_topic("stamps")
    source = SourceSettings.of(settings_for("d", broker.bootstrap_servers, tmp_path, topics=("a",)), "folder")
    values = [b"first", os.urandom(2_000_000), b"third"]

    with pytest.raises(WorkerFailure, match=f"could not be written to {topic}"):
        write_partitions(source, [Record(topic, 0, value) for value in values])
    write_partitions(source, [Record(topic, 0, b"of the next task")])
    assert [record.value for record in records(broker.bootstrap_servers, topic)] == [b"first", b"of the next task"]


@pytest.mark.long
def test_nothing_is_written_if_a_later_cut_stops_the_job(broker, spark, new_topic, unique_name, tmp_path, monkeypatch):
    monkeypatch.setattr(cuts_per_trigger, "count_tasks", lambda _: 4)
    given = {"topics": (new_topic("a"),), "topic_by": "key", "max_events_per_batch": 10}
    settings = settings_for(unique_name("stages"), broker.bootstrap_servers, tmp_path, **given)
    publish_backlog(broker.bootstrap_servers, settings.topics, ["k"] * 35 + [None])

    with pytest.raises(Error, match=r"Unroutable events: 1 have .*@35"), Sequencer(settings, spark=spark) as sequencer:
        until_stamped(sequencer, 35)
    assert not read_log(settings).stamped

    with Sequencer(settings.model_copy(update={"unroutable": "skip"}), spark=spark) as sequencer:
        until_stamped(sequencer, 35)
    assert len(read_log(settings).events()) == 35
