"""A leaf relay, which reads a filtered feed from other relays."""

import pytest
from relay_server.memory_feed import ORIGIN
from relay_server.running import take

from totalorder.errors import SettingsError
from totalorder.relay import AccessDenied, RelayReader
from totalorder.relay.server.upstream import UpstreamFeed
from totalorder.relay.tokens import generate_keys, sign_token

TOPICS = ("orders", "payments")
EU = "region = 'EU'"


@pytest.fixture
def start_leaf(start_relay):
    def start(*upstreams, where=EU, **arguments):
        feed = UpstreamFeed([relay.url for relay in upstreams], frozenset(TOPICS), where=where, **arguments)
        return start_relay(feed, topics=TOPICS, where=where)

    return start


def publish(order, age_s=0):
    for topic in TOPICS:
        for region in ("EU", "US"):
            for amount in (1, 9):
                order.add(topic, {"region": region, "amount": amount}, age_s=age_s)


def test_a_leaf_holds_only_matching_events_and_replays_older_ones_from_upstream(order, start_relay, start_leaf):
    publish(order, age_s=100)
    leaf = start_leaf(start_relay())
    with RelayReader(TOPICS, relays=leaf.url, where=f"amount > 5 AND {EU}", start=ORIGIN) as reader:
        publish(order)
        assert [event.g for event in take(reader, 4)] == [2, 6, 10, 14]
    assert [tree["events"] for tree in leaf.status()["trees"].values()] == [2, 2]
    assert leaf.counter("replays") == 1


def test_a_leaf_refuses_clients_that_expect_more_than_it_has(start_relay, start_leaf):
    leaf = start_leaf(start_relay())
    for where in (None, "amount > 5", f"amount > 5 OR {EU}"):
        with pytest.raises(SettingsError, match="Filter not covered"):
            RelayReader(TOPICS, relays=leaf.url, where=where)


def test_a_leaf_moves_to_another_upstream_without_disturbing_its_clients(order, start_relay, start_leaf):
    upstreams = [start_relay(), start_relay()]
    leaf = start_leaf(*upstreams)
    with RelayReader(TOPICS, relays=leaf.url, where=EU) as reader:
        publish(order)
        events = take(reader, 4)
        max(upstreams, key=lambda relay: relay.counter("events")).stop()
        publish(order)
        assert [event.g for event in events + take(reader, 4)] == [1, 2, 5, 6, 9, 10, 13, 14]


def test_a_leaf_does_not_start_if_its_token_is_narrower_than_its_filter(tmp_path, start_relay, start_leaf):
    key, jwks, token = tmp_path / "key.pem", tmp_path / "keys.json", tmp_path / "token"
    generate_keys(key, jwks)
    token.write_text(sign_token(key, {"read": ["*"], "where": "amount > 5"}, ttl_s=600) + "\n")
    upstream = start_relay(jwks=jwks)
    with pytest.raises(AccessDenied, match="narrower filter"):
        start_leaf(upstream, token_file=token)
    assert start_leaf(upstream, where=f"{EU} AND amount > 5", token_file=token).status()["status"] == "ok"
