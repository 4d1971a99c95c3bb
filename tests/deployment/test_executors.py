"""The sequencer on several executors, which fail in each stage of a trigger of several cuts."""

import os
import signal
from contextlib import ExitStack, contextmanager, suppress

import psutil
import pytest
from deployment.jobs import QUICK, ROOT, TOTALORDER, Job, output_of
from deployment.servers import HOST
from fault_injection.stage_daemon import FOLDER, held
from harness.spark_job import assert_equals_engine, read_log
from harness.spark_shared import settings_for

import totalorder as to
from totalorder.local.java import SHORT_RUN

pytestmark = [pytest.mark.broker, pytest.mark.spark]
STAMPS_PARTITIONS = 4
BACKLOG = 600
"""Enough events for several triggers of several cuts."""


class Driver(Job):
    """A sequencer with a cluster of its own."""

    def __init__(self, domain, folder, master, *more):
        self.events = folder / f"events-{len(list(folder.glob('events-*')))}"
        self.events.mkdir()
        spark = {
            "executor.extraJavaOptions": SHORT_RUN,
            "python.daemon.module": "fault_injection.stage_daemon",
            "eventLog.enabled": "true",
            "eventLog.dir": self.events,
            "eventLog.compress": "false",
            "eventLog.rolling.enabled": "false",
        }
        super().__init__(
            *(TOTALORDER, "sequence", "--verbose", *domain.flags, "--topics", ",".join(domain.topics), *QUICK),
            *("--checkpoint-dir", f"file://{folder}/checkpoint", "--master", master, "--max-events-per-batch", 50),
            *(f"--spark=spark.{name}={value}" for name, value in spark.items()),
            *more,
        )

    def count(self, event):
        """Return how often Spark's event log has this event."""
        return sum(path.read_text().count(f'"Event":"SparkListener{event}"') for path in self.events.glob("app-*"))

    def executors(self):
        found = []
        for child in psutil.Process(self.pid).children(recursive=True):
            with suppress(psutil.Error):
                found += [child] if any("CoarseGrainedExecutorBackend" in word for word in child.cmdline()) else []
        return found

    def kill(self):
        """Kill the executors and their Python workers too, as in the failure of a machine."""
        descendants = psutil.Process(self.pid).children(recursive=True) if self.running else []
        for process in reversed(descendants):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        super().kill()


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv(FOLDER, str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests/support"), prepend=os.pathsep)
    monkeypatch.setenv("SPARK_LOCAL_IP", HOST)
    return tmp_path


@contextmanager
def backlog_held_in(stage, domain, job, folder):
    """Publish a backlog, and hold one of its tasks in a stage. Yields the id of that task's executor."""
    with held(folder, stage) as executor:
        domain.publish(BACKLOG)
        job.until(f"a task has reached {stage}", executor)
        yield executor()


@contextmanager
def backlog_being_written(domain, job, folder, broker):
    """Publish a backlog, and freeze the broker while the tasks of one trigger write to it."""
    try:
        with backlog_held_in("stamp", domain, job, folder):
            os.kill(broker.pid, signal.SIGSTOP)
            finished = job.count("StageCompleted")
        job.until("the batches are stamped", lambda: job.count("StageCompleted") > finished)
        sent = sum(executor.cpu_times().user for executor in job.executors())
        job.until("the writing tasks have run", lambda: sum(one.cpu_times().user for one in job.executors()) > sent + 1)
        yield
    finally:
        os.kill(broker.pid, signal.SIGCONT)


def until_stamped(domain, job):
    """Wait until a subscriber has all events, and the job has committed a batch with the last."""
    with domain.subscriber() as subscriber:
        domain.receive(subscriber, job)
    newest = domain.received[-1][0]
    job.until("the batch is committed", lambda: any(int(one["g"].split("..")[-1]) >= newest for one in batches(job)))


def batches(job):
    return [line for line in job.logged("batch") if line["events"]]


def settings_of(domain, folder):
    given = {"topics": domain.topics, "stamps_partitions": STAMPS_PARTITIONS}
    return settings_for(domain.name, domain.servers, folder / "checkpoint", **given)


def check_order(domain, folder):
    """Check the stamps against one task, and that a reader of the stamps has the subscriber's order."""
    log = read_log(settings_of(domain, folder))
    assert len(log.events()) == domain.sent
    assert_equals_engine(settings_of(domain, folder), log)
    with to.Reader(domain.topics, domain=domain.name, bootstrap_servers=domain.servers, start="earliest") as reader:
        read = [reader.poll(60) for _ in range(domain.sent)]
    assert [(event.g, int(event.value)) for event in read] == domain.received


@pytest.mark.timeout(900)
def test_a_backlog_is_stamped_on_all_executors_although_one_is_killed(domain, folder):
    with Driver(domain, folder, "local-cluster[2,2,1024]") as job:
        domain.pass_events(job)
        job.until("both executors have joined", lambda: job.count("ExecutorAdded") == 2)
        with backlog_held_in("stamp", domain, job, folder) as executor:
            os.kill(executor, signal.SIGKILL)
        until_stamped(domain, job)
    assert job.count("ExecutorRemoved") >= 1
    assert max(line.get("cuts", 1) for line in batches(job)) == 4
    check_order(domain, folder)


def dynamic_allocation(**settings):
    settings |= {"enabled": "true", "shuffleTracking.enabled": "true"}
    return [f"--spark=spark.dynamicAllocation.{name}={value}" for name, value in settings.items()]


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_executors_of_a_backlog_are_released_after_it(domain, folder):
    options = dynamic_allocation(minExecutors=1, executorIdleTimeout="15s")
    # A garbage collection in the driver would release the executor too.
    options += ["--spark=spark.driver.memory=3g", f"--spark=spark.driver.extraJavaOptions={SHORT_RUN} -Xms3g -Xmn2g"]
    with Driver(domain, folder, "local-cluster[2,2,1024]", *options) as job:
        domain.pass_events(job)
        while job.count("ExecutorAdded") < 2 or max(line.get("cuts", 1) for line in batches(job)) <= 4:
            assert domain.sent < 20 * BACKLOG, "dynamic allocation adds an executor, and it gets cuts"
            domain.publish(BACKLOG)
            until_stamped(domain, job)

        job.until("an executor is released", lambda: job.count("ExecutorRemoved"))
        domain.publish(BACKLOG)
        until_stamped(domain, job)
    check_order(domain, folder)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_one_order_through_added_and_killed_executors_and_drivers(domain, folder, broker):
    options = dynamic_allocation(initialExecutors=2, minExecutors=2, executorIdleTimeout="1h")
    options += ["--spark=spark.deploy.maxExecutorRetries=-1"]
    cluster = (domain, folder, "local-cluster[4,1,1024]", *options)

    with Driver(*cluster) as job:
        domain.pass_events(job)
        job.until("the first executors have joined", lambda: job.count("ExecutorAdded") >= 2)
        while job.count("ExecutorAdded") < 4 or max(line.get("cuts", 1) for line in batches(job)) <= 4:
            assert domain.sent < 20 * BACKLOG, "dynamic allocation adds executors, and they get cuts"
            domain.publish(BACKLOG)
            until_stamped(domain, job)

        for stage in ("tally", "fold", "stamp"):
            with backlog_held_in(stage, domain, job, folder) as executor:
                os.kill(executor, signal.SIGKILL)
            until_stamped(domain, job)
        with backlog_being_written(domain, job, folder, broker):
            min(job.executors(), key=psutil.Process.create_time).kill()
        until_stamped(domain, job)
        assert job.count("ExecutorRemoved") >= 4

        with backlog_being_written(domain, job, folder, broker):
            job.kill()
    partly = read_log(settings_of(domain, folder)).batches()
    assert max(partly) > batches(job)[-1]["batch"], "the killed driver has written a part of its trigger"

    with Driver(*cluster) as first, ExitStack() as stack:
        first.until_ready()
        until_stamped(domain, first)
        replayed = batches(first)[0]
        last = partly.get(replayed["batch"] + replayed["cuts"] - 1, {})
        assert len(last) < STAMPS_PARTITIONS, "it has not written all of the last batch"

        with backlog_held_in("stamp", domain, first, folder):
            second = stack.enter_context(Driver(domain, folder, "local[2]", "--spark=spark.default.parallelism=4"))
            second.until_ready()
            until_stamped(domain, second)
        first.until("the first driver has ended", lambda: not first.running)
        assert "Another driver has taken over the checkpoint" in "".join(first.lines)
        domain.pass_events(second)
        until_stamped(domain, second)
    check_order(domain, folder)

    tables = ("--tables", folder / "tables")
    output_of(TOTALORDER, "lineage", *domain.flags, *tables, "--until-caught-up", *QUICK)
    output_of(TOTALORDER, "audit", *tables)
    counted = output_of(TOTALORDER, "sql", *tables, "SELECT concat(count(DISTINCT g), ' events') FROM deliveries")
    assert f"{domain.sent} events" in counted
