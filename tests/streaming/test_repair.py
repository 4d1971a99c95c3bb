"""`totalorder topics repair`, the job's source and `status` on a real broker whose files are damaged."""

import json
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest
from harness.damaged_shop import Shop
from harness.log_damage import flip_bit, marker_types, truncate
from harness.spark_process import uncommit
from harness.stepped_job import SteppedJob
from kafka import TopicPartition
from waiting import wait_until

from totalorder.errors import Error
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.kafka_python.admin import set_topic_configs
from totalorder.local.broker import LocalBroker
from totalorder.local.cluster import LocalCluster
from totalorder.monitoring.damage import lost_histories
from totalorder.streaming.checkpoint.directory import read_checkpoint
from totalorder.streaming.driver import truncation_guard
from totalorder.streaming.driver.interim_sampler import InterimSampler
from totalorder.streaming.recovery import repair
from totalorder.streaming.runner import Sequencer
from totalorder.streaming.source.sampling.log_marks import LogMarks
from totalorder.streaming.standby import StandbySampler
from totalorder.subscriber import Subscriber

pytestmark = [pytest.mark.broker, pytest.mark.timeout(900)]
TEN = " ".join(f"o{offset}" for offset in range(10))


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr("totalorder.monitoring.observer.CONFIRM_S", 0.1)
    monkeypatch.setattr("totalorder.streaming.source.sampling.policy.FALL_S", 0.5)


def started(broker, domain, folder, orders=0, topic=None, **settings):
    """Returns a domain and its job, which has stamped the orders and stopped."""
    shop = Shop(broker.bootstrap_servers, domain, folder, orders=topic, **settings)
    with SteppedJob(shop.settings) as job:
        shop.publish(shop.orders, orders)
        job.catch_up()
    return shop, job


def run(job):
    with job:
        job.catch_up()


def while_running(job, call):
    with job, ThreadPoolExecutor(1) as threads:
        job.catch_up()
        result = threads.submit(call)
        wait_until(lambda: job.run_batch() and result.done(), "the call has returned", bound_s=120)
        job.catch_up()
        return result.result()


@contextmanager
def standing_by(shop):
    standby = StandbySampler(shop.settings.domain, shop.servers, {})
    thread = threading.Thread(target=standby.run)
    thread.start()
    try:
        yield standby
    finally:
        standby.request_stop()
        thread.join(60)


def until_sampled(standby, ends):
    """Waits until the slice log has these end offsets, by topic."""

    def sampled():
        writer = standby.writer
        return {at.topic: end for at, end in writer.ends().items()}.items() if writer else set()

    wait_until(lambda: sampled() >= ends.items(), "a sample", bound_s=120)


def files(job):
    return {path: path.read_bytes() for path in job.folder.rglob("*") if path.is_file()}


# --- truncation -------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def truncated(tmp_path_factory):
    """Domains whose orders went back from 10 records to 5. They share one restart of the broker."""
    with LocalBroker() as broker:
        names = ("new2", "new8", "killed", "unmarked", "standby", "unsaved")
        replicated = {"num_partitions": 1, "configs": {"min.insync.replicas": "2"}}
        domains = {name: started(broker, name, tmp_path_factory.mktemp(name), 10, replicated) for name in names}
        broker.stop()
        for shop, _ in domains.values():
            truncate(broker, shop.orders, 5)
            shop.broker = broker
        broker.start()
        yield domains


