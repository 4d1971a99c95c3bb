"""The service with which `bench rates` compares releases, on in-memory Kafka."""

import pytest
from live_delivery.domain import LiveSimulation
from sim.receipts import receipts_of

from totalorder.bench.rates.service import WAYS


@pytest.mark.parametrize("way", WAYS)
def test_each_way_finishes_every_event_and_returns(way):
    sim, (read, options) = LiveSimulation(), WAYS[way]
    with sim.live(**options) as subscriber:
        for topic in "abab":
            sim.write(topic, "value")
        read(subscriber, 4)
    expected = ["acknowledged"] * 2 + ["filtered" if way == "filtered" else "acknowledged"] * 2
    assert sorted(receipt.outcome for receipt in receipts_of(sim.kafka, "s")) == expected
