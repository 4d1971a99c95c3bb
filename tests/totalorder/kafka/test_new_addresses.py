"""Clients return to the bootstrap servers when the advertised addresses drop all traffic (KIP-899)."""

from contextlib import closing, suppress

import pytest
from fakes.brokers import METADATA
from fakes.round_trips import ALL_CLIENTS, BOUND_S, ID, SOURCE, TOPIC, cluster, cluster_with_gateway, failures
from managed.gateway import Gateway
from ordered_topics.shop import Shop
from waiting import wait_until

from totalorder import Reader, Subscriber
from totalorder.errors import BrokerUnavailable
from totalorder.kafka import factory
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.producing.state import StateWriter
from totalorder.kafka.transport import Partition

AT = Partition(TOPIC, 0, str(ID))


def tracebacks(caplog):
    return [caplog.handler.format(record) for record in caplog.records if record.exc_info]


@pytest.mark.slow
def test_every_client_finds_a_broker_at_its_new_address(caplog):
    def scenario(kind):
        with cluster_with_gateway() as (brokers, gateway), ALL_CLIENTS[kind](brokers, {}) as use:
            use()
            use()  # The client now uses the advertised address for everything.
            gateway.move()
            use()
            use()

    assert not (failed := failures(scenario, ALL_CLIENTS)), failed
    assert not tracebacks(caplog)


@pytest.mark.long
def test_metadata_from_the_bootstrap_server_does_not_end_an_outage(caplog):
    def scenario(client):
        def poll():
            with suppress(BrokerUnavailable):
                transport.partitions(TOPIC, once=True)
            assert not transport.poll(0.1)

        connect = factory.transport_of(client)
        with (
            cluster_with_gateway() as (brokers, gateway),
            closing(connect(brokers.bootstrap_servers, outage_timeout_s=8)) as transport,
        ):
            transport.read(AT, brokers.add(SOURCE, b"value"))
            assert transport.poll(BOUND_S)
            gateway.cut_off()
            with pytest.raises(BrokerUnavailable, match="has answered for"):
                wait_until(poll, "the outage times out", bound_s=40)

    assert not (failed := failures(scenario, factory.CLIENTS)), failed
    assert "answers again" not in caplog.text
    assert not tracebacks(caplog)


def test_a_bootstrap_server_is_tried_before_every_broker_of_a_large_cluster_has_failed():
    with cluster(9) as brokers:
        brokers.unlisted.add(8)
        bootstrap = brokers.bootstrap_servers.rpartition(",")[2]
        with closing(MetadataClient(bootstrap, {}, timeout_s=BOUND_S)) as client:
            client.describe(())
            brokers.asked.clear()
            brokers.mangle = lambda number, _key, answer: answer if number == 8 else None
            client.describe(())
        assert brokers.asked[-1] == (8, METADATA)
        assert len({number for number, _ in brokers.asked}) == 3


@pytest.mark.long
@pytest.mark.parametrize("client", factory.CLIENTS)
def test_a_subscriber_a_reader_and_an_export_continue_at_the_new_address(broker, unique_name, client, caplog):
    with Shop(broker.bootstrap_servers, unique_name("moved")) as shop, closing(Gateway(shop.servers)) as gateway:
        reading = {"topics": shop.topics, "domain": shop.domain, "bootstrap_servers": gateway.bootstrap_servers}
        with (
            Subscriber(id="s", client=client, **reading) as subscriber,
            Reader(client=client, **reading) as reader,
            shop.exporting(bootstrap_servers=gateway.bootstrap_servers) as running,
        ):
            values = []
            for _ in range(3):
                values += shop.publish(1)
                for each in (subscriber, reader):
                    assert [event.value for event in each.poll_batch(1, 60)] == values[-1:]
                running.wait_for(len(values))
                gateway.move()
        assert [record.value for record in shop.exported()] == values
    assert not tracebacks(caplog)


@pytest.mark.long
def test_a_transaction_is_committed_at_the_new_address(broker, unique_name):
    with (
        closing(Gateway(broker.bootstrap_servers)) as gateway,
        closing(StateWriter(unique_name("position"), gateway.bootstrap_servers, {})) as writer,
    ):
        writer.take_over()
        writer.commit({"at": 1})
        gateway.move()
        writer.commit({"at": 2})
        assert writer.take_over() == {"at": 2}
