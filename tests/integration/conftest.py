"""Fixtures: the shared Spark session, a database, jobs without snapshots, and the subscriber's Kafka clients."""

import math
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import cast

import pytest
from harness.postgres import NotFound, Server, postgres_server
from harness.spark_process import SequencerProcess
from harness.spark_shared import shared_session
from pyspark.sql import SparkSession

from totalorder.kafka.base_transport import KafkaTransport
from totalorder.kafka.factory import CLIENTS, Client, transport_of
from totalorder.streaming.driver import snapshots


@pytest.fixture(scope="session")
def spark() -> SparkSession:
    """The run's shared session. Tests must leave it running."""
    return shared_session()


@pytest.fixture
def database() -> Iterator[Server]:
    """A PostgreSQL server of the test's own."""
    with ExitStack() as stack:
        try:
            server = stack.enter_context(postgres_server())
        except NotFound as missing:
            pytest.skip(str(missing))
        yield server


@pytest.fixture
def no_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep jobs from requesting snapshots, so that the newest batch is the last one that the test caused.

    The first request comes after a minute, which a slow machine reaches at any step. Its batch may have no stamps.
    """
    monkeypatch.setattr(snapshots, "FIRST_S", math.inf)
    program = f"import math, {snapshots.__name__} as s, totalorder.entry as e; s.FIRST_S = math.inf; e.main()"
    monkeypatch.setattr(SequencerProcess, "command", (sys.executable, "-Pc", program, *SequencerProcess.command[1:]))


@pytest.fixture(params=CLIENTS)
def client(request: pytest.FixtureRequest) -> Client:
    """The subscriber's Kafka client. Each test runs with both clients."""
    return request.param  # type: ignore[no-any-return]


@pytest.fixture
def make_transport(client: Client) -> Callable[..., KafkaTransport]:
    """A factory for a bare transport with that client."""
    return cast("Callable[..., KafkaTransport]", transport_of(client))
