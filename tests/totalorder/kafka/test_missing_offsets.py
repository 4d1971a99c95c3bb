"""A write that is acknowledged without its offset is repeated once, because callers need the offset."""

from types import SimpleNamespace

import pytest
from fakes.round_trips import SOURCE, TOPIC, WRITERS, cluster

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.log import writer


@pytest.mark.parametrize("kind", WRITERS)
def test_a_writer_learns_the_offset(kind):
    with cluster(1) as brokers, WRITERS[kind](brokers, {}) as write:
        write()
        brokers.hidden_offsets = 1
        write()
        assert brokers.hidden_offsets == 0
        write()


@pytest.mark.parametrize("kind", ["kafka-python writes", "librdkafka writes", "cuts"])
def test_a_broker_that_never_returns_an_offset_is_reported(kind):
    with cluster(1) as brokers, WRITERS[kind](brokers, {}) as write:
        brokers.hidden_offsets = 100
        with pytest.raises(BrokerUnavailable, match="twice without its offset"):
            write()
        assert brokers.ends[SOURCE] == 2


def test_the_driver_learns_the_offset():
    with cluster(1) as brokers:
        brokers.hidden_offsets = 1
        settings = SimpleNamespace(bootstrap_servers=brokers.bootstrap_servers, kafka={}, broker_timeout_s=30)
        assert writer.write(settings, TOPIC, b"claim") == 1
