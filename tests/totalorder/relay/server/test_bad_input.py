"""Each bad request gets a clear refusal, and other clients are not affected."""

from contextlib import suppress
from urllib.parse import urlencode

import pytest
from relay_server.running import sse_messages, take
from waiting import wait_until

from totalorder.common.user_input import parse_address
from totalorder.errors import SettingsError
from totalorder.relay import RelayReader
from totalorder.relay.core.frames import MAX_REQUEST_BYTES
from totalorder.relay.server.settings import DEFAULT_PORT, RelaySettings

ORDERS = {"topics": ["orders"]}
UPGRADE = (
    b"GET /v1/stream HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
BAD_REQUESTS = [
    ("{", "bad_request", "Invalid request"),
    ("[" * 30_000, "bad_request", "Invalid request"),
    ('{"topics": ["\\ud800"]}', "bad_request", "Invalid request"),
    ({"topics": "orders"}, "bad_request", "Expected `array"),
    ({"topic": ["orders"]}, "bad_request", "unknown field `topic`"),
    ({"topics": []}, "bad_request", "Invalid number of topics: 0"),
    ({"topics": ["orders"] * 101}, "bad_request", "Invalid number of topics: 101"),
    ({"topics": [""]}, "bad_request", "Invalid topic name"),
    ({"topics": ["order\x1b"]}, "not_served", "Topic not served: 'order\\x1b'"),
    ({}, "not_served", "does not serve all topics"),
    ({**ORDERS, "where": "amount >"}, "bad_request", "ilter"),
    ({**ORDERS, "where": "(" * 500 + "a = 1" + ")" * 500}, "bad_request", "ilter"),
    ({**ORDERS, "where": "a = '" + "x" * 2_000 + "'"}, "bad_request", "ilter"),
    ({**ORDERS, "start": "yesterday"}, "bad_request", "Invalid start"),
    ({**ORDERS, "start": "2026-01-01T00:00"}, "bad_request", "Invalid start"),
    ({**ORDERS, "start": "0001-01-01T00:00+23:00"}, "bad_request", "Invalid start"),
    ({**ORDERS, "start": "9999-12-31T23:59-23:00"}, "bad_request", "in the future"),
    ({**ORDERS, "start": "shop/log1/" + "9" * 19}, "bad_request", "Invalid start"),
    ({**ORDERS, "start": "shop/log1/999"}, "bad_request", "after the end of the order"),
    ({**ORDERS, "start": "bank/log1/0"}, "wrong_order", "another order"),
    ({**ORDERS, "start": "shop/log2/0"}, "wrong_order", "another order"),
]


def read_to_end(connection):
    data = b""
    with connection, suppress(ConnectionResetError):
        while chunk := connection.recv(65_536):
            data += chunk
    return data


def test_bad_requests_are_refused_while_another_client_keeps_reading(order, start_relay):
    relay = start_relay()
    with RelayReader(["orders"], relays=relay.url) as bystander:
        for request, code, message in BAD_REQUESTS:
            (frame,), close_code = relay.exchange(request)
            assert (frame["type"], frame["code"], frame["retry"], close_code) == ("error", code, False, 1008), request
            assert message in frame["message"]
            g = order.add("orders")
            assert take(bystander, 1)[0].g == g
        assert relay.exchange(" " * (MAX_REQUEST_BYTES + 1)) == ([], 1009)
        assert relay.exchange(ORDERS, ORDERS)[0][-1]["message"] == "Unexpected second message"
        assert relay.clients() == 1


def test_bad_urls_are_refused_with_an_http_status(start_relay):
    relay = start_relay()
    for query, status, message in [
        ([("topic", "orders"), ("token", "secret")], 400, "A token in the URL"),
        ([("topics", "orders")], 400, "Unknown parameter: 'topics'"),
        ([("topic", "orders"), ("where", "a = 1"), ("where", "b = 1")], 400, "Repeated parameter"),
        ([("topic", b"\xff")], 404, "Topic not served"),
        ([("topic", "orders"), ("start", "shop/log2/1")], 409, "another order"),
    ]:
        found, body = relay.json(f"/v1/events?{urlencode(query)}")
        assert found == status
        assert message in body["message"]
    assert relay.json("/v1/stream")[1]["message"] == "This path needs a WebSocket"
    assert "proxy" in relay.json("/v1/stream", headers={"Sec-WebSocket-Version": "13"})[1]["remedy"]
    assert relay.json("/v1/events?topic=orders", headers={"Last-Event-ID": b"\xff/\xfe"})[0] == 400


def test_bytes_that_are_not_http_or_websocket_end_the_connection_without_a_traceback(start_relay):
    relay = start_relay()
    assert b" 400 " in read_to_end(relay.raw(b"\x16\x03\x01 not HTTP\r\n\r\n"))
    assert b" 400 " in read_to_end(relay.raw(b"GET /" + b"a" * 20_000 + b" HTTP/1.1\r\n\r\n"))
    connection = relay.raw(UPGRADE)
    assert b" 101 " in connection.recv(4_096)
    connection.sendall(b"\xff" * 20)
    assert read_to_end(connection).startswith(b"\x88")


def test_clients_that_gave_up_on_a_frozen_relay_leave_no_traceback_and_no_session(start_relay):
    relay = start_relay(publish=("orders",), max_clients=1)
    thaw = relay.freeze()
    head = b" HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n"
    for request in (
        UPGRADE,
        b"GET /v1/events?topic=orders%b\r\n" % head,
        b"POST /v1/topics/orders%bContent-Length: 5\r\n\r\n1" % head,
    ):
        for _ in range(3):
            relay.raw(request).close()
    thaw.set()
    wait_until(lambda: relay.exchange(ORDERS, frames=1)[0][0]["type"] == "start", "the only place is free")


@pytest.mark.slow
def test_a_client_that_closes_but_never_reads_does_not_keep_its_socket(order, start_relay):
    relay, request = start_relay(request_timeout_s=1_000), b'{"topics": ["orders"], "start": "shop/log1/0"}'
    order.add("orders", b"x" * 100_000, count=50)
    with relay.raw(UPGRADE, receive_buffer=4_096) as connection:
        assert b" 101 " in connection.recv(4_096)
        connection.sendall(bytes([0x81, 0x80 | len(request), 0, 0, 0, 0]) + request)
        wait_until(lambda: relay.counter("events") and relay.status()["clients"]["behind"], "the socket is full")
        connection.sendall(bytes([0x88, 0x80, 0, 0, 0, 0]))

        def is_reset():
            try:
                return not connection.send(b"\0")
            except ConnectionError:
                return True

        wait_until(is_reset, "the relay closes its socket")


def test_silent_connections_are_closed(start_relay):
    relay = start_relay(request_timeout_s=0.2, idle_timeout_s=0.2, heartbeat_s=0.2, publish=("orders",))
    silent, unfinished = relay.raw(), relay.raw(b"GET /health HTTP/1.1\r\nHost: loc")
    bodiless = relay.raw(b"POST /v1/topics/orders HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\n")
    assert "No request arrived" in relay.exchange()[0][0]["message"]
    assert read_to_end(silent) == read_to_end(unfinished) == b""
    assert b"The body did not arrive" in read_to_end(bodiless)


def test_clients_that_leave_during_a_lookup_cannot_multiply_the_readers(start_relay):
    relay = start_relay(start_timeout_s=0.1)
    relay.feed.slow_to_open = True
    for _ in range(4):
        assert relay.json("/v1/events?topic=orders&start=earliest")[1]["code"] == "unavailable"
    assert relay.feed.starts.count("earliest") == 2


def test_clients_beyond_the_limit_get_a_retry_response(order, start_relay):
    relay = start_relay(max_clients=1)
    with RelayReader(["orders"], relays=relay.url) as reader:
        (frame,), close_code = relay.exchange(ORDERS)
        assert (frame["code"], frame["retry"], close_code) == ("busy", True, 1013)
        assert relay.json("/v1/events?topic=orders")[0] == 503
        with relay.request("/v1/events?topic=orders", headers={"Accept": "text/event-stream"}) as response:
            assert [(m["event"], m["data"]["code"]) for m in sse_messages(response)] == [("refused", "busy")]
        order.add("orders")
        assert take(reader, 1)
    wait_until(lambda: relay.exchange(ORDERS, frames=1)[0][0]["type"] == "start", "the place is free again")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"host": "0.0.0.0"}, "Authentication is required"),
        ({"host": "::"}, "Authentication is required"),
        ({"host": "relay.example"}, "Authentication is required"),
        ({"topics": ["orders", ""]}, "Invalid topic name"),
        ({"topics": ["*"]}, "Invalid topic name"),
        ({"history_mb": float("nan")}, "--history-mb must be positive"),
        ({"replays": 0}, "--replays must be positive"),
        ({"drain_s": -1}, "--drain-s must be between 0 and 3600"),
        ({"clock_skew_s": float("nan")}, "--clock-skew-s must be between 0 and 3600"),
        ({"audience": "relay"}, "need --jwks"),
    ],
)
def test_invalid_settings(settings, message):
    with pytest.raises(SettingsError, match=message):
        RelaySettings(**settings)


def test_listen_addresses_are_parsed_and_validated(start_relay):
    assert [parse_address("--listen", text, DEFAULT_PORT) for text in ("9000", "[::1]:1", "relay")] == [
        ("127.0.0.1", 9000),
        ("::1", 1),
        ("relay", 8470),
    ]
    for text in ("", ":80", "a:b", "a:70000", "http://a:1"):
        with pytest.raises(SettingsError, match="Invalid --listen address"):
            parse_address("--listen", text, DEFAULT_PORT)
    with pytest.raises(SettingsError, match=r"Cannot listen on .* already in use"):
        start_relay(port=start_relay().port)
