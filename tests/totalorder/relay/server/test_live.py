"""Live relays over an order in memory. A test holds back the stamps, so only live delivery can bring an event."""

import asyncio
from dataclasses import replace
from itertools import islice, pairwise
from urllib.parse import quote

import pytest
from relay_server.memory_feed import ORIGIN, MemoryFeed
from relay_server.running import sse_messages, take
from waiting import BOUND_S, wait_until

from totalorder.errors import Contradiction, Error, EventsLost, SettingsError
from totalorder.relay import AsyncRelayReader, RelayReader
from totalorder.relay.core import lanes
from totalorder.relay.core.spans import LossEntry
from totalorder.relay.server import fanout
from totalorder.relay.server.upstream import UpstreamFeed
from totalorder.subscriber import LiveEvent, LivePosition, Lost, parse_position

TOPICS = ["orders", "payments"]


def values(events):
    return [int(event.value) for event in events]


def read_live(relay, **settings):
    return RelayReader(TOPICS, **{"relays": relay.url, "live": True, "start": ORIGIN, **settings})


def position_after(relay, count, **settings):
    with read_live(relay, **settings) as reader:
        return take(reader, count)[-1].position


def refusal(relay, start, *, live=True, topics=TOPICS):
    (frame,), _ = relay.exchange({"topics": topics, "start": str(start), "live": live}, frames=1)
    assert frame["type"] == "error", frame
    return frame


@pytest.mark.parametrize("topics", [None, ("orders", "payments", "idle")], ids=["one tree", "three trees"])
def test_live_clients_do_not_wait_for_stamps_and_other_clients_do(order, start_relay, topics):
    order.add("orders", 1)
    relay = start_relay(live=True, topics=topics, heartbeat_s=0.05)
    with read_live(relay) as live, RelayReader(TOPICS, relays=relay.url, start=ORIGIN) as stamped:
        order.publish("payments", 2)
        order.publish("other", 0)
        order.publish("orders", 3, 4)
        events = take(live, 4)
        assert (values(take(stamped, 1)), stamped.poll()) == ([1], None)
        order.stamp()
        assert [event.g for event in take(stamped, 3)] == [2, 4, 5]
        order.add("orders", 5)
        order.publish("orders", 6)
        events += take(live, 2)
        assert values(events) == [1, 2, 3, 4, 5, 6]
        assert {type(event) for event in events} == {LiveEvent}
        assert all(one.position < other.position for one, other in pairwise(events))
        assert (live.position, live.metrics().live) == (events[-1].position, 4)
        order.stamp()
        wait_until(lambda: live.poll() is None and live.frontier.confirmed.g == 7, "the frontier follows the stamps")
        assert live.frontier > live.position


def test_a_client_resumes_at_another_live_relay_without_stamps_or_a_search(order, start_relay):
    relays = {relay.url: relay for relay in (start_relay(live=True), start_relay(live=True))}
    with RelayReader(TOPICS, relays=relays, live=True, where="_topic = 'orders'") as reader:
        order.publish("orders", 1, 2)
        order.publish("payments", 0)
        events = take(reader, 2)
        relays.pop(reader.relay).stop()
        order.publish("orders", 3)
        assert values(events + take(reader, 1)) == [1, 2, 3]
    (other,) = relays.values()
    assert not [start for start in other.feed.starts if isinstance(start, LivePosition)]


@pytest.mark.parametrize("live", [False, True], ids=["client by stamps", "live client"])
@pytest.mark.parametrize("history_mb", [256, 0.0001], ids=["from memory", "from a replay"])
def test_a_live_position_resumes_at_a_relay_that_is_not_live(order, start_relay, live, history_mb):
    first, second = start_relay(live=True), start_relay(history_mb=history_mb)
    order.publish("orders", 1, 2, 3)
    position = parse_position(str(position_after(first, 2)))
    order.has_slices = False  # The position's own checksum is enough.
    second.wait_for_g(order.stamp())
    with read_live(second, start=position, live=live, until="now") as reader:
        assert values(reader) == [3]
    with read_live(second, until=position, live=live) as reader:
        assert values(reader) == [1, 2]


def test_an_old_live_position_resumes_after_compaction_has_removed_an_event_before_it(order, start_relay):
    order.publish("orders", 1, 2, 3)
    position = position_after(start_relay(live=True), 2)
    order.stamp()
    del order.entries[0], order.times[0]
    relay = start_relay(history_mb=0.0001)
    relay.wait_for_g(3)
    with read_live(relay, start=position) as reader:
        assert values(take(reader, 1)) == [3]


