"""The checkpoint and the lineage tables on an S3-compatible server."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from deployment.jobs import QUICK, TOTALORDER, Domain, Job, output_of
from deployment.servers import BOUND_S, S3, bucket_at, forbidding, s3

from totalorder import Subscriber

pytestmark = [pytest.mark.spark, pytest.mark.long, pytest.mark.timeout(2400), pytest.mark.may_skip("needs SeaweedFS")]


@pytest.fixture(scope="module")
def bucket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3]:
    with s3(tmp_path_factory.mktemp("s3")) as started:
        yield started


def test_a_wrong_secret_exits_2_with_its_cause() -> None:
    refusal = "<Error><Code>SignatureDoesNotMatch</Code><Message>Wrong signature</Message></Error>"
    with forbidding(refusal) as port, bucket_at(port) as bucket:
        command = [TOTALORDER, "audit", "--incremental", "--tables", f"{bucket.root}/lineage", *bucket.flags]
        done = subprocess.run(command, capture_output=True, text=True, timeout=BOUND_S)
    assert done.returncode == 2, done.stderr
    assert "403" in done.stderr
    assert "Traceback" not in done.stderr
    assert bucket.spark["spark.hadoop.fs.s3a.secret.key"] not in done.stderr


_REPLACING = """
import sys, threading
from totalorder.sinks.session import QUICK, end_session, start_delta_session
from totalorder.jobs.storage.files import HadoopStore

root, *flags = sys.argv[1:]
spark = start_delta_session("test", QUICK | dict(flag.split("=", 1) for flag in flags[1::2]), root=root)
store, texts = HadoopStore(spark, root), [f"text {number}" for number in range(30)]
store.write("domain.json", texts[0])
writer = threading.Thread(target=lambda: [store.write("domain.json", text) for text in texts])
writer.start()
missing = listings = 0
while writer.is_alive():
    missing, listings = missing + ("domain.json" not in store.names("")), listings + 1
print(f"missing {missing} times;", listings > 10, store.read("domain.json"), store.read("none"), store.names("none"))

# These are the calls with which Delta commits. If S3A starts to refuse the second one, the commit lock can be removed.
path = spark._jvm.org.apache.hadoop.fs.Path(f"{root}/commit.json")
files = path.getFileSystem(spark._jsc.hadoopConfiguration())
for stream, text in [(files.create(path, False), text) for text in (b"first", b"second")]:
    stream.write(bytearray(text))
    stream.close()
print("the commit that remains:", store.read("commit.json"))
end_session(spark)
"""


def test_a_file_is_never_missing_while_it_is_replaced_but_commits_need_the_lock(bucket: S3) -> None:
    said = output_of(sys.executable, "-c", _REPLACING, f"{bucket.root}/replaced", *bucket.flags)
    assert said.splitlines()[-2:] == ["missing 0 times; True text 29 None []", "the commit that remains: second"]


@pytest.mark.broker
def test_only_the_last_driver_goes_on_whether_its_predecessor_runs_or_is_frozen(bucket: S3, domain: Domain) -> None:
    state = ("--topics", ",".join(domain.topics), "--checkpoint-dir", f"{bucket.root}/fenced")
    command = (TOTALORDER, "sequence", *domain.flags, *bucket.flags, *QUICK, *state)

    def traffic(subscriber: Subscriber, job: Job, until: Callable[[], object]) -> None:
        job.until("the drivers have changed", lambda: domain.publish(4) or until())
        domain.publish(20)
        domain.receive(subscriber, job)

    with ExitStack() as stack:
        domain.pass_events(first := stack.enter_context(Job(*command)))
        subscriber = stack.enter_context(domain.subscriber())
        second = stack.enter_context(Job(*command))
        traffic(subscriber, second, lambda: not first.running)

        domain.publish(100)
        with second.frozen():
            third = stack.enter_context(Job(*command))
            traffic(subscriber, third, lambda: third.logged("sequencer ready"))
        traffic(subscriber, third, lambda: not second.running)

    for replaced in (first, second):
        assert "Another driver has taken over the checkpoint" in "".join(replaced.lines)
    domain.check_stamps()


@pytest.mark.broker
def test_both_jobs_run_and_a_compaction_beside_them_loses_no_rows(
    bucket: S3, domain: Domain, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    common, tables = (*domain.flags, *bucket.flags, *QUICK), ("--tables", f"{bucket.root}/lineage")
    state = ("--topics", ",".join(domain.topics), "--checkpoint-dir", f"{bucket.root}/checkpoint")
    with Job(TOTALORDER, "sequence", *common, *state) as job:
        domain.pass_events(job)
        domain.publish(100)
        job.kill()
    with (
        Job(TOTALORDER, "sequence", *common, *state) as job,
        Job(TOTALORDER, "lineage", *common, *tables, "--interval-s", 0) as lineage,
    ):
        domain.pass_events(job)
        lineage.until("the first batch", lambda: lineage.logged("batch"))
        with Job(TOTALORDER, "lineage", *common, *tables, "--compact") as compaction, domain.subscriber() as subscriber:
            while compaction.running:
                done = len(lineage.logged("batch"))
                domain.publish(10)
                domain.receive(subscriber, job)
                lineage.until("the next batch", lambda done=done: len(lineage.logged("batch")) > done)
            compaction.succeeds("compacted")
        assert any(one.logged("waiting for another writer of the tables") for one in (lineage, compaction))

        def written() -> int:
            return sum(line["events"] for line in lineage.logged("batch"))

        lineage.until("all events are written", lambda: written() == domain.sent)
        assert lineage.terminate() == 0
    domain.check_stamps()
    query = "SELECT concat(count(*), ' rows of ', count(DISTINCT g), ' events') AS found FROM events"
    said = output_of(TOTALORDER, "sql", *tables, *bucket.flags, query)
    assert f"{domain.sent} rows of {domain.sent} events" in said
