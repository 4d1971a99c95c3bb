"""A domain of its own for each test."""

import pytest
from ordered_topics.shop import Shop


@pytest.fixture
def shop(broker, unique_name):
    with Shop(broker.bootstrap_servers, unique_name("shop")) as running:
        yield running