def test_a_position_for_other_topics_is_found_in_the_feed_and_needs_its_slice(order, start_relay):
    relay = start_relay(live=True)
    for value, topic in enumerate(["idle", "orders", "idle", "payments"]):
        order.publish(topic, value)
    position = position_after(relay, 1)
    order.stamp()
    with RelayReader(["idle", "payments"], relays=relay.url, live=True, start=position) as reader:
        assert values(take(reader, 2)) == [2, 3]
    order.has_slices = False
    with pytest.raises(EventsLost, match="no longer has the stamps or the slice"):
        RelayReader(["idle"], relays=relay.url, start=position)


def test_server_sent_events_have_live_ids_that_resume_anywhere(order, start_relay):
    live, other = start_relay(live=True), start_relay()
    order.publish("orders", 1, 2, 3)
    with live.request("/v1/events?topic=orders&live=true") as response:
        messages = sse_messages(response)
        assert next(messages)["data"]["live"]
        first, second = islice((each for each in messages if "event" not in each), 2)
    assert (first["data"]["position"], first["data"]["value"]) == (first["id"], 1)
    assert not {"g", "n"} & first["data"].keys()

    def resumed(relay, query, last):
        with relay.request(f"/v1/events?topic=orders{query}", headers={"Last-Event-ID": last["id"]}) as response:
            return next(each for each in sse_messages(response) if "event" not in each)

    assert resumed(live, "&live=true", first)["data"]["value"] == 2
    order.stamp()
    assert resumed(other, "&live=true", second)["id"] == "shop/log1/3"
    assert resumed(live, "", second)["data"]["g"] == 3
    assert live.json(f"/v1/events?topic=orders&live={quote('yes')}")[1]["message"] == "Invalid live: 'yes'"


def test_a_leaf_delivers_live_with_its_filter_and_resumes_live_positions(order, start_relay):
    upstream, where = start_relay(live=True), "_topic = 'orders'"
    feed = UpstreamFeed([upstream.url], frozenset(TOPICS), where=where)
    leaf = start_relay(feed, topics=TOPICS, where=where, live=True, heartbeat_s=0.05)
    for value, topic in enumerate(["orders", "payments", "orders", "orders"]):
        order.publish(topic, value)
    with read_live(leaf, where=where) as reader:
        events = take(reader, 3)
    assert values(events) == [0, 2, 3]
    with read_live(upstream, where=where, start=events[0].position) as reader:
        assert values(take(reader, 2)) == [2, 3]
    unfiltered = position_after(upstream, 2)
    order.stamp()
    with read_live(leaf, where=where, start=unfiltered) as reader:
        assert values(take(reader, 2)) == [2, 3]


def test_a_live_leaf_follows_an_upstream_relay_that_is_not_live(order, start_relay, caplog):
    leaf = start_relay(UpstreamFeed([start_relay().url], frozenset(TOPICS)), topics=TOPICS, live=True)
    with read_live(leaf) as reader:
        order.publish("orders", 1, 2)
        order.stamp()
        assert values(take(reader, 2)) == [1, 2]
    assert "runs without --live" in caplog.text


@pytest.mark.parametrize("stamped", [(1, 0, 2), (0, 2)], ids=["another order", "an event was deleted"])
def test_stamps_that_differ_end_a_client_and_refuse_its_position(order, start_relay, stamped):
    live, other = start_relay(live=True), start_relay()
    order.publish("orders", 1, 2)
    with read_live(live) as reader:
        position = take(reader, 2)[-1].position
        with order.lock:
            order.publish("orders", 3)
            order.stamp(*stamped)
            order.live.pop()  # Its stamp comes first.
        with pytest.raises(Contradiction, match="Start at shop/log1/0"):
            reader.poll(BOUND_S)
    for relay in (live, other):
        assert refusal(relay, position, live=relay is live)["code"] == "contradiction"
    with read_live(live) as reader:
        order.publish("orders", 4)
        assert values(take(reader, len(stamped) + 1)) == [*(index + 1 for index in stamped), 4]


def test_a_loss_keeps_its_place_among_live_events(order, start_relay):
    relay = start_relay(live=True)
    with read_live(relay, on_lost="skip") as reader:
        order.lose(None, partitions=2)
        order.publish("orders", 1)
        assert [type(item) for item in [reader.poll(BOUND_S) for _ in range(3)]] == [Lost, Lost, LiveEvent]


