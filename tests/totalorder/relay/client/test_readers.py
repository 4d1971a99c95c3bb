"""RelayReader and AsyncRelayReader against real relays."""

import asyncio
import signal
import socket
import subprocess
import sys
import threading

import pytest
from relay_server.faulty import FAULTS, faulty_relay
from relay_server.memory_feed import ORIGIN
from relay_server.running import take
from waiting import BOUND_S, wait_until

from totalorder.errors import Error, EventsLost, SettingsError
from totalorder.relay import AsyncRelayReader, RelayReader, RelayUnavailable
from totalorder.relay.client import stream
from totalorder.relay.server import trees
from totalorder.subscriber import Event, EventBatch, Lost, payloads


def test_importing_the_package_loads_no_network_library():
    code = "import sys, totalorder.relay; assert not {'aiohttp', 'msgspec', 'numpy', 'kafka'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_events_are_those_of_a_reader(order, start_relay):
    order.add("orders", b'{\n "a": 1}\n', key=b"\xff", headers=(("h", b"v"), ("none", None)))
    sent = order.entries[0]
    with RelayReader(["orders"], relays=start_relay().url, start=ORIGIN, deserializer=payloads.json) as reader:
        event = reader.poll(BOUND_S)
        assert event == Event(
            "orders",
            "orders",
            "id",
            0,
            0,
            sent.key,
            sent.value,
            sent.headers,
            sent.timestamp_ms,
            1,
            1,
            {},
            None,
            1,
            ORIGIN,
        )
        assert (event.payload, event.position, reader.position) == ({"a": 1}, ORIGIN.at(1), ORIGIN.at(1))
        assert reader.poll() is None
    with pytest.raises(Error, match="closed"):
        reader.poll()


def test_a_batch_has_the_columns_of_an_event_batch(order, start_relay):
    order.add("orders", b"1", key=b"k")
    order.add("payments", None, count=2)
    with RelayReader(["orders", "payments"], relays=start_relay().url, start=ORIGIN) as reader:
        batch = reader.poll_batch(2, BOUND_S)
        assert isinstance(batch, EventBatch)
        assert (len(batch), batch.position.g, batch.sequence, reader.frontier.g) == (2, 2, 2, 2)
        assert batch.to_arrow().drop_columns("timestamp").to_pylist() == [
            {"topic": "orders", "partition": 0, "offset": 0, "key": b"k", "value": b"1", "g": 1, "n": 1},
            {"topic": "payments", "partition": 0, "offset": 0, "key": None, "value": None, "g": 2, "n": 1},
        ]
        assert [part.g.tolist() for part in batch.split(1)] == [[1], [2]]
        assert batch.headers == [(), ()]


def test_a_loss_is_an_error_in_its_place_unless_it_is_skipped(order, start_relay):
    order.add("orders", {"a": 1})
    order.lose(None, partitions=2)
    order.add("orders", {"a": 1})
    arguments = {"relays": start_relay().url, "start": ORIGIN, "until": ORIGIN.at(3), "where": "a = 1"}
    with RelayReader(["orders", "payments"], **arguments) as reader:
        assert [event.g for event in reader.poll_batch(10, BOUND_S)] == [1]
        for _ in range(2):
            with pytest.raises(EventsLost, match=r"kafka\[0\], offsets 3 to 9 \(g 2\)"):
                reader.poll(BOUND_S)
    with RelayReader(["orders", "payments"], on_lost="skip", **arguments) as reader:
        seen = [(type(event), event.g, reader.frontier.g) for event in reader]
        assert seen == [(Event, 1, 1), (Lost, 2, 1), (Lost, 2, 2), (Event, 3, 3)]


