"""The frames between relays, the settings of a mesh, and certificates."""

import re
import shutil
import subprocess
from pathlib import Path

import msgspec
import pytest
import typer
from hypothesis import given, settings, strategies as st
from relay_mesh.certificates import BOTH_ENDS, Authority
from typer.testing import CliRunner

from totalorder.cli.relay import register
from totalorder.cli.shared import add_shared_options
from totalorder.errors import SettingsError, WireError
from totalorder.relay.core.spans import EventEntry, LiveEntry, LiveSpan, LossEntry, Span
from totalorder.relay.mesh import wire
from totalorder.relay.mesh.settings import MeshSettings
from totalorder.relay.mesh.tls import load_contexts
from totalorder.relay.overlay.messages import (
    Beat,
    Data,
    GetPeers,
    Join,
    Leave,
    LiveData,
    Peer,
    Peers,
    Ping,
    Pong,
    Replaced,
    Want,
)

ID = "0123456789abcdef" * 2
PEER = Peer(ID, "relay-1:8471", 7)
EVENT = EventEntry(4, "orders", 2, "orders", "id", 0, 1, None, b"{}", (("h", b"v"),), 9)
LOSS = LossEntry(5, None, None, "orders", "id", 0, 2, 3)
LIVE = LiveEntry(0, "orders", 0, "orders", "id", 0, 1, None, b"{}", (), 9, (9, -1, 0, 0, 1), 7)
LIVE_FIELDS = [2, 0, "orders", 0, "orders", "id", 0, 1, None, b"{}", [], 9, [9, -1, 0, 0, 1], 7]
ENTRIES = [
    [0, 4, "orders", 2, "orders", "id", 0, 1, None, b"{}", [["h", b"v"]], 9],
    [1, 5, None, None, "orders", "id", 0, 2, 3],
]
VERSION_1 = [
    (Ping(1.5, 8), [1, 1.5, 8]),
    (Pong(1.5, 8), [2, 1.5, 8]),
    (Join(PEER), [3, [ID, "relay-1:8471", 7]]),
    (GetPeers(), [4]),
    (Peers([PEER], True), [5, [[ID, "relay-1:8471", 7]], True]),
    (Replaced(PEER), [6, [ID, "relay-1:8471", 7]]),
    (Want("orders", None), [7, "orders", None, False, False]),
    (Leave("*"), [8, "*"]),
    (Data(Span("orders", 3, 6, [EVENT, LOSS]), True, "6.a"), [9, ["orders", 3, 6, ENTRIES], True, "6.a"]),
    (Beat("orders", ID, 1, 6, 5, True), [10, "orders", ID, 1, 6, 5, True]),
    (LiveData(LiveSpan("orders", 3, (8,), (10,), [LIVE])), [11, ["orders", 3, [8], [10], [LIVE_FIELDS]]]),
]
pack = msgspec.msgpack.encode


@pytest.mark.parametrize(("message", "fields"), VERSION_1, ids=lambda value: type(value).__name__)
def test_messages_keep_the_layout_of_version_1(message, fields):
    assert wire.encode(message) == len(pack(fields)).to_bytes(4, "big") + pack(fields)
    assert wire.decode_message(pack(fields)) == message
    assert wire.decode_message(pack([*fields, "a later field"])) == message


def test_a_request_of_an_earlier_release_is_not_live():
    assert wire.decode_message(pack([7, "orders", 3, True])) == Want("orders", 3, refresh=True, live=False)


@pytest.mark.parametrize(
    "span",
    [
        ["orders", -1, [8], [10], []],
        ["orders", 3, [10], [8], []],
        ["orders", 3, [], [], []],
        ["orders", 3, [8], [9], [LIVE_FIELDS]],
        ["orders", 3, [10], [11], [LIVE_FIELDS]],
        ["orders", 3, [8], [10], [LIVE_FIELDS, LIVE_FIELDS]],
        ["payments", 3, [8], [10], [LIVE_FIELDS]],
    ],
)
def test_a_malformed_live_span_is_refused(span):
    with pytest.raises(WireError, match="Malformed frame"):
        wire.decode_message(pack([11, span]))


def test_a_hello_keeps_the_layout_of_version_1():
    body = pack({"version": 1, "order": "shop/log", "peer": [ID, "relay-1:8471", 7]})
    assert wire.encode(wire.Hello(wire.VERSION, "shop/log", PEER))[4:] == body
    assert wire.decode_hello(body, "shop/log") == PEER


