"""A federation's batch stays in columns. They must equal its events, which are built one by one."""

import pytest
from federations.network import Network, SimLinks

import totalorder as to
from totalorder.export.records import Placement, records_of
from totalorder.sequencer.wire.receipts_decoder import decode_receipts
from totalorder.sites import consumer
from totalorder.sites.admin import FederationAdmin
from totalorder.sites.events import SiteBatch
from totalorder.subscriber.batch import columns_of


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("where", [None, "_topic = 'a'"])
@pytest.mark.parametrize("parts_per_run", [0, 1_000])
def test_columns_positions_and_receipts_are_those_of_the_events(monkeypatch, live, where, parts_per_run):
    network = Network(seed=3)
    monkeypatch.setattr(consumer, "KafkaLinks", lambda _, *, live, **__: SimLinks(network, live=live))
    monkeypatch.setattr("totalorder.sites.events._PARTS_PER_RUN", parts_per_run)
    monkeypatch.setattr("totalorder.sites.events._MIN_ROWS", 0)
    FederationAdmin(network.federation, SimLinks(network), timeout_s=5).join(lambda site: None)
    seen, in_columns = [], 0

    with to.Subscriber(["a", "b"], id="s", federation=network.federation, live=live, where=where) as subscriber:
        for _ in range(12):
            for site in network.sites.values():
                for topic in "aab" * 10:
                    site.publish(topic)
            total = len(seen) + len(network.sites) * (20 if where else 30)
            while len(seen) < total:
                batch = subscriber.poll_batch(50, 60)
                assert len(batch)
                in_columns += bool(columns_of(batch))
                for name in ("topic", "kafka_topic", "partition", "offset", "key", "value", "site"):
                    assert list(getattr(batch, name)) == [getattr(event, name) for event in batch]
                assert batch.position_texts() == [str(event.position) for event in batch]
                exported = (records_of(one, 1, Placement("key", 1)) for one in (batch, SiteBatch(list(batch))))
                assert next(exported).body.items() == next(exported).body.items()
                subscriber.ack(batch[0])  # this splits the receipts of a slice
                seen += batch
            subscriber.ack(batch)
    assert in_columns
    while any(any(links.calls.values()) for links in network.links):  # the last receipts
        network.step()

    for name, site in network.sites.items():
        found = [decode_receipts(record.value, dict(record.headers)) for record in site.receipts]
        rows = [(one.sequence[at], one.topics[one.topic[at]], one.g[at]) for one in found for at in range(len(one.g))]
        assert sorted(set(rows)) == [(each.sequence, each.topic, each.offset) for each in seen if each.site == name]


def test_receipts_keep_the_outcome_of_each_event(monkeypatch):
    network = Network(seed=3)
    monkeypatch.setattr(consumer, "KafkaLinks", lambda _, *, live, **__: SimLinks(network, live=live))
    FederationAdmin(network.federation, SimLinks(network), timeout_s=5).join(lambda site: None)
    errors = {5: KeyError, 17: OSError, 29: KeyError}

    def handle(event):
        if event.sequence == 30:
            subscriber.stop()
        if event.sequence in pending:
            raise pending.pop(event.sequence)

    with to.Subscriber(["a"], id="s", federation=network.federation, live=True) as subscriber:
        for _ in range(10):
            for site in network.sites.values():
                site.publish("a")
        pending = dict(errors)
        subscriber.run(handle, retry=to.Retry(times=1), signals=False)
    while any(any(links.calls.values()) for links in network.links):
        network.step()

    records = [record for site in network.sites.values() for record in site.receipts]
    found = [decode_receipts(record.value, dict(record.headers)) for record in records]
    rows = {
        one.sequence[at]: (one.attempts[at], one.errors[one.error[at]]) for one in found for at in range(len(one.g))
    }
    assert rows == {n: (2, errors[n].__name__) if n in errors else (1, "") for n in range(1, 31)}
