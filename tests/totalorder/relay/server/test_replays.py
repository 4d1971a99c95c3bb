"""Bounded memory: clients that the rings do not reach, and clients that are slow or never read."""

import asyncio
import random
from contextlib import ExitStack, aclosing
from itertools import islice

import pytest
from relay_server.memory_feed import ORIGIN, MemoryFeed
from relay_server.running import sse_messages, take
from waiting import wait_until

from totalorder.errors import EventsLost
from totalorder.relay import RelayReader
from totalorder.relay.server import replays
from totalorder.relay.server.feed import Chunk

LARGE = b'"' + b"x" * 20_000 + b'"'
REQUEST = b"GET /v1/events?topic=orders&start=shop/log1/0 HTTP/1.0\r\n\r\n"


@pytest.mark.parametrize("seed", range(2))
def test_clients_at_any_position_get_their_part_of_the_order_from_tiny_rings(order, start_relay, seed):
    rng = random.Random(seed)

    def publish():
        for _ in range(60):
            order.add(rng.choice(("orders", "payments")), {"amount": rng.randrange(10)}, count=rng.randint(1, 8))

    publish()
    relay = start_relay(history_mb=0.01, replays=2, heartbeat_s=0.5)
    with ExitStack() as stack:
        clients = []
        for _ in range(12):
            topics, after = rng.sample(["orders", "payments", "idle"], 2), rng.randrange(order.end)
            where = rng.choice((None, "amount = 3"))
            reader = stack.enter_context(RelayReader(topics, relays=relay.url, where=where, start=ORIGIN.at(after)))
            clients.append((reader, topics, after, where))
        publish()
        order.add("orders", {"amount": 3})
        order.add("payments", {"amount": 3})
        for reader, topics, after, where in clients:
            expected = [g for g in order.gs(*topics, after=after) if not where or b"3" in order.entries[g - 1].value]
            assert [event.g for event in take(reader, len(expected))] == expected
        assert relay.status()["history_bytes"] <= 0.01 * 2**20
        assert relay.counter("replays") > 0
        assert relay.feed.most_reading <= 1 + 2


def test_one_replay_serves_all_clients_that_it_passes(order, start_relay):
    order.add("orders", count=300, age_s=100)
    relay = start_relay(MemoryFeed(order, chunk=20), replays=1)
    relay.feed.stalled = True
    with ExitStack() as stack:
        starts = (0, 250, 70, 71)
        readers = [stack.enter_context(RelayReader(["orders"], relays=relay.url, start=ORIGIN.at(g))) for g in starts]
        wait_until(lambda: relay.status()["clients"]["replaying"] == 4, "all clients wait")
        relay.feed.stalled = False
        for reader, g in zip(readers, starts, strict=True):
            assert [event.g for event in take(reader, 300 - g)] == order.gs("orders", after=g)
    assert relay.counter("replays") == 1


def test_a_client_that_does_not_read_cannot_keep_the_only_replay(order, start_relay, monkeypatch):
    monkeypatch.setattr(replays, "TURN_S", 0.1)
    order.add("payments", age_s=100)
    order.add("orders", LARGE, count=500, age_s=100)
    relay = start_relay(replays=1)
    with relay.raw(REQUEST, receive_buffer=4_096):
        wait_until(lambda: relay.counter("events"), "the replay runs")
        with RelayReader(["payments"], relays=relay.url, start=ORIGIN) as reader:
            assert [event.g for event in take(reader, 1)] == [1]
        assert relay.counter("events") < 100


def test_replays_from_a_slow_feed_do_not_displace_each_other_for_ever(order, start_relay, monkeypatch):
    class SlowFeed(MemoryFeed):
        async def read(self, trees, start):
            async with aclosing(super().read(trees, start)) as chunks:
                async for chunk in chunks:
                    for _ in range(10 if chunk.entries else 0):  # as a leaf's feed does while a frame arrives
                        await asyncio.sleep(0.01)
                        yield Chunk(chunk.after, chunk.after)
                    yield chunk

    monkeypatch.setattr(replays, "TURN_S", 0.02)
    order.add("orders", age_s=100)
    order.add("payments", age_s=100)
    relay = start_relay(SlowFeed(order), replays=1)
    relay.feed.slow_to_open = True
    with (
        RelayReader(["orders"], relays=relay.url, start=ORIGIN) as first,
        RelayReader(["payments"], relays=relay.url, start=ORIGIN) as second,
    ):
        relay.feed.slow_to_open = False
        assert [take(reader, 1)[0].g for reader in (first, second)] == [1, 2]


def test_a_slow_client_catches_up_without_delaying_others(order, start_relay):
    relay = start_relay(history_mb=1)
    with relay.raw(REQUEST, receive_buffer=65_536) as slow, RelayReader(["orders"], relays=relay.url) as fast:
        for _ in range(15):
            end = order.add("orders", LARGE, count=20)
            assert take(fast, 20)[-1].g == end
        assert relay.counter("events") < 300 + 100
        assert relay.counter("replays") == 0
        lines = slow.makefile("rb")
        while lines.readline() != b"\r\n":
            pass
        events = (message["data"]["g"] for message in sse_messages(lines) if "event" not in message)
        assert list(islice(events, 300)) == order.gs("orders")
        assert relay.counter("replays") > 0


def test_a_client_that_never_reads_is_disconnected(order, start_relay):
    relay = start_relay(stall_timeout_s=0.2, heartbeat_s=0.2)
    order.add("orders", LARGE, count=200)
    with relay.raw(REQUEST, receive_buffer=4_096):
        wait_until(lambda: relay.counter("stalled_clients") == 1 and not relay.clients(), "the client is dropped")


def test_an_expired_position_is_refused_and_never_replaced_by_the_present(order, start_relay):
    order.add("orders", count=10, age_s=100)
    order.expired_through = 4
    relay = start_relay()
    with (
        pytest.raises(EventsLost, match="Position expired"),
        RelayReader(["orders"], relays=relay.url, start=ORIGIN.at(4)) as reader,
    ):
        take(reader, 1)
    # An EventSource that reconnects now gets an HTTP error, which stops it, and Kafka is not read again.
    status, body = relay.json("/v1/events?topic=orders&start=shop/log1/3")
    assert (status, body["code"], relay.counter("replays")) == (410, "position_expired", 1)
    assert relay.json("/v1/events?topic=orders&start=2020-01-01T00:00:00Z")[0] == 410
    with RelayReader(["orders"], relays=relay.url, start=ORIGIN.at(5)) as reader:
        assert take(reader, 1)[0].g == 6
