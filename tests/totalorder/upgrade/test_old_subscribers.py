"""A subscriber of an earlier release stops at the new stamps, and loses nothing once it is upgraded."""

import os
import subprocess
import sys

import pytest
from harness.thread_sequencer import ThreadSequencer
from releases.imported import unpack
from releases.scenario import take
from waiting import JOB_BOUND_S

import totalorder as to
from totalorder.kafka.kafka_python import clients

PROGRAM = """
import sys
import totalorder as to

servers, domain, topic, live = sys.argv[1:]
with to.Subscriber([topic], id="s", domain=domain, bootstrap_servers=servers, live=live == "True") as subscriber:
    print("ready", flush=True)
    for event in subscriber:
        subscriber.ack(event)
        print(int(event.value), flush=True)
"""


@pytest.mark.long
@pytest.mark.parametrize("live", [False, True])
def test_it_stops_with_a_clear_error_and_continues_after_its_upgrade(live, broker, new_topic, unique_name, tmp_path):
    servers, domain, topic = broker.bootstrap_servers, unique_name("old"), new_topic("a")
    unpack("0.11.0-914f33ca", tmp_path)
    command = [sys.executable, "-P", "-c", PROGRAM, servers, domain, topic, str(live)]
    options = {"env": os.environ | {"PYTHONPATH": str(tmp_path)}, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}

    def publish(numbers):
        for number in numbers:
            producer.send(topic, b"%d" % number, partition=0).get(JOB_BOUND_S)

    with ThreadSequencer(servers, domain, [topic]) as job, clients.producer(servers) as producer:
        job.stamps_version = 4
        job.wait_for_slice_log()
        with subprocess.Popen(command, text=True, **options) as old:
            try:
                assert old.stdout.readline() == "ready\n"
                publish([0])
                assert old.stdout.readline() == "0\n"
                job.stamps_version = 5
                publish(range(1, 5))
                output, errors = old.communicate(timeout=JOB_BOUND_S)
            finally:
                old.kill()
        assert "Unsupported stamps format: the record has version b'5', but this release reads 4. Upgrade" in errors

        publish(range(5, 9))
        received = [0, *map(int, output.split())]
        with to.Subscriber([topic], id="s", domain=domain, bootstrap_servers=servers, live=live) as new:
            while received[-1] < 8:
                (event,) = take(new, 1)
                if event.tag != "redelivered" or int(event.value) not in received:
                    received.append(int(event.value))
        assert received == list(range(9))
