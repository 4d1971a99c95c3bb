"""The jobs, the audits and the DataFrame source on each supported Spark. A first run downloads that Spark."""

import json
import os
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest
from deltalake import DeltaTable
from deployment import sparks
from deployment.jobs import QUICK, ROOT, TOTALORDER, Job, output_of
from deployment.servers import BOUND_S
from harness.spark_process import uncommit

from totalorder import Reader
from totalorder.jobs.spark import procfs
from totalorder.kafka.kafka_python import clients
from totalorder.local.java import SHORT_RUN

pytestmark = [pytest.mark.spark, pytest.mark.timeout(2400), pytest.mark.usefixtures("submitting")]


def flags(domain, checkpoint):
    return (*domain.flags, "--topics", ",".join(domain.topics), "--checkpoint-dir", checkpoint)


def sequence(domain, checkpoint, *more):
    return Job(TOTALORDER, "sequence", *QUICK, *flags(domain, checkpoint), *more)


@pytest.mark.long
@pytest.mark.parametrize("version", ["4.0.1", "4.1.1", "4.2.0", "4.2.1"])
def test_a_killed_sequencer_lineage_the_audits_and_the_source(version, domain, tmp_path, monkeypatch):
    submit = (sparks.select(version, monkeypatch), "--master", "local[2]", "--driver-java-options", SHORT_RUN)
    monkeypatch.chdir(tmp_path)
    with Job(*submit, ROOT / "streaming/job.py", *flags(domain, "checkpoint")) as job:
        domain.pass_events(job)
        domain.publish(20)
    query = tmp_path / "checkpoint/query"
    if len(list(query.glob("offsets/[0-9]*"))) == len(list(query.glob("commits/[0-9]*"))):
        uncommit(query.parent)
    with sequence(domain, "checkpoint") as job:
        domain.pass_events(job)

    notebook = (sys.executable, "-P", ROOT / "tests/support/deployment/notebook.py")
    said = output_of(*notebook, domain.servers, domain.name, ",".join(domain.topics), tmp_path)
    domain.sent += 1
    domain.check_stamps()
    where = {"domain": domain.name, "bootstrap_servers": domain.servers}
    with Reader(domain.topics, start="earliest", until="now", **where) as reader:
        order = [event.g for event in reader]
    assert len(order) == domain.sent
    expected = {"version": version, "changed": {}, "own_view": ["id"], "batch": order}
    assert json.loads(said.splitlines()[-1]) == expected | ({"audited": True} if sparks.has_delta(version) else {})
    for table in ("ordered", "tables/events", "tables/deliveries"):
        assert sorted(DeltaTable(table).to_pyarrow_table(columns=["g"])["g"].to_pylist()) == order
    assert not (tmp_path / "downloads").exists()


@pytest.mark.long
def test_a_domain_moves_to_an_older_spark_by_recovery_and_to_a_newer_one_as_it_is(domain, tmp_path, monkeypatch):
    with sequence(domain, tmp_path / "first") as job:
        domain.pass_events(job)
    with monkeypatch.context() as older:
        sparks.select("4.0.1", older)
        with sequence(domain, tmp_path / "first") as job:
            job.until("it is refused", lambda: any("needs a newer Spark" in line for line in job.lines))
        output_of(TOTALORDER, "recover", *flags(domain, tmp_path / "second"))
        with sequence(domain, tmp_path / "second") as job:
            domain.pass_events(job)
    with sequence(domain, tmp_path / "second") as job:
        domain.pass_events(job)
    assert json.loads((tmp_path / "second/domain.json").read_text())["operator"] == "applyInPandasWithState"


def open_files(job):
    """Count the sockets, pipes and files of all of the job's processes."""
    found = Counter()
    for pid in (job.pid, *(one.pid for one in procfs.below(job.pid))):
        for entry in Path(f"/proc/{pid}/fd").glob("*"):
            with suppress(FileNotFoundError):
                target = os.readlink(entry)
                found["file" if target.startswith("/") else target.partition(":")[0]] += 1
    return found


@pytest.mark.long
@pytest.mark.parametrize("version", ["4.0.1", "4.1.1", "4.2.0", "installed"])
def test_open_files_stay_level_over_500_batches(version, domain, tmp_path, monkeypatch, record_property):
    if version != "installed":
        sparks.select(version, monkeypatch)
    counts = []
    with sequence(domain, tmp_path) as job, clients.producer(domain.servers) as producer:
        job.until_ready()
        with domain.subscriber() as subscriber:
            for _ in range(11):
                for _ in range(50):
                    producer.send(domain.topics[0], b"")
                    assert subscriber.poll(BOUND_S) is not None
                counts.append(open_files(job))
    record_property("open_files", [each.total() for each in counts])
    assert counts[0]["socket"] > 0
    assert max((each - counts[0]).total() for each in counts) < 25, counts
