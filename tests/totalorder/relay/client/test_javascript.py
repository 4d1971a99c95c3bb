"""The JavaScript client in Node, against real relays."""

from contextlib import ExitStack

import pytest
from relay_server.faulty import FAULTS, faulty_relay
from relay_server.node import node
from waiting import wait_until

from totalorder.relay.server import trees
from totalorder.relay.tokens import generate_keys, sign_token

__all__ = ["node"]
pytestmark = pytest.mark.slow


def test_a_change_continues_after_the_last_delivered_event(order, start_relay, node):
    for topic in ("orders", "payments") * 3:
        order.add(topic, {"amount": order.end + 1})
    script = """
    const stream = read(input, { topics: ["orders"], start: "shop/log1/0" });
    say([await take(stream, 1), stream.position]);
    stream.change({ topics: ["orders", "payments"], where: "amount <> 3" });
    say([await take(stream, 4), stream.position]);
    stream.close();
    """
    with node(script, start_relay().url) as (output, _):
        assert output() == [[1], "shop/log1/1"]
        assert output() == [[2, 4, 5, 6], "shop/log1/6"]


def test_a_stream_leaves_relays_that_stop_freeze_or_lag(order, start_relay, node, monkeypatch):
    monkeypatch.setattr(trees.TreeTable, "lag_s", lambda table, *_: getattr(table, "fake_lag_s", 0))
    stops, freezes, lags, works = relays = [start_relay(heartbeat_s=0.2) for _ in range(4)]
    script = """
    const stream = read(input, { topics: ["orders"], start: "shop/log1/0", shuffle: false });
    for await (const event of stream) {
      say([event.g, stream.status.relay]);
      if (event.g === 4) break;
    }
    """
    with node(script, [relay.url for relay in relays]) as (output, _):
        assert [order.add("orders"), stops.url] == output()
        stops.stop()
        assert [order.add("orders"), freezes.url] == output()
        thaw = freezes.freeze()
        assert [order.add("orders"), lags.url] == output()
        thaw.set()
        lags.feed.stalled, lags.relay._trees.fake_lag_s = True, 5
        assert [order.add("orders"), works.url] == output()


def test_a_live_stream_resumes_at_live_and_plain_relays(order, start_relay, node):
    first, second, plain = start_relay(live=True), start_relay(live=True), start_relay()
    script = """
    const stream = read(input, { topics: ["orders"], start: "shop/log1/0", live: true, shuffle: false });
    for await (const event of stream) {
      say([event.value, "g" in event, event.position === stream.position, stream.status.relay]);
      if (event.value === 4) break;
    }
    """
    with node(script, [first.url, second.url, plain.url]) as (output, _):
        order.publish("orders", 1, 2)
        assert [output(), output()] == [[value, False, True, first.url] for value in (1, 2)]
        first.stop()
        order.publish("orders", 3)
        assert output() == [3, False, True, second.url]
        second.stop()
        order.publish("orders", 4)
        order.stamp()
        assert output() == [4, False, True, plain.url]


def test_a_faulty_frame_is_never_delivered(node):
    script = """
    for (const relay of input) {
      const stream = read(relay, { topics: ["orders"], start: "shop/log1/0" });
      say(await take(stream, 3));
      stream.close();
    }
    """
    with ExitStack() as stack:
        relays = [stack.enter_context(faulty_relay(fault)) for fault in FAULTS]
        with node(script, [url for url, _ in relays]) as (output, _):
            for _, starts in relays:
                assert output() == [1, 2, 3]
                assert starts[1] == "shop/log1/1"


def test_refusals_losses_and_misspelled_options_are_errors(order, start_relay, node):
    order.add("orders")
    order.lose("orders", partitions=2)
    script = """
    const start = "shop/log1/0";
    for (const options of [{ topics: ["none"] }, { topics: ["orders"], start }, { topic: "orders" }]) {
      const gs = [];
      try {
        for await (const event of read(input, options)) gs.push(event.g);
      } catch (error) {
        say([gs, error.code ?? error.name]);
      }
    }
    const stream = read(input, { topics: ["orders"], start, onLost: "skip" });
    for (let i = 0; i < 3; i++) say([(await stream.next()).value.lost ?? false, stream.position]);
    stream.close();
    """
    with node(script, start_relay().url) as (output, _):
        assert [output() for _ in range(3)] == [[[], "not_served"], [[1], "events_lost"], [[], "TypeError"]]
        assert [output() for _ in range(3)] == [[False, "shop/log1/1"], [True, "shop/log1/1"], [True, "shop/log1/2"]]


def test_a_slow_application_has_a_bounded_buffer_and_a_token_for_each_connection(order, start_relay, node, tmp_path):
    generate_keys(tmp_path / "key.pem", tmp_path / "keys.json")
    order.add("orders", b"x" * 100_000, count=120)
    relay = start_relay(jwks=tmp_path / "keys.json")
    script = """
    let tokens = 0;
    const token = async () => (tokens++ ? input.token : Promise.reject(new Error("offline")));
    const onStatus = ({ reason }) => reason.includes("full") && tokens === 2 && say(reason);
    const stream = read(input.url, { topics: ["orders"], start: "shop/log1/0", token, onStatus });
    await pause();
    say([await take(stream, 120), tokens]);
    stream.close();
    """
    token = sign_token(tmp_path / "key.pem", {"read": ["orders"]}, ttl_s=600)
    with node(script, {"url": relay.url, "token": token}) as (output, resume):
        assert output() == "the buffer is full"
        wait_until(lambda: not relay.clients(), "the client has disconnected")
        resume()
        assert output() == [order.gs("orders"), 3]


def test_an_event_has_its_stored_text_and_large_integers_can_be_exact(order, start_relay, node):
    texts = [
        '{"user":1844674407370955161,"2":1.50,"1":[-9007199254740993,9007199254740991,0.12345678901234567890]}',
        '{\n  "value": {"value": "\\"value\\":,}] 1844674407370955161 \\\\"},\n  "é": 12345678901234567890e0\n}\n',
        "1844674407370955161",
        '"value"',
        "plain text",
    ]
    for text in texts:
        order.add("orders", text.encode(), key=b"value", headers=(("value", b"\xff"),))
        order.lose("orders")
    order.add("orders", b"\xff")
    order.add("orders", None)
    script = """
    const options = { topics: ["orders"], start: "shop/log1/0", onLost: "skip" };
    const show = (value) => JSON.stringify(value, (_, each) => (typeof each === "bigint" ? `${each}n` : each));
    for (const bigInteger of [undefined, BigInt, String]) {
      const events = [];
      for await (const event of read(input, { ...options, bigInteger })) {
        if (!event.lost && events.push(event) === 7) break;
      }
      say(events.map((event) => event.text));
      say(events.slice(0, 3).map((event) => JSON.parse(show(event.value))));
    }
    """
    with node(script, start_relay().url) as (output, _):
        for big in (None, "{}n".format, str):
            assert output() == [*texts, None, None]
            first, second, third = output()
            assert second["value"] == {"value": '"value":,}] 1844674407370955161 \\'}
            assert first["1"][1:] == [9007199254740991, 0.12345678901234568]
            if big is None:
                assert first["user"] == third == 1844674407370955300
            else:
                assert first["user"] == third == big(1844674407370955161)
                assert first["1"][0] == big(-9007199254740993)