@pytest.mark.parametrize("fault", ["stops", "freezes", "lags"])
def test_a_reader_moves_to_another_relay_and_misses_nothing(order, start_relay, monkeypatch, fault):
    monkeypatch.setattr(trees, "LAG_S", 1)
    monkeypatch.setattr(stream, "MAX_LAG_S", 1)
    relays = {relay.url: relay for relay in (start_relay(heartbeat_s=0.1), start_relay(heartbeat_s=0.1))}
    with RelayReader(["orders"], relays=relays) as reader:
        order.add("orders", count=3)
        events, first = take(reader, 2), relays[reader.relay]
        thaw = first.freeze() if fault == "freezes" else None
        if fault == "stops":
            first.stop()
        first.feed.stalled = True
        order.add("orders", count=3)
        events += take(reader, 4)
        if thaw:
            thaw.set()
        assert [event.g for event in events] == [1, 2, 3, 4, 5, 6]
        assert reader.relay != first.url


def test_one_misconfigured_relay_does_not_stop_a_reader(start_relay):
    wrong, right = start_relay(topics=("payments",)), start_relay()
    while not wrong.counter("refused.not_served"):
        with RelayReader(["orders"], relays=[wrong.url, right.url]) as reader:
            assert reader.relay == right.url


@pytest.mark.parametrize("fault", FAULTS)
def test_a_faulty_frame_is_never_delivered(fault):
    with faulty_relay(fault) as (url, starts), RelayReader(["orders"], relays=url, start=ORIGIN) as reader:
        assert [event.g for event in take(reader, 3)] == [1, 2, 3]
    assert starts == ["shop/log1/0", "shop/log1/1", "shop/log1/1"][: len(starts)]
    assert len(starts) > 1


def test_an_interrupted_poll_leaves_the_reader_usable(order, start_relay, monkeypatch):
    with RelayReader(["orders"], relays=start_relay().url) as reader:
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
            patch.setattr(reader._source, "pump", lambda _: signal.default_int_handler(signal.SIGINT, None))
            reader.poll(BOUND_S)
        order.add("orders")
        assert reader.poll(BOUND_S).g == 1


def test_received_events_come_before_the_error_of_an_outage(order, start_relay):
    relay = start_relay()
    with RelayReader(["orders"], relays=relay.url, outage_timeout_s=0.1) as reader:
        order.add("orders", count=2)
        wait_until(lambda: relay.counter("events") == 2, "the events are sent")
        relay.stop()
        assert len(take(reader, 2)) == 2
        with pytest.raises(RelayUnavailable, match="No relay is available"):
            reader.poll(BOUND_S)


def test_a_closed_port_is_reported():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(RelayUnavailable, match="Cannot connect"):
            RelayReader(["orders"], relays=f"ws://127.0.0.1:{unused.getsockname()[1]}", outage_timeout_s=0.1)


@pytest.mark.parametrize(
    "arguments",
    [{"relays": []}, {"relays": ["127.0.0.1:8470"]}, {"relays": [8470]}, {"start": "yesterday"}, {"token": b"x"}],
)
def test_invalid_arguments(arguments):
    with pytest.raises(SettingsError):
        AsyncRelayReader(["orders"], **{"relays": "ws://127.0.0.1:8470", **arguments})


def test_the_async_reader_loses_nothing_when_a_poll_is_cancelled(order, start_relay):
    relay, before = start_relay(), threading.enumerate()

    async def token():
        return "unused"

    async def run():
        async with AsyncRelayReader(["orders"], relays=relay.url, token=token) as reader:
            seen = []
            assert not [
                thread for thread in threading.enumerate() if "totalorder" in thread.name and thread not in before
            ]
            for _ in range(20):
                poll = asyncio.create_task(reader.poll(BOUND_S))
                order.add("orders")
                await asyncio.sleep(0.002)
                if not poll.cancel():
                    seen.append(poll.result().g)
            order.add("orders")
            async for event in reader:
                seen.append(event.g)
                if event.g == 21:
                    reader.stop()
            return seen

    assert asyncio.run(run()) == list(range(1, 22))
