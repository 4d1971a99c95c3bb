"""What a relay sends over WebSocket and server-sent events, and where a stream starts."""

from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from itertools import islice

import pytest
from relay_server.memory_feed import ORIGIN, MemoryFeed
from relay_server.running import sse_messages, take
from waiting import wait_until

from totalorder.errors import Contradiction
from totalorder.relay import RelayReader
from totalorder.relay.core.errors import DomainRecreated
from totalorder.relay.server import trees
from totalorder.relay.server.root import FeedSource


def test_a_websocket_gets_its_position_and_then_the_order_across_topics(order, start_relay):
    for topic in ("orders", "payments", "other", "orders"):
        order.add(topic, {"amount": 5})
    request = {"topics": ["orders", "payments", "idle"], "start": "shop/log1/0"}
    (start, events, caught_up), _ = start_relay().exchange(request, frames=3)
    assert start == {"type": "start", "position": "shop/log1/0", "where": None, "heartbeat_s": 5}
    assert (events["after"], events["through"]) == (0, 4)
    assert [(e["g"], e["topic"], e["value"]["amount"]) for e in events["events"]] == [
        (1, "orders", 5),
        (2, "payments", 5),
        (4, "orders", 5),
    ]
    assert caught_up == {"type": "events", "after": 4, "through": 4, "events": []}


def test_sse_resumes_from_the_last_event_id_rather_than_from_its_url(order, start_relay):
    order.add("orders", count=4)
    relay = start_relay()
    with relay.request("/v1/events?topic=orders&start=earliest", headers={"Last-Event-ID": "shop/log1/2"}) as response:
        start, *events = islice(sse_messages(response), 3)
    assert (start["event"], start["id"]) == ("start", "shop/log1/2")
    assert [(message["id"], message["data"]["g"]) for message in events] == [("shop/log1/3", 3), ("shop/log1/4", 4)]
    wait_until(lambda: relay.clients() == 0, "the relay notices that the client has left")


def test_sse_resumes_from_the_parameter_of_the_polyfills(order, start_relay):
    order.add("orders", count=4)
    relay = start_relay()
    for last, headers, g in (("shop/log1/2", {}, 2), ("", {}, 1), ("shop/log1/2", {"Last-Event-ID": "shop/log1/3"}, 3)):
        with relay.request(f"/v1/events?topic=orders&start=shop/log1/1&lastEventId={last}&r=7", headers=headers) as sse:
            assert (sse.status, next(sse_messages(sse))["id"]) == (200, f"shop/log1/{g}")


def test_sse_is_not_chunked_for_an_http_1_0_proxy(order, start_relay):
    order.add("orders")
    with start_relay().raw(b"GET /v1/events?topic=orders&start=earliest HTTP/1.0\r\n\r\n") as connection:
        lines = connection.makefile("rb")
        while lines.readline() != b"\r\n":
            pass
        assert [message["id"] for message in islice(sse_messages(lines), 2)] == ["shop/log1/0", "shop/log1/1"]


@pytest.mark.parametrize("topics", [("orders", "payments"), None])
def test_the_position_advances_while_no_event_matches(order, start_relay, topics):
    relay = start_relay(topics=topics, heartbeat_s=0.1)
    with RelayReader(["orders"], relays=relay.url, where="amount > 100") as reader:
        order.add("orders", {"amount": 100})
        order.add("payments", {"amount": 500})
        wait_until(lambda: reader.poll() is None and reader.frontier.g == 2, "a heartbeat arrives")
        order.add("orders", {"amount": 101})
        assert [event.g for event in take(reader, 1)] == [3]


def test_a_start_may_be_now_a_time_or_earliest(order, start_relay):
    order.add("orders", count=2, age_s=500)
    order.add("orders", count=2, age_s=100)
    order.add("orders")
    order.expired_through = 0
    relay = start_relay()
    for start, g in (("now", 5), (datetime.now(UTC) - timedelta(seconds=200), 2), ("earliest", 1)):
        with RelayReader(["orders"], relays=relay.url, start=start, until="now") as reader:
            assert reader.position == ORIGIN.at(g)
            assert [event.g for event in reader] == order.gs("orders", after=g)


