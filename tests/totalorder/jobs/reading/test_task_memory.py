"""A fetch response of a few megabytes can expand to gigabytes, so the reader must decompress only a part of it."""

import pickle
import subprocess
import sys

import pytest
from builders.event_topics import plan_of, whole
from confluent_kafka import Producer

pytestmark = pytest.mark.broker
MEASURE = """
import pickle, sys
from totalorder.jobs.reading import task

plan = pickle.load(sys.stdin.buffer)
peak_kb = lambda: int(open("/proc/self/status").read().partition("VmHWM:")[2].split()[0])
before = peak_kb()
print(sum(map(len, task.read(plan))), (peak_kb() - before) // 1000)
"""


def publish(servers, topic, count, **record):
    producer = Producer({"bootstrap.servers": servers, "compression.type": "zstd"})
    for number in range(count):
        producer.produce(topic, partition=0, **record)
        if number % 50 == 49:
            producer.flush(60)
    assert producer.flush(60) == 0


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(
    "field", ["value", *(pytest.param(name, marks=pytest.mark.long) for name in ("key", "headers"))]
)
def test_a_compressed_backlog_of_large_events_takes_little_memory(broker, new_topic, field):
    topic, large = new_topic("large"), b"x" * 900_000
    publish(broker.bootstrap_servers, topic, 400, **{field: [("h", large)] if field == "headers" else large})
    plan = pickle.dumps(plan_of(broker.bootstrap_servers, [whole(topic, 0, 0, 400)]))
    done = subprocess.run([sys.executable, "-c", MEASURE], input=plan, capture_output=True, check=True)
    count, grown_mb = map(int, done.stdout.split())
    assert count == 400
    assert grown_mb < 120