@pytest.mark.long
@pytest.mark.parametrize(("new", "after"), [(2, "p0 o11"), (8, "o11 o12 p0 o13")])
def test_a_truncation_costs_only_the_reused_offsets(truncated, new, after):
    shop, job = truncated[f"new{new}"]
    shop.publish(shop.orders, new, b"new")
    shop.publish(shop.payments, 1)
    command = f"totalorder topics repair {shop.orders} --partition 0"
    with pytest.raises(Error, match=f"Partition was truncated.*{command}"):
        Sequencer(shop.settings).start()
    (problem,) = shop.losses_in_status()
    assert command in problem
    assert ("ends at offset 7" if new == 2 else "offsets 5 to 9") in problem

    before = files(job)
    checked = shop.repair(shop.orders, "--partition", "0", "--check")
    assert f"{shop.orders}[0], offsets 5 to 10" in checked
    assert checked.startswith("The repair must write to your topic: 4 ") == (new == 2)
    assert ("kafka-python 2.0.2 and other clients" in checked) == (new == 2)
    assert files(job) == before

    assert shop.repair().splitlines()[0] == checked.splitlines()[0]
    assert marker_types(shop.broker, shop.orders) == ["commit"] * (4 if new == 2 else 0)
    shop.publish(shop.orders, 1, b"new")
    run(job)
    assert shop.order() == f"{TEN} 5-10 {after}"
    assert shop.losses_in_status() == []
    assert "no new damage" in shop.repair(shop.orders)
    shop.recover(check=True)

    with clients.consumer(shop.servers, isolation_level="read_uncommitted") as consumer:
        consumer.assign([TopicPartition(shop.orders, 0)])
        consumer.seek_to_beginning()
        assert [next(consumer).value for _ in range(6 + new)] == [b"old"] * 5 + [b"new"] * (new + 1)


@pytest.mark.long
def test_a_repair_can_be_interrupted_at_each_step_and_survives_a_recovery(truncated, monkeypatch):
    def fail(*_):
        raise Error("interrupted")

    shop, job = truncated["killed"]
    before = files(job)
    with monkeypatch.context() as patch:
        patch.setattr(TopicAdmin, "replicas", lambda *_: (1, 3))
        for arguments, code in ((["--check"], 0), ([], 1)):
            output = shop.repair(*arguments, code=code)
            assert f"{shop.orders}[0] has 1, and needs 2" in output
            assert "return each one as a record" in output
    assert (files(job), marker_types(shop.broker, shop.orders)) == (before, [])

    for owner, step in ((repair, "pad"), (repair.Repair, "_report"), (truncation_guard, "write_marks")):
        with monkeypatch.context() as patch:
            patch.setattr(owner, step, fail)
            assert "interrupted" in shop.repair(code=1)
        with pytest.raises(Error, match="totalorder topics repair"):
            run(job)
    shop.repair()
    assert "offsets 5 to 10" in shop.repair()
    assert marker_types(shop.broker, shop.orders) == ["commit"] * 6

    recovered = SteppedJob(shop.recover(check=False))
    for store in (job.store, recovered.store):
        assert [each[1:] for each in read_checkpoint(store, "").record.damaged] == [(5, 11, "truncated")]


@pytest.mark.long  # a rare option
def test_without_leader_epochs_the_operator_gives_the_offset(truncated, monkeypatch):
    monkeypatch.setattr(LogMarks, "marks", lambda *_: {})  # as in a slice log of release 0.6.0
    shop, job = truncated["unmarked"]
    job.store.remove(truncation_guard.FILE)
    assert "lost at least offsets 5 to 9" in shop.losses_in_status()[0]
    assert "--truncated-at OFFSET" in shop.repair(code=2)
    named = shop.orders, "--partition", "0", "--truncated-at"
    assert "Invalid --truncated-at" in shop.repair(*named, "7", code=2)

    shop.repair(*named, "5")
    shop.publish(shop.orders, 1)
    for _ in range(2):
        shop.repair(*named, "5")
    run(job)
    assert "no new damage" in shop.repair(*named, "5")
    assert shop.order() == f"{TEN} 5-10 o11"


@pytest.mark.long
def test_standbys_that_start_before_the_repair_do_not_enlarge_the_loss(truncated):
    shop, job = truncated["standby"]
    shop.publish(shop.orders, 8, b"new")
    for payments in (1, 2):
        with standing_by(shop) as standby:
            shop.publish(shop.payments, 1)
            until_sampled(standby, {shop.payments: payments})
        assert "offsets 5 to 10." in shop.repair("--check")

    shop.repair()
    with standing_by(shop) as standby:
        wait_until(lambda: standby._watch.truncated, "the standby has noticed", bound_s=120)
        run(job)
        shop.publish(shop.orders, 1)
        until_sampled(standby, {shop.orders: 14})
    assert shop.order() == f"{TEN} 5-10 p0 p1 o11 o12"


