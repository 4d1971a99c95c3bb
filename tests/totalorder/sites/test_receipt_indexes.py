"""The delivery indexes in the receipts of a federation's subscriber, on which the audit `sites-gaps` relies."""

from array import array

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


def test_receipts_name_the_service_and_carry_its_digests(monkeypatch):
    network = Network(seed=3)
    monkeypatch.setattr(consumer, "KafkaLinks", lambda _, *, live, **__: SimLinks(network, live=live))
    FederationAdmin(network.federation, SimLinks(network), timeout_s=5).join(lambda site: None)
    site = network.sites["eu"]

    with to.Subscriber(["eu/a"], id="s", federation=network.federation, replica_of="ledger", code_version="1") as sub:
        for number in range(1, 4):
            site.publish("a")
            event = sub.poll(60)
            if number > 1:
                sub._source.journal.note_digests([event.sequence], array("I", [7 * number]), before=7 * number - 7)
            sub.ack(event)

    found = [decode_receipts(record.value, dict(record.headers)) for record in site.receipts]
    assert {(one.replica_of, one.code_version) for one in found} == {("ledger", "1")}
    assert [total for one in found for total in one.digest_sum.tolist() or [-1] * len(one)] == [-1, 14, 21]