def test_now_is_not_the_start_of_a_tree_that_is_still_loading_its_history(order, start_relay):
    order.add("orders", count=200)
    feed = MemoryFeed(order, chunk=5)
    relay = start_relay(feed, source=FeedSource(feed), linger_s=0, heartbeat_s=0.1)
    assert relay.status()["trees"] == {}
    with RelayReader(["orders"], relays=relay.url) as reader:
        assert reader.position.g == 200
        assert relay.status()["trees"]["orders"]["low"] == 0
    wait_until(lambda: not relay.status()["trees"] and not feed.reading, "the unused tree is released")


def test_a_client_from_a_faster_relay_is_admitted_and_gets_nothing_twice(order, start_relay):
    relay = start_relay()
    relay.feed.stalled = True
    order.add("orders", count=5)
    with RelayReader(["orders"], relays=relay.url, start=ORIGIN.at(3)) as reader:
        relay.feed.stalled = False
        assert [event.g for event in take(reader, 2)] == [4, 5]


def test_clients_of_one_view_share_each_frame(order, start_relay):
    relay = start_relay(heartbeat_s=1_000)
    with ExitStack() as stack:
        responses = [stack.enter_context(relay.request("/v1/events?topic=orders&topic=payments")) for _ in range(10)]
        streams = [sse_messages(response) for response in responses]
        assert all([next(stream)["event"], next(stream)["event"]] == ["start", "position"] for stream in streams)
        built = relay.counter("frames_built")
        order.add("orders", count=3)
        assert all([message["data"]["g"] for message in islice(stream, 3)] == [1, 2, 3] for stream in streams)
        assert (relay.counter("frames_built") - built, relay.counter("frames")) == (1, 10)


def test_during_a_kafka_outage_history_is_served_and_the_lag_is_reported(order, start_relay, monkeypatch):
    monkeypatch.setattr(trees, "LAG_S", 1)
    order.add("orders")
    relay = start_relay()
    relay.feed.stalled = True
    wait_until(lambda: relay.json("/health")[1]["status"] == "lagging", "the relay reports the outage")
    assert [relay.json(f"/health{query}")[0] for query in ("", "?max_lag_s=0", "?max_lag_s=999")] == [200, 503, 200]
    assert relay.json("/health?max_lag_s=soon")[0] == 400
    (_, frame), _ = relay.exchange({"topics": ["orders"], "start": "shop/log1/0"}, frames=2)
    assert len(frame["events"]) == 1
    assert frame["lag_s"] >= 1
    relay.feed.stalled = False
    wait_until(lambda: relay.json("/health?max_lag_s=0")[0] == 200, "the relay recovers")


def test_a_read_error_disconnects_clients_until_the_relay_has_recovered(order, start_relay):
    relay = start_relay()
    with RelayReader(["orders"], relays=relay.url) as reader:
        relay.feed.error = Contradiction("two stamps")
        wait_until(lambda: relay.status()["status"] == "failed" and not relay.clients(), "the client is disconnected")
        assert relay.status()["trees"]["orders"]["error"] == "two stamps"
        order.add("orders")
        relay.feed.error = None
        assert [event.g for event in take(reader, 1)] == [1]


def test_a_relay_exits_when_its_domain_is_recreated(start_relay):
    relay = start_relay()
    relay.feed.error = DomainRecreated("recreated")
    relay.join()
    assert relay.failure is relay.feed.error


def test_a_stopping_relay_makes_an_event_source_reconnect(start_relay):
    relay = start_relay()
    with relay.request("/v1/events?topic=orders") as response:
        wait_until(relay.clients, "the client is connected")
        relay.stop()
        last = list(sse_messages(response))[-1]
    assert (last["event"], last["data"]["code"], last["data"]["retry"]) == ("refused", "stopping", True)
