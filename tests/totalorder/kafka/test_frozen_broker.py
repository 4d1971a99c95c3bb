"""Every client leaves a frozen broker once the cluster has replaced it, and keeps waiting for one that is only slow."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from fakes.brokers import FETCH, LIST_OFFSETS, METADATA, PRODUCE
from fakes.round_trips import BOUND_S, CLIENTS, ID, SOURCE, TOPIC, WRITERS, cluster, failures
from kafka.errors import KafkaConnectionError

from totalorder.errors import EventsLost
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.kafka_python.connections import SILENT_S
from totalorder.kafka.librdkafka.transport import LibrdkafkaTransport
from totalorder.kafka.transport import Partition


@pytest.mark.slow
def test_clients_continue_with_the_new_leader_while_the_old_one_is_frozen():
    def scenario(kind):
        with cluster(3) as brokers, CLIENTS[kind](brokers, {}) as use, ThreadPoolExecutor(1) as thread:
            use()
            brokers.frozen.add(0)
            waiting = thread.submit(use)
            brokers.freeze(0)
            brokers.unlisted.add(0)
            brokers.elect(SOURCE, 1)
            waiting.result()
            use()

    assert not (failed := failures(scenario, CLIENTS)), failed


@pytest.mark.slow
def test_a_slow_broker_that_is_still_listed_is_awaited_and_no_write_is_repeated():
    def scenario(kind):
        with cluster(3) as brokers, CLIENTS[kind](brokers, {}) as use:
            use()
            before = brokers.ends[SOURCE]
            slow = [PRODUCE] if kind in WRITERS else [LIST_OFFSETS] if kind == "raw" else [FETCH]
            brokers.delays_s = dict.fromkeys(slow, 3 * SILENT_S)
            use()
            assert brokers.ends[SOURCE] == before + (2 if kind == "slice log writes" else 1)

    assert not (failed := failures(scenario, CLIENTS)), failed


@pytest.mark.slow
@pytest.mark.parametrize("make", [clients.admin, clients.consumer, clients.producer])
def test_a_client_starts_although_its_first_bootstrap_server_is_frozen(make, monkeypatch):
    monkeypatch.setattr("random.choice", lambda choices: choices[0])
    monkeypatch.setattr("random.shuffle", lambda _: None)
    with cluster(3) as brokers:
        brokers.frozen.add(0)
        brokers.unlisted.add(0)
        with make(brokers.bootstrap_servers, connect_timeout_s=25):
            assert (1, METADATA) in brokers.asked


def test_the_admin_client_stops_waiting_for_a_frozen_broker_that_has_left():
    with cluster(3) as brokers, clients.admin(brokers.bootstrap_servers) as admin:
        assert admin.list_topics() == [TOPIC]
        frozen, _ = brokers.asked[-1]
        brokers.frozen.add(frozen)
        brokers.unlisted.add(frozen)
        with pytest.raises(KafkaConnectionError, match="does not respond"):
            admin.list_topics()
        assert admin.list_topics() == [TOPIC]


@pytest.mark.slow
def test_a_replaced_consumer_notices_that_the_new_leader_has_lost_its_last_record():
    with cluster(3) as brokers, closing(LibrdkafkaTransport(brokers.bootstrap_servers)) as transport:
        transport.read(Partition(TOPIC, 0, str(ID)), 0)
        brokers.add(SOURCE, b"lost")
        assert transport.poll(BOUND_S)
        brokers.freeze(0)
        brokers.elect(SOURCE, 1, keeps=0)
        for _ in range(3):
            brokers.add(SOURCE, b"other")
        brokers.unlisted.add(0)
        with pytest.raises(EventsLost):
            transport.poll(BOUND_S)
