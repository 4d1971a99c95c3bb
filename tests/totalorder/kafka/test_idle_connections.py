"""A load balancer drops idle connections without closing them."""

import threading
import time
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace

import pytest
from fakes.round_trips import CLIENTS, SOURCE, TOPIC, cluster
from managed.faulty_gateway import FaultyGateway
from waiting import wait_until

from totalorder.errors import BrokerUnavailable
from totalorder.jobs.spark.kafka_timeouts import java_timeouts
from totalorder.kafka.connection.broker import BrokerConnection
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.librdkafka.config import consumer_settings
from totalorder.kafka.producing.brokers import Brokers
from totalorder.kafka.producing.writer import TransactionalWriter

MAX_IDLE = "connections.max.idle.ms"


@contextmanager
def admin(brokers, kafka):
    def use():
        with clients.kafka_errors(brokers.bootstrap_servers):
            assert client.list_topics() == [TOPIC]

    with clients.admin(brokers.bootstrap_servers, kafka) as client:
        yield use


@contextmanager
def producer(brokers, kafka):
    with clients.producer(brokers.bootstrap_servers, kafka) as client:
        yield lambda: client.send(TOPIC, b"value").get(25)


KINDS = {kind: CLIENTS[kind] for kind in ("raw", "cuts", "kafka-python writes", "driver reads", "range reader")}
KINDS |= {"admin": admin, "producer": producer}


@pytest.fixture
def brokers():
    with cluster(1) as brokers, closing(FaultyGateway(brokers.bootstrap_servers)) as brokers.gateway:
        brokers.bootstrap_servers = brokers.gateway.bootstrap_servers
        yield brokers


@pytest.fixture
def start_all(brokers):
    """Returns a function that connects each kind of client, and returns their round trips."""
    with ExitStack() as stack:

        def start(kafka):
            uses = {kind: stack.enter_context(client(brokers, kafka)) for kind, client in KINDS.items()}
            for use in uses.values():
                use()
            return uses

        yield start


def assert_no_dead_connection_is_used(gateway, uses):
    gateway.swallowed.clear()
    for kind, use in uses.items():
        use()
        assert not gateway.swallowed, kind


@pytest.mark.parametrize(("kafka", "idle_s"), [({}, 239), ({MAX_IDLE: "60000"}, 61)], ids=["default", "set"])
def test_no_client_uses_a_connection_that_was_idle_for_too_long(brokers, start_all, monkeypatch, kafka, idle_s):
    uses, clock = start_all(kafka), time.monotonic
    brokers.gateway.forget()
    monkeypatch.setattr(time, "monotonic", lambda: clock() + idle_s)
    assert_no_dead_connection_is_used(brokers.gateway, uses)


def test_the_other_libraries_get_a_limit_below_four_minutes():
    assert int(java_timeouts(30)[f"kafka.{MAX_IDLE}"]) < 240_000
    assert int(consumer_settings("localhost:9092", {})[MAX_IDLE]) < 240_000
    assert consumer_settings("localhost:9092", {MAX_IDLE: "7"})[MAX_IDLE] == "7"


@pytest.mark.parametrize("first", ["cuts", "driver reads", "admin"])
@pytest.mark.slow
def test_one_timeout_replaces_the_idle_connections_of_all_clients(brokers, start_all, first):
    def succeeds():
        try:
            use()
        except BrokerUnavailable:
            return False
        return True

    uses = start_all({})
    with KINDS[first](brokers, {"request.timeout.ms": "1000"}) as use:
        wait_until(succeeds, "the client has connected")
        brokers.gateway.forget()
        wait_until(lambda: succeeds() and brokers.gateway.swallowed, "the client has reconnected")
    assert_no_dead_connection_is_used(brokers.gateway, uses)


def test_a_timeout_of_a_request_for_offsets_replaces_them_too(brokers, start_all):
    uses = start_all({})
    with closing(MetadataClient(brokers.bootstrap_servers, {}, timeout_s=30)) as client:
        client.ends([SOURCE])
        brokers.gateway.forget()
        client._timeout_s = 1
        with pytest.raises(BrokerUnavailable):
            client.ends([SOURCE])
    assert_no_dead_connection_is_used(brokers.gateway, uses)


@pytest.mark.slow
def test_a_transaction_on_three_brokers_waits_for_one_timeout(monkeypatch):
    used, dead, finished, timeouts, lost = set(), set(), threading.Event(), [], BrokerConnection.lost

    def respond(_number, _key, answer):
        used.add(connection := threading.current_thread())
        if connection in dead:
            finished.wait()
        return answer

    def commit():
        for number in range(3):
            writer.produce(TOPIC, b"value", partition=number)
        writer.commit()

    success = SimpleNamespace(error_code=0, producer_id=1, producer_epoch=0, results_by_topic_v3_and_below=[])
    monkeypatch.setattr(Brokers, "request_coordinator", lambda *_: success)
    monkeypatch.setattr(Brokers, "_has_left", lambda *_: False)
    monkeypatch.setattr(BrokerConnection, "lost", lambda wire, reason: timeouts.append(reason) or lost(wire, reason))
    monkeypatch.setattr("totalorder.kafka.producing.brokers.REQUEST_MS", 0)
    monkeypatch.setattr("totalorder.kafka.producing.writer.CONNECT_S", 3)
    with cluster(3) as brokers, closing(TransactionalWriter("id", brokers.bootstrap_servers, {})) as writer:
        brokers.leaders, brokers.mangle = {(TOPIC, number): number for number in range(3)}, respond
        writer.fence()
        commit()
        dead.update(used)
        try:
            commit()
        finally:
            finished.set()
    assert timeouts == ["the request timed out"]


@pytest.mark.parametrize("kind", ["raw", "cuts", "admin"])
@pytest.mark.parametrize("kafka", [{}, {MAX_IDLE: "-1"}, {MAX_IDLE: "0"}], ids=str)
def test_a_connection_in_use_is_kept(brokers, kind, kafka):
    with KINDS[kind](brokers, kafka) as use:
        for _ in range(20):
            use()
    assert len(brokers.gateway._known) < 8
