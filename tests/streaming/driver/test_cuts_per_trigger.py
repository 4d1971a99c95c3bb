"""Tests the driver's side of a trigger with several cuts, with a fake Spark."""

import threading
from types import SimpleNamespace

import pytest
from waiting import wait_until

from totalorder.jobs.spark import cores
from totalorder.streaming.checkpoint.mailbox import TALLIES, SourceMailbox
from totalorder.streaming.driver import cuts_per_trigger


@pytest.fixture
def context(monkeypatch):
    monkeypatch.setattr(cores, "count_cores", lambda context: context.cores)
    conf = {}
    return SimpleNamespace(cores=4, conf=conf, _conf=conf, _jsc=SimpleNamespace(isLocal=lambda: False))


@pytest.mark.parametrize(
    ("conf", "tasks"),
    [
        ({}, 4),
        ({"spark.dynamicAllocation.enabled": "false"}, 4),
        ({"spark.dynamicAllocation.enabled": "True"}, 8),
        ({"spark.dynamicAllocation.enabled": "true", "spark.default.parallelism": "3"}, 3),
    ],
)
def test_the_tasks_follow_the_cores_unless_spark_is_told_otherwise(conf, tasks, context):
    context.conf.update(conf)
    assert cores.count_tasks(context) == tasks


def test_the_source_follows_the_cores_and_gets_the_tallies_of_its_own_trigger(context, monkeypatch):
    monkeypatch.setattr(cuts_per_trigger, "_COUNT_EVERY_S", 0.01)
    mailbox = SourceMailbox.make()
    arguments = SimpleNamespace(sparkContext=context), mailbox, lambda plans: [plan.upper() for plan in plans]
    thread = threading.Thread(target=cuts_per_trigger.serve, args=arguments, daemon=True)
    thread.start()
    wait_until(lambda: mailbox.tasks() == 4, "the cores are reported")
    context.cores = 9
    wait_until(lambda: mailbox.tasks() == 9, "the new executors count")

    mailbox.put(TALLIES, (1, [b"late"]))
    assert mailbox.read_on_executors(2, [b"a", b"b"]) == [b"A", b"B"]
    wait_until(lambda: mailbox.remove() or not thread.is_alive(), "the thread has ended")
