"""librdkafka decompresses a whole fetch response at once, so a backlog of large events needs smaller fetches."""

import os
import pickle
import subprocess
import sys
import zlib

import pytest
from builders.event_topics import chunks, plan_of, rows_of, whole
from confluent_kafka import Producer

from totalorder.jobs.reading import pool

pytestmark = pytest.mark.broker
MEASURE = """
import pickle, sys
from totalorder.jobs.reading import pool, task

plan = pickle.load(sys.stdin.buffer)
reader = getattr(pool, sys.argv[1])(pool.client_settings(plan.bootstrap_servers, {}))
peak_kb = lambda: int(open("/proc/self/status").read().partition("VmHWM:")[2].split()[0])
before = peak_kb()
print(sum(map(len, task.read(plan, reader=reader))), (peak_kb() - before) // 1000)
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
    ("reader", "field"),
    [("plain", "value"), *(pytest.param("make", name, marks=pytest.mark.long) for name in ("value", "key", "headers"))],
)
def test_a_compressed_backlog_of_large_events_takes_little_memory(broker, new_topic, reader, field):
    topic, large = new_topic("large"), b"x" * 900_000
    publish(broker.bootstrap_servers, topic, 400, **{field: [("h", large)] if field == "headers" else large})
    plan = pickle.dumps(plan_of(broker.bootstrap_servers, [whole(topic, 0, 0, 400)]))
    done = subprocess.run([sys.executable, "-c", MEASURE, reader], input=plan, capture_output=True, check=True)
    count, grown_mb = map(int, done.stdout.split())
    assert count == 400
    assert grown_mb < 120


def test_only_the_topics_that_expand_get_small_fetches(broker, new_topic, monkeypatch):
    servers = broker.bootstrap_servers
    values = {new_topic("small"): b"x" * 100, new_topic("zeros"): bytes(500_000), new_topic("last"): b"y"}
    values[new_topic("random")] = os.urandom(510_000)
    for topic, value in values.items():
        publish(servers, topic, 70, value=value)
    plan, made, plain = plan_of(servers, [whole(topic, 0, 3, 70) for topic in values]), [], pool.plain
    reader = plain(pool.client_settings(servers, {}))
    monkeypatch.setattr(pool, "plain", lambda settings: made.append(settings) or plain(settings))
    asked, read = [], reader.read
    reader.read = lambda part, *more: asked.extend(one.topic for one in part.ranges) or read(part, *more)
    found = [(row.topic, row.offset, row.crc) for row in rows_of(chunks(plan, reader))]
    reader.close()
    assert sorted(found) == sorted((topic, at, zlib.crc32(values[topic])) for topic in values for at in range(3, 70))
    assert [topic for topic in values if topic not in asked] == [list(values)[1]]
    assert [int(settings["fetch.max.bytes"]) < 10_000 for settings in made] == [True]
