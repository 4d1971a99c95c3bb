"""The delivery indexes in the receipts of a federation's subscriber, on which the audit `sites-gaps` relies."""

from federations.network import Network, SimLinks

import totalorder as to
from totalorder.sequencer.wire.receipts_decoder import decode_receipts
from totalorder.sites import consumer
from totalorder.sites.admin import FederationAdmin


def test_each_event_that_a_filter_drops_uses_up_an_index(monkeypatch):
    network = Network(seed=3)
    monkeypatch.setattr(consumer, "KafkaLinks", lambda _, *, live, **__: SimLinks(network, live=live))
    FederationAdmin(network.federation, SimLinks(network), timeout_s=5).join(lambda site: None)
    site, wanted = network.sites["eu"], [2, 3, 6, 9]

    with to.Subscriber(["eu/a", "eu/b"], id="s", federation=network.federation, where="_topic = 'a'") as subscriber:
        for n in range(1, 10):
            site.publish("a" if n in wanted else "b")
        received = 0
        while received < len(wanted):
            batch = subscriber.poll_batch(timeout_s=60)
            assert len(batch)
            received += len(batch)
            subscriber.ack(batch)

    found = [decode_receipts(record.value, dict(record.headers)) for record in site.receipts]
    assert [pair for one in found for pair in zip(one.index, one.n, strict=True)] == [(n, n) for n in wanted]