@pytest.mark.long
def test_a_job_whose_saved_offsets_miss_the_truncation_samples_no_new_record(truncated):
    shop, job = truncated["unsaved"]
    job.store.remove(truncation_guard.FILE)
    shop.publish(shop.orders, 8, b"new")
    with closing(truncation_guard.TruncationGuard(shop.settings, job.store)) as guard:
        guard.start(job.record, threading.Event())
        with closing(InterimSampler(shop.settings, guard, lambda: False)) as interim:
            interim.start(job.record)
            wait_until(lambda: not interim.is_running, "the driver stops sampling", bound_s=60)
    with pytest.raises(Error, match="lost offsets 5 to 9"):
        run(job)

    assert "offsets 5 to 10." in shop.repair()
    run(job)
    assert shop.order() == f"{TEN} 5-10 o11 o12"


@pytest.mark.long
def test_a_repair_writes_nothing_until_enough_replicas_are_in_sync(tmp_path):
    def in_sync():
        with closing(TopicAdmin(shop.settings)) as topics:
            return topics.replicas(shop.orders, 0)[0]

    with LocalCluster() as cluster:
        topic = {"assignments": {0: [1, 2]}, "configs": {"min.insync.replicas": "2"}}
        shop, job = started(cluster, "shop", tmp_path, 10, topic)
        cluster.wait_until_in_sync()
        cluster.node(2).stop()
        wait_until(lambda: in_sync() == 1, "the replica has left", bound_s=120)

        # All ten offsets have stamps, so the range ends after the partition, and needs one marker.
        named = shop.orders, "--partition", "0", "--truncated-at", "5", "--broker-timeout-s", "20"
        before = files(job)
        assert "has 1, and needs 2. Wait until" in shop.repair(*named, code=1)
        assert files(job) == before

        with clients.admin(shop.servers) as admin:
            set_topic_configs(admin, [shop.orders], {"min.insync.replicas": "1"}, check=False)
        wait_until(lambda: "Too few" not in shop.repair(*named, "--check"), "the config has changed", bound_s=120)
        shop.repair(*named)
        assert marker_types(cluster.node(1), shop.orders) == ["commit"]


@pytest.mark.long
def test_a_standby_leaves_out_a_truncated_partition_and_its_unstamped_start_is_kept(tmp_path):
    with LocalBroker() as broker:
        shop, job = started(broker, "shop", tmp_path, 2)
        with standing_by(shop) as standby:
            shop.publish(shop.orders, 8)
            until_sampled(standby, {shop.orders: 10, shop.payments: 0})
            wait_until(lambda: any(mark.end == 10 for mark in standby._watch.marks().values()), "the watch's sample")
            truncate(broker, shop.orders, 5)
            wait_until(lambda: standby._watch.truncated, "the standby has noticed", bound_s=120)
            assert "offsets 5 to 9" in shop.repair("--check")
            shop.publish(shop.orders, 8, b"new")
            shop.publish(shop.payments, 1)
            until_sampled(standby, {shop.orders: 10, shop.payments: 1})

            shop.repair()
            run(job)
            assert shop.order() == "o0 o1 o2 o3 o4 5-9 p0 o10 o11 o12"
            shop.publish(shop.orders, 1)
            until_sampled(standby, {shop.orders: 14, shop.payments: 1})


# --- corruption -------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("limit", [1_000, 4], ids=["slice", "divided"])
def test_corrupt_batches_before_stamping_are_skipped_in_order(broker, unique_name, tmp_path, limit):
    shop, job = started(broker, unique_name("shop"), tmp_path, max_events_per_batch=limit)
    first_ms = time.time_ns() // 1_000_000 - 1_000
    shop.publish(shop.orders, 8, times_ms=range(first_ms, first_ms + 16, 2))
    shop.publish(shop.payments, 8, times_ms=range(first_ms + 1, first_ms + 16, 2))
    for offset in (2, 5, 6):
        flip_bit(broker, shop.orders, offset)
    with pytest.raises(Error, match=r"offsets 2 to 2.*topics repair"):
        run(job)
    (problem,) = shop.losses_in_status()
    assert f"{shop.orders}[0], offsets 2 to 2" in problem
    with job:
        assert "Stop the job" in shop.repair(shop.orders, code=1)

    found = json.loads(shop.repair(shop.orders, "--json").splitlines()[-1])
    assert [(each["first_offset"], each["last_offset"]) for each in found["damaged"]] == [(2, 2), (5, 6)]
    with job:
        while "p7" not in shop.order():
            job.run_batch()
            shop.recover(check=True)
    order = shop.order().split()
    assert " ".join(each for each in order if "-" not in each) == "o0 p0 o1 p1 p2 o3 p3 o4 p4 p5 p6 o7 p7"
    assert " ".join(each for each in order if "p" not in each) == "o0 o1 2-2 o3 o4 5-6 o7"


