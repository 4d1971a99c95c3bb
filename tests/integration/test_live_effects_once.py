"""Kills a live subscriber between two batches of stamps, with a real broker and its position in PostgreSQL."""

import random
import signal
import subprocess
import sys
import time

import pytest
import sqlalchemy
from harness.postgres import NotFound, postgres
from harness.thread_sequencer import ThreadSequencer
from live_delivery import shop

from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.subscriber import Reader, parse_position

pytestmark = pytest.mark.broker
EVENTS = 20
"""The number of events that are published for each process."""


@pytest.fixture
def database():
    pytest.importorskip("psycopg")
    try:
        with postgres() as folder:
            engine = sqlalchemy.create_engine(f"postgresql+psycopg://test@/postgres?host={folder}")
            with engine.begin() as connection:
                connection.exec_driver_sql("CREATE TABLE effects (number SERIAL, value TEXT)")
            yield engine
            engine.dispose()
    except NotFound as missing:
        pytest.skip(str(missing))


def column(database, query):
    with database.connect() as connection:
        return list(connection.exec_driver_sql(query).scalars())


@pytest.mark.parametrize(
    "kills",
    [
        pytest.param(5, marks=pytest.mark.slow),
        pytest.param(50, marks=[pytest.mark.long, pytest.mark.timeout(3_000)]),
    ],
)
def test_table_has_every_event_once_in_stamped_order(broker, new_topic, unique_name, database, kills):
    servers, domain, topics = broker.bootstrap_servers, unique_name("live"), [new_topic(partitions=2), new_topic()]
    url, rng = database.url.render_as_string(hide_password=False), random.Random(kills)
    now_ms = time.time_ns() // 1_000_000
    with ThreadSequencer(servers, domain, topics) as job, kafka_clients.producer(servers) as producer:
        for life in range(kills):
            count, step = (rng.randint(2, EVENTS), shop.STEPS[life % 3]) if life < kills - 1 else (EVENTS, "commit")
            arguments = [url, servers, domain, ",".join(topics), f"{life}.", str(count), step]
            with subprocess.Popen([sys.executable, shop.__file__, *arguments], stdout=subprocess.PIPE) as process:
                try:
                    assert process.stdout.readline() == b"ready\n"
                    job.stamping.clear()
                    for number in range(EVENTS):
                        value, time_ms = f"{life}.{number}".encode(), now_ms + rng.randint(0, 5)
                        sent = producer.send(rng.choice(topics), value=value, timestamp_ms=time_ms)
                        if rng.random() < 0.2:
                            sent.get(60)  # divides the events among several slices
                    producer.flush(60)
                    assert process.wait(120) == -signal.SIGKILL
                finally:
                    process.kill()
                    job.stamping.set()
            (place,) = column(database, "SELECT place FROM totalorder_positions")
            assert parse_position(place).kind == "e", "the last commit was made before its stamp"
        with Reader(topics, domain=domain, bootstrap_servers=servers) as reader:
            stamped = [reader.poll(60).value.decode() for _ in range(kills * EVENTS)]
    assert column(database, "SELECT value FROM effects ORDER BY number") == stamped
