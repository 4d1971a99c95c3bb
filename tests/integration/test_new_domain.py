"""The procedure "A new domain" of docs/operations/recovery.md, after a move to a mirrored cluster."""

import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from harness.spark_shared import settings_for
from harness.thread_sequencer import ThreadSequencer

import totalorder as to
from totalorder.kafka.kafka_python import clients
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.spark]
BOUND_S = 200


@pytest.mark.long
def test_a_service_that_moves_to_a_new_domain_repeats_events_and_misses_none(
    broker, spark, new_topic, unique_name, tmp_path
):
    servers, path = broker.bootstrap_servers, tmp_path / "service.db"
    first = datetime.now(UTC).replace(microsecond=0) - timedelta(hours=2)

    def publish(topics, numbers):
        """Event k has the time of minute k, as has its copy on the mirror."""
        with clients.producer(servers) as producer:
            for k in numbers:
                time_ms = int(first.timestamp() + 60 * k) * 1000
                producer.send(topics[k % 2], b"%d" % k, partition=k // 2 % 2, timestamp_ms=time_ms).get(60)

    def serve(domain, topics, count):
        store, received = to.SqlitePositions(path), []
        options = {"positions": store, "initial": "earliest", "live": True, "start_timeout_s": BOUND_S}
        with (
            to.Subscriber(topics, id="billing", domain=domain, bootstrap_servers=servers, **options) as subscriber,
            closing(sqlite3.connect(path)) as database,
        ):
            for _ in range(count):
                event = subscriber.poll(BOUND_S)
                received.append(int(event.value))
                with database:
                    subscriber.ack(event, within=database)
        return sorted(received)

    old, topics = unique_name("old"), [new_topic(stem, partitions=2) for stem in "ab"]
    with ThreadSequencer(servers, old, topics):
        publish(topics, range(20))
        assert serve(old, topics, 20) == list(range(20))

    # The mirror has other topic ids and offsets, and events 20 to 29 from the outage.
    new, mirrored = unique_name("new"), [new_topic(f"primary.{stem}", partitions=2) for stem in "ab"]
    publish(mirrored, range(7, 30))
    start = (first + timedelta(minutes=15)).isoformat()
    settings = settings_for(new, servers, tmp_path / "checkpoint", topics=mirrored, starting_offsets=start)
    with Sequencer(settings, spark=spark):
        publish(mirrored, range(30, 34))
        assert serve(new, mirrored, 19) == list(range(15, 34))
