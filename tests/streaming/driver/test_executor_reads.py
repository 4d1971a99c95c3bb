"""Tests the reads that the driver runs for the source, with a fake Spark."""

import threading
from types import SimpleNamespace

import pytest
from py4j.protocol import Py4JError
from waiting import wait_until

from totalorder.config import make_settings
from totalorder.errors import BrokerUnavailable
from totalorder.streaming.checkpoint.mailbox import ROWS, SourceMailbox
from totalorder.streaming.driver import executor_reads
from totalorder.streaming.source.settings import SourceSettings


class Context:
    cores = 4

    def parallelize(self, items, _):
        return SimpleNamespace(map=lambda run: SimpleNamespace(collect=lambda: list(map(run, items))))


def read_share(plan, number, shares):
    errors = {b"outage": BrokerUnavailable("no broker"), b"lost": Py4JError("job aborted")}
    if plan in errors:
        raise errors[plan]
    return [b"%s %d/%d" % (plan, number, shares)] * (99 if plan == b"flood" else 1)


@pytest.fixture
def served(monkeypatch):
    monkeypatch.setattr(executor_reads, "decode_plan", lambda plan, _: plan)
    monkeypatch.setattr(executor_reads, "count_cores", lambda context: context.cores)
    monkeypatch.setattr(executor_reads, "read_share", read_share)
    monkeypatch.setattr(executor_reads, "_CORES_EVERY_S", 0.01)
    mailbox, spark = SourceMailbox.make(), SimpleNamespace(sparkContext=Context())
    source = SourceSettings.of(make_settings(topics=("a",), checkpoint_dir="x"), str(mailbox.folder))
    thread = threading.Thread(target=executor_reads.serve, args=(spark, source), daemon=True)
    thread.start()
    wait_until(lambda: mailbox.cores() == 4, "the cores are reported")
    yield mailbox
    wait_until(lambda: mailbox.remove() or not thread.is_alive(), "the thread has ended")


@pytest.mark.parametrize("failure", [b"outage", b"lost", b"flood"])
def test_the_source_gets_all_rows_of_its_cut_or_none(served, failure):
    mailbox = served
    assert mailbox.read_on_executors(1, [b"a", failure]) == []
    mailbox.put(ROWS, (1, [b"late"]))
    assert mailbox.read_on_executors(2, [b"a", b"b"]) == [b"a 0/2", b"b 1/2"]


def test_the_source_follows_the_cores_and_does_not_wait_for_a_stopped_session(served, monkeypatch):
    mailbox = served
    monkeypatch.setattr(Context, "cores", 9)
    wait_until(lambda: mailbox.cores() == 9, "the new executors count")
    monkeypatch.delattr(Context, "cores")
    wait_until(lambda: mailbox.cores() == 0, "the thread has ended")
    assert mailbox.read_on_executors(1, [b"a", b"b"]) == []
