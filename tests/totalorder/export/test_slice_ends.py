"""Where the export of a federation may commit, with in-memory sites."""

import pytest
from federations.network import Network, SimLinks

import totalorder as to
from totalorder.export.events import next_batches
from totalorder.sites import consumer
from totalorder.sites.admin import FederationAdmin


@pytest.mark.parametrize(("seed", "sites"), [*((seed, 3) for seed in range(5)), (0, 10)])
@pytest.mark.parametrize(("size", "is_whole"), [(7, True), (10, True), (100, False)])
def test_a_commit_needs_no_stamp_unless_a_slice_exceeds_a_batch(monkeypatch, seed, sites, size, is_whole):
    network = Network([f"ap-southeast-{number}" for number in range(sites)], seed)
    monkeypatch.setattr(consumer, "KafkaLinks", lambda _, *, live, **__: SimLinks(network, live=live))
    monkeypatch.setattr("totalorder.export.events.BATCH_EVENTS", 10)
    FederationAdmin(network.federation, SimLinks(network), timeout_s=5).join(lambda site: None)

    with to.Subscriber(["a"], id="export", federation=network.federation, live=True, receipts=False) as subscriber:
        for site in network.sites.values():
            site.is_stamping = False
            for _ in range(size):
                site.publish("a")

        counts = [0]
        while counts[-1] < size * len(network.sites):
            batches = list(next_batches(subscriber, 60))
            assert 0 < sum(map(len, batches)) <= 20
            counts.append(counts[-1] + sum(map(len, batches)))
            cursors = batches[-1].position.cursors
            assert not is_whole or all(not one.within or one.through_ms >= one.within.slice_ms for one in cursors)
    assert all(count % size == 0 for count in counts) == is_whole