def test_a_corrupt_batch_after_stamping_is_accepted_while_the_job_runs(broker, unique_name, tmp_path):
    shop, job = started(broker, unique_name("shop"), tmp_path)
    while_running(job, lambda: Subscriber([shop.orders], id="billing", **shop.where).close())
    shop.publish(shop.orders, 10)
    run(job)
    for offset in (2, 0):
        flip_bit(broker, shop.orders, offset)
        (problem,) = shop.losses_in_status()
        assert f"offsets {offset} to {offset}" in problem
        assert f"topics repair {shop.orders} --partition 0" in problem

    assert "The job has recorded the loss" in while_running(job, lambda: shop.repair(shop.orders))
    assert shop.losses_in_status() == []
    assert "no new damage" in shop.repair(shop.orders)
    assert shop.order() == TEN
    shop.recover(check=True)


@pytest.mark.long
def test_a_batch_that_is_stamped_but_not_committed_needs_a_recovery_first(broker, unique_name, tmp_path):
    shop, job = started(broker, unique_name("shop"), tmp_path, 3)
    uncommit(job.folder)
    flip_bit(broker, shop.orders, 2)
    assert "`totalorder recover`" in shop.repair(shop.orders, code=1)
    shop.settings = shop.recover(check=False)
    assert "offsets 2 to 2" in shop.repair(shop.orders, "--broker-timeout-s", "3")


def test_mistakes_are_refused_and_offsets_can_be_named(broker, unique_name, tmp_path):
    shop, job = started(broker, unique_name("shop"), tmp_path)
    shop.publish(shop.orders, 3)
    named = shop.orders, "--partition", "0", "--corrupt"
    for arguments, message in {
        (shop.settings.own_topics.stamps,): "Only event topics",
        (shop.orders, "--partition", "1"): "reads no events from",
        ("--partition", "0"): "needs a topic",
        (shop.orders, "--truncated-at", "0"): "needs a partition",
        ("--checkpoint-dir", str(tmp_path / "other")): "Checkpoint not found",
        (*named, "2-1"): "is not FIRST-LAST",
        (*named, "2-3"): "end before 3",
    }.items():
        assert message in shop.repair(*arguments, code=2)

    shop.repair(*named, "0-1")
    run(job)
    assert shop.order() == "0-1 o2"


# --- restores ---------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_after_a_restore_of_only_kafka_everyone_advises_a_recovery(tmp_path):
    with LocalBroker() as broker:
        shop, job = started(broker, "shop", tmp_path, 2)
        broker.stop()
        shutil.copytree(broker.data_dir, tmp_path / "backup")
        broker.start()
        shop.publish(shop.orders, 3)
        run(job)
        broker.stop()
        shutil.rmtree(broker.data_dir)
        shutil.copytree(tmp_path / "backup", broker.data_dir)
        broker.start()

        shop.publish(shop.orders, 5)
        job.store.remove(truncation_guard.FILE)
        with pytest.raises(Error, match=r"Kafka is older than the checkpoint.*`totalorder recover`"):
            Sequencer(shop.settings).start()
        assert "`totalorder recover`" in shop.losses_in_status()[0]
        assert "`totalorder recover`" in shop.repair(code=1)
        shop.recover(check=False)


def test_status_reports_a_position_after_the_end_of_the_stamps():
    positions = {"billing": SimpleNamespace(g=50, stamps={0: SimpleNamespace(offset=9)})}
    assert not list(lost_histories(positions, {TopicPartition("shop.stamps", 0): 9}))
    (sign,) = lost_histories(positions, {TopicPartition("shop.stamps", 0): 8})
    assert "billing has saved g 50" in sign.what
