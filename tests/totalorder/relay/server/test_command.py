"""`totalorder relay keygen`, `token` and `status`, `totalorder read --relay`, and mistakes in their arguments."""

import json
import re
import shlex
import ssl
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from totalorder.cli.app import main
from totalorder.relay import RelayReader, RelayUnavailable


@pytest.fixture
def run(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def run(line):
        with pytest.raises(SystemExit) as done:
            main(shlex.split(line))
        return done.value.code or 0, *capsys.readouterr()

    return run


def test_from_keys_to_a_token_to_events_and_status(run, order, start_relay, tmp_path):
    assert run("relay keygen")[0] == 0
    assert (tmp_path / "private.pem").stat().st_mode & 0o077 == 0
    key = (tmp_path / "private.pem").read_bytes()
    assert "already exists" in run("relay keygen --jwks other.json")[2]
    assert (tmp_path / "private.pem").read_bytes() == key

    for amount in (5, 500):
        order.add("orders", {"amount": amount})
    relay = start_relay(jwks=tmp_path / "keys.json")
    token = run("relay token --key private.pem --read orders,payments --where 'amount > 100' --status --ttl 5m")[1]
    (tmp_path / "token").write_text(token)
    code, out, err = run(f"read orders payments --relay {relay.url} --token-file token --json")
    assert (code, [json.loads(line)["g"] for line in out.splitlines()]) == (0, [2])
    assert json.loads(err) == {"position": "shop/log1/2"}
    assert "A token is required" in run(f"read orders --relay {relay.url}")[2]

    assert "A token is required" in run(f"relay status {relay.url}")[2]
    code, out, _ = run(f"relay status {relay.url} --token {token}")
    assert code == 0
    assert re.search(r"^status +ok\nposition +shop/log1/2,", out)
    assert re.search(r"^tree +low +high +events .*\nidle +0 +2 +0 .*\norders +0 +2 +2 ", out, re.MULTILINE)


def test_read_prints_live_events_and_continues_at_their_position(run, order, start_relay):
    order.publish("orders", 1, 2)
    read = f"read orders --relay {start_relay(live=True).url} --live --json --max 1"
    code, out, err = run(read)
    first = json.loads(out)
    assert (code, first["g"], first["position"]) == (0, None, json.loads(err)["position"])
    assert json.loads(run(f"{read} --start {first['position']}")[1])["offset"] == 1


def test_a_relay_serves_tls(run, start_relay, tmp_path):
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=relay")
    day, now = timedelta(days=1), datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
    pem = serialization.Encoding.PEM
    (tmp_path / "cert.pem").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem))
    (tmp_path / "key.pem").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    url = f"https://localhost:{start_relay(tls_cert=tmp_path / 'cert.pem', tls_key=tmp_path / 'key.pem').port}"
    assert run(f"relay status {url} --ca cert.pem")[0] == 0
    with RelayReader(["orders"], relays=url, tls=ssl.create_default_context(cafile="cert.pem")) as reader:
        assert reader.position.g == 0
    with pytest.raises(RelayUnavailable, match="certificate"):
        RelayReader(["orders"], relays=url, outage_timeout_s=0.01)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("relay --listen 0.0.0.0:8470", "Authentication is required to listen on 0.0.0.0"),
        ("relay --where 'a = 1'", "need --upstream"),
        ("relay --upstream ws://127.0.0.1:8470 --publish orders", "A leaf relay cannot publish"),
        ("relay --upstream ws://127.0.0.1:8470 --where 'a ='", "Invalid filter"),
        ("relay token --key missing.pem --read orders", "Cannot read the key"),
        ("relay token --key missing.pem --read orders --ttl soon", "Invalid --ttl"),
        ("relay token --key missing.pem", "The token would allow nothing"),
        ("relay status 127.0.0.1:8470", "Invalid relay address"),
        ("read --pattern 'o.*' --relay ws://127.0.0.1:8470", "Not available with a relay: --pattern"),
    ],
)
def test_mistakes_in_arguments(run, line, message):
    code, out, err = run(line)
    assert (code, out) == (2, "")
    assert message in err
