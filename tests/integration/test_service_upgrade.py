"""Two replicas of 0.11.0 are upgraded in place, one at a time, and a new one replays their whole history."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, closing, suppress

import pytest
from harness.thread_sequencer import ThreadSequencer
from releases import ledger
from releases.imported import unpack
from services.databases import sql
from services.running import running
from sqlalchemy.exc import OperationalError
from waiting import JOB_BOUND_S, LONG_PAUSE_S, wait_until

from totalorder.cli.app import main
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.producing.inspector import TopicInspector


@pytest.mark.long
def test_replicas_of_0_11_0_are_upgraded_one_at_a_time(broker, new_topic, unique_name, tmp_path):
    servers, domain = broker.bootstrap_servers, unique_name("old")
    topic, own, out = map(new_topic, ("entries", "own", "out"))
    unpack("0.11.0-914f33ca", tmp_path)
    workers, entries = {}, []

    def start(replica, *, is_old=False, own_topic=own):
        options = {"topic": topic, "own_topic": own_topic, "outputs": [out], "replica": replica}
        options |= {"database": url_of(replica), "domain": domain, "bootstrap_servers": servers}
        workers.pop(replica, ExitStack()).close()
        worker = workers[replica] = stack.enter_context(ExitStack())
        if not is_old:
            service = worker.enter_context(running(ledger.ledger(**options)))
            wait_until(lambda: service.ready, f"{replica} is ready", bound_s=JOB_BOUND_S)
            return
        command = [sys.executable, "-P", ledger.__file__, json.dumps(options)]
        process = worker.enter_context(subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}))
        worker.callback(process.terminate)

    def url_of(replica):
        return f"sqlite:///{tmp_path}/{replica}.db"

    def has_entries(replica):
        with suppress(OperationalError):
            return sql(url_of(replica), "SELECT number, text FROM entries ORDER BY 1") == list(enumerate(entries, 1))

    def publish(value, request):
        headers = [("totalorder.request", f"3600:{request}".encode())]
        producer.send(topic, json.dumps(value).encode(), partition=0, headers=headers).get(JOB_BOUND_S)

    def enter(text):
        publish("a", "a")  # a repeat, except for the first
        publish(text, text)
        entries.extend([text, text.upper()])
        wait_until(lambda: all(map(has_entries, workers)), f"all have {entries}", bound_s=JOB_BOUND_S)

    def outputs():
        (records,) = inspector.read(out, {0: inspector.ranges(out, 1)[0]})
        return [int(record.value) for record in records]

    with (
        ThreadSequencer(servers, domain, (topic, own), partitions=1) as job,
        clients.producer(servers) as producer,
        closing(TopicInspector(servers, {})) as inspector,
        ExitStack() as stack,
    ):
        job.stamps_version = 4  # The job is upgraded after the replicas.
        job.wait_for_slice_log()
        for replica in ("eu", "us"):
            start(replica, is_old=True)
        publish(5, "a value of the wrong type, which 0.11.0 rejects")
        enter("a")

        for replica, text in (("eu", "b"), ("us", "c"), ("new", "d")):
            start(replica)
            enter(text)
        job.stamps_version = 5
        for replica, text in (("eu", "e"), ("us", "f"), ("new", "g"), ("newer", "h")):
            start(replica, own_topic=None)
            enter(text)

        with pytest.raises(SystemExit) as end:
            main(["service", "compare", "ledger", f"--domain={domain}", f"--bootstrap-servers={servers}"])
        assert not end.value.code
        wait_until(lambda: len(outputs()) >= 8, "all are published", bound_s=JOB_BOUND_S, pause_s=LONG_PAUSE_S)
        assert outputs() == list(range(2, 17, 2))