@pytest.mark.parametrize(
    "body",
    [
        b"",
        pack([99]),
        pack([4]) + b"\x00",
        pack([1, 1.5, -1]),
        pack([3, ["z" * 32, "relay-1:8471", 7]]),
        pack([3, [ID, "relay\x1b[2J:8471", 7]]),
        pack([3, [ID, "relay-1:8471\n", 7]]),
        pack([5, [[ID, "relay-1:8471", 7]] * 513, False]),
        pack([7, "x" * 5000, None, False]),
        pack([7, "", None, False]),
        pack([9, ["orders", 4, 6, ENTRIES], True]),
        pack([9, ["orders", 3, 6, ENTRIES[::-1]], True]),
        pack([9, ["payments", 3, 6, ENTRIES], True]),
        pack([9, ["orders", 0, 2**64 - 1, []], True]),
        b"\x92\x08\xa2\xff\xfe",
        b"\x92\x04" + b"\x91" * 100_000,
        b"\x93\x05\xdd\xff\xff\xff\xff",
    ],
    ids=range(17),
)
def test_a_malformed_message_is_refused(body):
    with pytest.raises(WireError, match="Malformed frame"):
        wire.decode_message(body)


@settings(max_examples=200, deadline=None, derandomize=True)
@given(st.sampled_from(VERSION_1), st.integers(0, 200), st.binary(min_size=1, max_size=3))
def test_a_damaged_message_is_refused_or_is_a_valid_message(example, index, damage):
    body = pack(example[1])
    index %= len(body)
    try:
        message = wire.decode_message(body[:index] + damage + body[index + 1 :])
    except WireError:
        return
    assert wire.encode(wire.decode_message(wire.encode(message)[4:])) == wire.encode(message)


TLS = {"cert": Path("relay.pem"), "ca": Path("ca.pem")}


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"listen": "relay-1:8471"}, "Mutual TLS is required beyond loopback: --peer-listen"),
        ({"join": ["relay-1"]}, "Mutual TLS is required beyond loopback: --join"),
        ({"advertise": "relay-1"}, "Mutual TLS is required beyond loopback: --peer-advertise"),
        ({"listen": "0.0.0.0:8471", **TLS}, "Other relays cannot connect to 0.0.0.0"),
        ({"cert": Path("relay.pem")}, "Incomplete TLS settings"),
        ({"key": Path("relay.key")}, "Incomplete TLS settings"),
        ({"join": ["http://127.0.0.1:8471"]}, "Invalid --join address"),
        ({"join": ["127.0.0.1:99999"]}, "Invalid --join address"),
        ({"join": ["127.0.0.1:0"]}, "Invalid --join address"),
        ({"join": ["a..b:1"], **TLS}, "Invalid --join address"),
        ({"join": ["a b:1"], **TLS}, "Invalid --join address"),
        ({"replaces": "relay-2", "join": ["8471"]}, "Invalid relay id"),
        ({"replaces": ID}, "--replaces needs --join"),
    ],
)
def test_invalid_settings_are_refused(values, message):
    with pytest.raises(SettingsError, match=message):
        MeshSettings(**values)


def test_unusable_certificates_are_refused_at_the_start(tmp_path):
    authority, text = Authority(tmp_path), tmp_path / "text"
    text.write_text("not a certificate")
    good, ca = authority.issue()["cert"], authority.path
    cases = [
        ((tmp_path / "missing", None, ca), "Cannot load --peer-cert .*: No such file"),
        ((text, None, ca), "Cannot load --peer-cert .*: no usable certificate"),
        ((good, authority.issue("second")["cert"], ca), "with --peer-key .*: key values mismatch"),
        ((good, None, text), "Cannot load --peer-ca"),
        ((good, None, Authority(tmp_path, "other").path), "is not valid under .*: unable to get local issuer"),
        ((authority.issue("old", days=-1)["cert"], None, ca), "is not valid under .*: certificate has expired"),
        ((authority.issue("server", usages=BOTH_ENDS[:1])["cert"], None, ca), "is not valid under .* purpose"),
    ]
    for files, message in cases:
        with pytest.raises(SettingsError, match=message):
            load_contexts(*files)


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
def test_the_documented_commands_make_usable_certificates(tmp_path):
    page = (Path(__file__).parents[4] / "docs/operations/relay-mesh.md").read_text()
    (script,) = [block for block in re.findall(r"```sh\n(.*?)```", page, re.DOTALL) if "openssl" in block]
    subprocess.run(["sh", "-e", "-c", script], cwd=tmp_path, check=True, capture_output=True)
    contexts = load_contexts(tmp_path / "relay-1.pem", tmp_path / "relay-1.key", tmp_path / "ca.pem")
    assert contexts.server.cert_store_stats()["x509_ca"] == 1


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--join", "8471"], "need --peer-listen"),
        (["--peer-listen", "0", "--upstream", "ws://127.0.0.1:1"], "A leaf relay cannot be part of a mesh"),
        (["--peer-listen", "0", "--peer-cert", "missing.pem", "--peer-ca", "missing.pem"], "Cannot load --peer-ca"),
    ],
)
def test_the_command_checks_the_mesh_flags_before_it_connects(flags, message):
    app = typer.Typer()
    register(app)
    add_shared_options(app)
    result = CliRunner().invoke(app, ["relay", "--bootstrap-servers", "127.0.0.1:1", *flags])
    assert isinstance(result.exception, SettingsError)
    assert message in result.exception.what
