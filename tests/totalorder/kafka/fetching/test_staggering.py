"""Staggered fetches from a far broker."""

import math
import random
from contextlib import closing
from types import SimpleNamespace

import pytest
from confluent_kafka import Producer
from waiting import wait_until

from totalorder.demo.sites.proxy import Delay, DelayingProxy
from totalorder.kafka.builtin.live_transport import BuiltinLiveTransport
from totalorder.kafka.fetching.fetcher import Fetcher
from totalorder.kafka.fetching.limits import FetchLimits
from totalorder.kafka.fetching.link import Link
from totalorder.kafka.fetching.staggering import SMALL_BYTES, Stagger
from totalorder.kafka.transport import Partition


@pytest.mark.parametrize(
    ("times_s", "size", "delay_s"),
    [
        ([0.2] + [0.4] * 9, 100, 0.1),
        ([0.2] * 9, 100, math.inf),
        ([0.001] + [0.2] * 9, 100, math.inf),
        ([0.2] * 10, 0, math.inf),
        ([0.2] * 10, SMALL_BYTES, math.inf),
    ],
)
def test_only_small_fetches_from_a_far_broker_are_repeated(times_s, size, delay_s):
    stagger = Stagger()
    for took_s in times_s:
        stagger.note(took_s, size)
    assert stagger.delay_s == delay_s


@pytest.mark.parametrize(
    ("delay_s", "is_in_flight", "due_at"), [(0.5, True, 7.5), (0.5, False, 7.1), (math.inf, True, 7.1)]
)
def test_a_fetch_keeps_its_distance_from_the_repeated_one(delay_s, is_in_flight, due_at):
    link = Link(("localhost", 1), None, FetchLimits.of({}, wait_ms=500))
    link.second = SimpleNamespace(asked_at=7.0, is_in_flight=is_in_flight)
    link.stagger.delay_s, link.ready_at = delay_s, 7.1
    assert link.prepare(7.05) == due_at


@pytest.mark.broker
def test_overlapping_fetches_return_each_committed_record_once(broker, new_topic, monkeypatch):
    topic, rng, keep, overlaps = new_topic("far", partitions=2), random.Random(1), Fetcher._keep, []

    def noted(fetcher, answer, replies):
        overlaps.extend(r for r in replies if r.entry.offset < fetcher.buffers.flows[r.at].fetched < r.stable_offset)
        return keep(fetcher, answer, replies)

    monkeypatch.setattr(Fetcher, "_keep", noted)
    producer = Producer({"bootstrap.servers": broker.bootstrap_servers, "transactional.id": topic, "linger.ms": 0})
    producer.init_transactions(60)
    committed, found = ([], []), ([], [])
    with (
        closing(DelayingProxy(broker.port, Delay(100, 10))) as proxy,
        closing(BuiltinLiveTransport(proxy.bootstrap_servers)) as transport,
    ):
        for number in (0, 1):
            transport.read(Partition(topic, number, transport.topic_id(topic)), 0)

        def read():
            for record in transport.poll(0.02):
                found[record.partition].append(record.value)
            return sum(map(len, found))

        def write_and_read():
            commits = rng.random() < 0.7
            producer.begin_transaction()
            for number in (0, 1):
                producer.produce(topic, value := rng.randbytes(8), partition=number)
                committed[number].extend([value] * commits)
            assert producer.flush(60) == 0
            (producer.commit_transaction if commits else producer.abort_transaction)(60)
            read()
            return len(overlaps)

        wait_until(lambda: write_and_read() >= 10, "fetches overlap", bound_s=180)
        proxy.cut()
        proxy.heal()
        wait_until(lambda: write_and_read() >= 20, "fetches overlap after a lost connection", bound_s=180)
        wait_until(lambda: read() >= sum(map(len, committed)), "all records have arrived")
    assert found == committed