def test_an_event_that_is_deleted_after_its_stamp_is_no_contradiction(order, start_relay):
    relay = start_relay(live=True)
    with read_live(relay) as reader:
        order.publish("orders", 1, 2)
        events = take(reader, 2)

        def stamp_and_delete():
            order.stamp()
            order.entries[0] = LossEntry(1, "orders", 1, "orders", "id", 0, 0, 0)

        relay.call(stamp_and_delete)  # The relay's feed cannot read in between.
        order.add("orders", 3)
        assert values(events + take(reader, 1)) == [1, 2, 3]
    assert relay.counter("refused.unavailable") == 1


def test_a_client_is_at_most_a_limited_number_of_events_ahead_of_the_stamps(order, start_relay, monkeypatch):
    monkeypatch.setattr(fanout, "MAX_UNCONFIRMED", 2)
    relay = start_relay(live=True)
    with read_live(relay) as reader:
        order.publish("orders", 1, 2, 3)
        events = take(reader, 2)
        assert relay.counter("live_events") == 2
        order.stamp()
        order.publish("orders", 4)
        assert values(events + take(reader, 2)) == [1, 2, 3, 4]


def test_positions_of_another_order_or_of_the_future_are_refused(order, start_relay):
    relay = start_relay(live=True, start_timeout_s=BOUND_S)
    order.publish("orders", 1)
    position = position_after(relay, 1)
    assert refusal(relay, str(position).replace("shop/", "bank/"))["code"] == "wrong_order"
    assert refusal(relay, str(position)[:-1])["message"].startswith("Invalid start")
    with pytest.raises(SettingsError, match="after the end of the order"):
        read_live(relay, start=replace(position, confirmed=ORIGIN.at(9)))
    more = position.window._replace(events=2)
    assert refusal(relay, replace(position, window=more))["code"] == "contradiction"
    future = refusal(start_relay(live=True, start_timeout_s=0.1), replace(position, key=(9, 0, 0, 0, 0), window=more))
    assert (future["code"], "from the future" in future["remedy"]) == ("unavailable", True)


def test_full_tails_fall_back_to_the_stamps_and_recover(order, start_relay, caplog):
    relay = start_relay(live=True, history_mb=0.01)
    with read_live(relay) as reader:
        order.publish("orders", *range(30))
        events = take(reader, 30)
        wait_until(lambda: "Unstamped events fill 100%" in caplog.text, "a warning")
        order.publish("orders", 30)
        relay.wait_for_g(order.stamp())
        order.publish("orders", 31)
        assert values(events + take(reader, 2)) == list(range(32))
    assert relay.status()["trees"]["orders"]["unconfirmed"] == 1


def test_unstamped_events_displace_the_history(order, start_relay):
    order.add("orders", 0, count=26)
    relay = start_relay(live=True, history_mb=0.01)
    relay.wait_for_g(26)
    with read_live(relay, start="now") as reader:
        for value in range(25):
            order.publish("orders", value)
            assert values(take(reader, 1)) == [value]
    tree = relay.status()["trees"]["orders"]
    assert (tree["events"], tree["unconfirmed"]) == (7, 25)


@pytest.mark.parametrize("where", [None, "_topic = 'payments'"])
def test_a_relay_that_starts_late_in_an_outage_merges_its_tails_in_steps(order, start_relay, monkeypatch, where):
    monkeypatch.setattr(lanes, "STEP_EVENTS", 2)
    for value in range(1, 901):
        order.publish("orders" if value % 300 else "payments", value)
    expected = list(range(1, 901)) if where is None else [300, 600, 900]
    with read_live(start_relay(live=True, topics=TOPICS), where=where) as reader:
        events = take(reader, len(expected))
    assert values(events) == expected
    with read_live(start_relay(live=True, topics=TOPICS), where=where, start=events[-2].position) as reader:
        assert values(take(reader, 1)) == [900]


def test_a_relay_refuses_to_start_live_without_a_slice_log(order, start_relay):
    order.has_slices = False
    with pytest.raises(Error, match="no slice log"):
        start_relay(MemoryFeed(order), live=True)


def test_the_async_reader_delivers_live(order, start_relay):
    relay = start_relay(live=True)

    async def main():
        async with AsyncRelayReader(TOPICS, relays=relay.url, live=True) as reader:
            order.publish("orders", 1, 2)
            events = [await anext(reader), *await reader.poll_batch(1, BOUND_S)]
            return values(events), reader.position == events[-1].position

    assert asyncio.run(main()) == ([1, 2], True)
