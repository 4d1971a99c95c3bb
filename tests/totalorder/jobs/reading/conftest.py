"""A reader and a writer on the shared broker."""

from collections.abc import Iterator

import pytest
from builders.event_topics import World, reader_of

from totalorder.jobs.reading.reader import RangeReader
from totalorder.local.broker import LocalBroker


@pytest.fixture
def reader(broker: LocalBroker) -> Iterator[RangeReader]:
    with reader_of(broker.bootstrap_servers) as made:
        yield made


@pytest.fixture
def world(broker: LocalBroker) -> World:
    return World(broker.bootstrap_servers)
