"""The shared Spark session as a fixture, and both of the subscriber's Kafka clients."""

from collections.abc import Callable
from typing import cast

import pytest
from harness.spark_shared import shared_session
from pyspark.sql import SparkSession

from totalorder.kafka.base_transport import KafkaTransport
from totalorder.kafka.factory import CLIENTS, Client, transport_of


@pytest.fixture(scope="session")
def spark() -> SparkSession:
    """The run's shared session. Tests must leave it running."""
    return shared_session()


@pytest.fixture(params=CLIENTS)
def client(request: pytest.FixtureRequest) -> Client:
    """The subscriber's Kafka client. Each test runs with both clients."""
    return request.param  # type: ignore[no-any-return]


@pytest.fixture
def make_transport(client: Client) -> Callable[..., KafkaTransport]:
    """A factory for a bare transport with that client."""
    return cast("Callable[..., KafkaTransport]", transport_of(client))
