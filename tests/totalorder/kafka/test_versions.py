"""Our client sends only versions that the broker supports, and requires only the requests that it sends."""

from contextlib import closing

import pytest
from fakes.brokers import EPOCH_END, FETCH, INIT_PRODUCER_ID, LIST_OFFSETS, METADATA, PRODUCE
from fakes.round_trips import ALL_CLIENTS, SOURCE, cluster, cluster_with_gateway
from harness.old_broker import old_broker
from managed.gateway import Gateway
from ordered_topics.shop import Shop

from totalorder import Subscriber
from totalorder.errors import EnvironmentProblem
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.producing.state import StateWriter

FIND_COORDINATOR, ADD_PARTITIONS, END_TRANSACTION = 10, 24, 26
LOWEST = {PRODUCE: 3, FETCH: 11, LIST_OFFSETS: 2, METADATA: 10, EPOCH_END: None, FIND_COORDINATOR: 1}
LOWEST |= dict.fromkeys((INIT_PRODUCER_ID, ADD_PARTITIONS, END_TRANSACTION), 0)


def subscribe_and_export(servers, domain):
    with Shop(servers, domain) as shop:
        values = shop.publish(40)
        order = [event.value for event in shop.order(40, client="kafka-python")]
        assert sorted(order) == sorted(values)
        with Subscriber(id="s", topics=shop.topics, domain=domain, bootstrap_servers=servers) as subscriber:
            values = shop.publish(1)
            assert [event.value for event in subscriber.poll_batch(1, 60)] == values
        shop.export(41)
        assert [record.value for record in shop.exported()] == order + values
        with closing(MetadataClient(servers, {}, timeout_s=30)) as client:
            assert client.ends([(shop.payments, 0), (shop.payments, 1)]).tolist() == [10, 10]


@pytest.mark.parametrize(
    "highest",
    [LOWEST, pytest.param({PRODUCE: 7, LIST_OFFSETS: 4, EPOCH_END: None}, marks=pytest.mark.long)],
    ids=["lowest", "common"],
)
def test_a_domain_works_with_limited_versions(broker, unique_name, highest):
    with closing(Gateway(broker.bootstrap_servers, highest)) as gateway:
        subscribe_and_export(gateway.bootstrap_servers, unique_name("limited"))
    assert not gateway.refused
    assert (PRODUCE, highest[PRODUCE]) in gateway.sent


def test_an_export_names_the_request_that_the_broker_lacks(broker, new_topic):
    with (
        closing(Gateway(broker.bootstrap_servers, {END_TRANSACTION: None})) as gateway,
        closing(StateWriter(f"{new_topic()}.position", gateway.bootstrap_servers, {})) as writer,
        pytest.raises(EnvironmentProblem, match="does not support EndTxn"),
    ):
        writer.take_over(), writer.commit({})


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.parametrize("release", ["2.8.2", "3.9.1"])
def test_a_domain_works_on_an_earlier_release_of_kafka(release, tmp_path):
    with old_broker(release, tmp_path) as servers:
        subscribe_and_export(servers, "old")


@pytest.mark.parametrize("highest", [None, 2, 3])
@pytest.mark.parametrize("kind", ["kafka-python reads", "sampler"])
def test_a_new_leader_is_checked_if_it_supports_that(kind, highest):
    with cluster_with_gateway({EPOCH_END: highest}) as (brokers, gateway), ALL_CLIENTS[kind](brokers, {}) as use:
        use()
        brokers.elect(SOURCE, 0)
        use()
    assert not gateway.refused
    assert {version for key, version in gateway.sent if key == EPOCH_END} == {highest} - {None}


def test_a_client_needs_list_offsets_only_to_request_offsets():
    with cluster(1) as brokers, closing(MetadataClient(brokers.bootstrap_servers, {}, timeout_s=30)) as client:
        brokers.versions[LIST_OFFSETS] = (0, 1)
        assert client.topics([SOURCE[0]])
        with pytest.raises(EnvironmentProblem, match=r"ListOffsets 2 to 6 \(it supports 0 to 1\)"):
            client.ends([SOURCE])
