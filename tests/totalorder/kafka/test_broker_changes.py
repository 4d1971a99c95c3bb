"""Both transports and the admin client keep working while brokers of a cluster leave and return."""

import contextlib
from uuid import UUID

import pytest
from fakes.brokers import CREATE_TOPICS, FakeBrokers
from kafka import TopicPartition
from kafka.errors import KafkaError
from waiting import wait_until

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.factory import CLIENTS, transport_of
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.transport import Partition

ID, GRANTS = UUID(int=5), ("shop.grants", 0)
PARTITION = Partition(*GRANTS)


@pytest.fixture
def brokers():
    with contextlib.closing(FakeBrokers(3)) as made:
        made.ids[GRANTS[0]], made.leaders[GRANTS], made.ends[GRANTS] = ID, 0, 3
        yield made


@pytest.fixture(params=CLIENTS)
def connect(request, brokers):
    with contextlib.ExitStack() as stack:
        make = transport_of(request.param)
        yield lambda: stack.enter_context(contextlib.closing(make(brokers.bootstrap_servers, outage_timeout_s=20)))


def test_a_broker_that_was_down_at_the_start_may_become_a_leader(brokers, connect):
    brokers.unlisted.add(2)
    transport = connect()
    assert transport.end_offsets([PARTITION]) == {PARTITION: 3}
    brokers.revive(2)
    brokers.elect(GRANTS, 2, end=4)
    assert transport.end_offsets([PARTITION]) == {PARTITION: 4}


def test_topics_are_described_while_the_listed_controller_is_down(brokers, connect):
    transport = connect()
    assert transport.topic_id(GRANTS[0]) == str(ID)
    brokers.kill(0)  # It stays in the metadata until its session expires.
    assert transport.topic_id(GRANTS[0]) == str(ID)
    assert transport.partitions("missing") == 0


def test_offsets_come_from_the_successor_of_a_killed_leader(brokers, connect):
    transport = connect()
    assert transport.end_offsets([PARTITION]) == {PARTITION: 3}
    brokers.kill(0)
    brokers.unlisted.add(0)
    brokers.elect(GRANTS, 1, end=4)
    assert transport.end_offsets([PARTITION]) == {PARTITION: 4}


def end_of(admin):
    with contextlib.suppress(KafkaError):
        return admin.list_partition_offsets({TopicPartition(*GRANTS): -1})[GRANTS].offset
    return None


def test_the_bootstrap_servers_are_used_again_when_all_known_brokers_are_down(brokers):
    brokers.unlisted |= {1, 2}
    with clients.admin(brokers.bootstrap_servers) as admin:
        assert end_of(admin) == 3
        brokers.kill(0)
        brokers.unlisted = {0}
        brokers.elect(GRANTS, 1, end=4)
        wait_until(lambda: end_of(admin) == 4, "the client finds the other brokers")


def test_the_admin_client_forgets_a_controller_that_is_down(brokers):
    def is_created():
        with contextlib.suppress(KafkaError):
            admin.create_topics(["orders"])
        return (1, CREATE_TOPICS) in brokers.asked

    with clients.admin(brokers.bootstrap_servers) as admin:
        admin.create_topics(["orders"])
        brokers.kill(0)
        brokers.unlisted.add(0)
        wait_until(is_created, "the next controller gets the request")


def test_a_new_topic_is_awaited_until_every_broker_knows_it(brokers):
    brokers.stale[2] = {}
    client = MetadataClient(brokers.bootstrap_servers, {}, timeout_s=0.5)
    with contextlib.closing(client), pytest.raises(BrokerUnavailable):
        client.await_topics([GRANTS[0]])
    brokers.stale.clear()
    with contextlib.closing(MetadataClient(brokers.bootstrap_servers, {}, timeout_s=30)) as client:
        client.await_topics([GRANTS[0]])
