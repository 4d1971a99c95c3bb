"""Tokens, origins and publishing."""

import base64
import json
import time

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from relay_server.running import take
from waiting import wait_until

from totalorder.errors import SettingsError
from totalorder.relay import AccessDenied, RelayReader
from totalorder.relay.core.errors import Refusal
from totalorder.relay.server.origins import OriginPolicy
from totalorder.relay.server.routes import MAX_VALUE_BYTES
from totalorder.relay.server.settings import RelaySettings
from totalorder.relay.tokens import TokenVerifier, generate_keys, sign_token


class Keys:
    def __init__(self, directory, name="own"):
        self.private, self.jwks = directory / f"{name}.pem", directory / f"{name}.json"
        generate_keys(self.private, self.jwks)

    def token(self, ttl_s=600, **claims):
        return sign_token(self.private, claims, ttl_s=ttl_s)

    def header(self, **claims):
        return {"Authorization": f"Bearer {self.token(**claims)}"}


def signed(claims, key, algorithm):
    return jwt.encode(claims, jwt.Key.load(key, algorithm), algorithm)


@pytest.fixture
def keys(tmp_path):
    return Keys(tmp_path)


def part(value):
    return base64.urlsafe_b64encode(json.dumps(value).encode()).decode().rstrip("=")


def test_forged_expired_and_malformed_tokens_are_refused(keys, tmp_path):
    verifier, claims = TokenVerifier(keys.jwks), {"read": ["*"], "exp": time.time() + 600}
    header, _, signature = keys.token(read=["orders"]).split(".")
    pem = keys.private.read_bytes()
    tokens = {
        None: "required",
        Keys(tmp_path, "other").token(read=["*"]): "none of the relay's keys",
        f"{header}.{part(claims)}.{signature}": "none of the relay's keys",
        f"{part({'alg': 'none'})}.{part(claims)}.": "none of the relay's keys",
        signed(claims, keys.jwks.read_text().encode().hex(), "HS256"): "none of the relay's keys",
        keys.token(-35, read=["*"]): "expired",
        keys.token(read=["*"], nbf=time.time() + 300): "not valid yet.*clocks",
        signed({"read": ["*"]}, pem, "ES256"): "exp",
        keys.token(read="orders"): "not a list",
        keys.token(read=["*"], where=None): "not a string",
        keys.token(read=["*"], aud="another service"): "audience",
        "a.b.c": "Invalid token",
        "\ud800": "not ASCII",
        "a" * 9_000: "longer than",
    }
    for token, reason in tokens.items():
        with pytest.raises(Refusal, match=reason) as refused:
            verifier.verify(token)
        assert refused.value.code == "unauthorized"


def test_audience_and_issuer_must_match_when_they_are_configured(keys):
    verifier = TokenVerifier(keys.jwks, audience="relay", issuer="shop")
    assert verifier.verify(keys.token(read=["a*"], aud="relay", iss="shop")).may_read("ab")
    for claims in ({"aud": "relay"}, {"iss": "shop"}, {"aud": "relay", "iss": "other"}):
        with pytest.raises(Refusal):
            verifier.verify(keys.token(**claims))


@pytest.mark.parametrize("algorithm", ["EdDSA", "RS256"])
def test_other_key_types_work(tmp_path, algorithm):
    key = ed25519.Ed25519PrivateKey.generate() if algorithm == "EdDSA" else rsa.generate_private_key(65537, 2048)
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    public = jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True)
    (tmp_path / "key.pem").write_bytes(pem)
    (tmp_path / "keys.json").write_text(json.dumps({"keys": [{**public, "kid": "k1"}]}))
    token = sign_token(tmp_path / "key.pem", {"read": ["a"]}, ttl_s=60, key_id="k1")
    assert TokenVerifier(tmp_path / "keys.json").verify(token).read == ("a",)


def test_a_key_without_alg_verifies_every_algorithm_of_its_type_and_a_key_with_alg_only_that(tmp_path):
    rsa_key, claims = rsa.generate_private_key(65537, 2048), {"read": ["a"], "exp": time.time() + 600}
    curves = {"ES256": ec.SECP256R1, "ES384": ec.SECP384R1, "ES512": ec.SECP521R1, "ES256K": ec.SECP256K1}

    def verify(algorithm, key, **fields):
        public = jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True)
        (tmp_path / "keys.json").write_text(json.dumps({"keys": [public | fields]}))
        return TokenVerifier(tmp_path / "keys.json").verify(signed(claims, key, algorithm))

    for algorithm, key in [
        *((name, rsa_key) for name in ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")),
        *((name, ec.generate_private_key(curve())) for name, curve in curves.items()),
        ("EdDSA", ed25519.Ed25519PrivateKey.generate()),
        ("EdDSA", ed448.Ed448PrivateKey.generate()),
    ]:
        assert verify(algorithm, key).read == ("a",), algorithm
    with pytest.raises(Refusal, match="none of the relay's keys"):
        verify("RS512", rsa_key, alg="RS256")


@pytest.mark.parametrize(("claim", "offset_s"), [("nbf", 20), ("iat", 20), ("exp", -2)])
def test_a_token_from_a_clock_that_differs_is_served(keys, order, start_relay, claim, offset_s):
    relay = start_relay(jwks=keys.jwks, heartbeat_s=0.05)
    claims = {"read": ["orders"], "exp": time.time() + 600, claim: time.time() + offset_s}
    token = signed(claims, keys.private.read_bytes(), "ES256")
    frames, _ = relay.exchange({"topics": ["orders"], "token": token}, frames=5)
    assert [frame["type"] for frame in frames] == ["start", *["events"] * 4]


def test_the_clock_skew_is_bounded_and_can_be_turned_off(keys):
    token = keys.token(-2, read=["*"])
    assert TokenVerifier(keys.jwks).verify(token).expires_at <= time.time() + 30
    with pytest.raises(Refusal, match="expired"):
        TokenVerifier(keys.jwks, clock_skew_s=0).verify(token)


def test_claims_that_the_relay_does_not_use_may_have_any_type(keys):
    assert TokenVerifier(keys.jwks).verify(keys.token(read=["a"], sub=42, jti=7)).read == ("a",)


def test_a_changed_key_set_is_reloaded_and_an_invalid_one_accepts_no_token(keys, tmp_path, start_relay, caplog):
    relay, other = start_relay(jwks=keys.jwks, heartbeat_s=0.1), Keys(tmp_path, "other")
    keys.jwks.write_text("{")
    wait_until(lambda: "Accepting no token" in caplog.text, "the invalid file is reported")
    assert relay.json("/v1/info", headers=keys.header())[0] == 503
    keys.jwks.write_text(other.jwks.read_text())
    wait_until(lambda: relay.json("/v1/info", headers=other.header())[0] == 200, "the new key is accepted")
    assert relay.json("/v1/info", headers=keys.header())[0] == 401


@pytest.mark.parametrize("text", ["", "[]", '{"keys": []}', '{"keys": [1]}', '{"keys": [{"kty": "oct", "k": "YQ"}]}'])
def test_an_unusable_key_set_is_a_settings_error(tmp_path, text):
    (tmp_path / "keys.json").write_text(text)
    with pytest.raises(SettingsError, match="key set"):
        TokenVerifier(tmp_path / "keys.json")


def test_a_token_limits_topics_and_status(keys, start_relay):
    relay, header = start_relay(jwks=keys.jwks), keys.header(read=["orders"])
    assert relay.json("/v1/events?topic=orders")[0] == 401
    assert relay.json("/v1/events?topic=orders&topic=payments", headers=header)[0] == 403
    assert relay.json("/v1/events", headers=header)[0] == 403
    assert relay.json("/v1/status", headers=header)[0] == 403
    assert relay.json("/v1/status", headers=keys.header(status=True))[0] == 200
    assert relay.json("/v1/info", headers=header)[1]["topics"] == ["orders"]
    assert relay.json("/health")[0] == 200
    with pytest.raises(AccessDenied, match="does not allow reading the topic 'payments'"):
        RelayReader(["payments"], relays=relay.url, token=keys.token(read=["orders"]))


def test_a_client_cannot_widen_the_filter_of_its_token(keys, order, start_relay):
    relay, token = start_relay(jwks=keys.jwks), keys.token(read=["orders"], where="region = 'EU'")
    for region, amount in (("US", 9), ("EU", 1), ("EU", 9)):
        order.add("orders", {"region": region, "amount": amount})
    relay.wait_for_g(3)
    for where, expected in ((None, [2, 3]), ("amount > 5 OR region = 'US'", [3])):
        with RelayReader(["orders"], relays=relay.url, token=token, where=where, start="earliest", until="now") as r:
            assert [event.g for event in r] == expected


def test_a_connection_ends_with_its_token_and_resumes_with_a_new_one(keys, order, start_relay):
    relay, issued = start_relay(jwks=keys.jwks, heartbeat_s=0.2), []

    def token():
        issued.append(keys.token(600 if relay.counter("refused.token_expired") else 1, read=["orders"]))
        return issued[-1]

    with RelayReader(["orders"], relays=relay.url, token=token) as reader:
        wait_until(lambda: relay.counter("refused.token_expired"), "the token expires")
        order.add("orders")
        assert take(reader, 1)[0].g == 1
    assert len(issued) == 2


def test_a_cookie_counts_only_for_the_relays_own_and_named_origins(keys, start_relay):
    relay = start_relay(jwks=keys.jwks, origins=("https://shop.example", "*"))
    cookie = {"Cookie": f"totalorder_token={keys.token(read=['orders'])}"}
    for origin, frame_type in ((relay.url, "start"), ("https://shop.example", "start"), ("https://a.example", "error")):
        (frame,), _ = relay.exchange({"topics": ["orders"]}, frames=1, headers={**cookie, "Origin": origin})
        assert frame["type"] == frame_type
        with relay.request("/v1/events?topic=orders", headers={**cookie, "Origin": origin}) as response:
            assert response.headers["Access-Control-Allow-Origin"] == origin
            assert ("Access-Control-Allow-Credentials" in response.headers) == (response.status == 200)
            assert response.status == (200 if frame_type == "start" else 401)


def test_a_foreign_page_can_neither_read_nor_publish(order, start_relay):
    relay, foreign = start_relay(publish=("orders",)), {"Origin": "https://evil.example"}
    assert relay.exchange({"topics": ["orders"]}, headers=foreign)[0][0]["code"] == "forbidden"
    for method, path in (("GET", "/v1/events?topic=orders"), ("POST", "/v1/topics/orders"), ("OPTIONS", "/v1/info")):
        with relay.request(path, method=method, headers=foreign) as response:
            assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (403, None)
    assert order.entries == []


@pytest.mark.parametrize(
    ("settings", "origin", "host", "allowed"),
    [
        ({}, "http://localhost:3000", "127.0.0.1:8470", True),
        ({}, None, "[::1]:8470", True),
        ({}, "null", "127.0.0.1:8470", False),
        ({}, "http://localhost.evil.example", "127.0.0.1:8470", False),
        ({}, "http://rebound.example:8470", "rebound.example:8470", False),
        ({}, None, "rebound.example:8470", False),
        ({"origins": ["HTTPS://Shop.example:443/"]}, "https://shop.example", "shop.example", True),
        ({"public": True, "origins": ["capacitor://localhost"]}, "capacitor://localhost", "relay.example", True),
        ({"public": True, "origins": ["capacitor://localhost"]}, "ionic://localhost", "relay.example", False),
        ({"public": True, "origins": ["safari-web-extension://A1"]}, "safari-web-extension://A1", "a.example", True),
        ({"public": True}, "http://localhost:3000", "relay.example", False),
        ({"public": True}, "https://relay.example", "relay.example", True),
    ],
)
def test_origins_and_hosts(settings, origin, host, allowed):
    policy = OriginPolicy(RelaySettings(**settings))
    if allowed:
        policy.check(origin, host)
    else:
        with pytest.raises(Refusal, match="not allowed"):
            policy.check(origin, host)


@pytest.mark.parametrize("origin", ["null", "shop.example", "://a", "wss://a", "file://a", "app://", "app://a/b"])
def test_an_origin_that_no_page_can_have_is_a_settings_error(origin):
    with pytest.raises(SettingsError, match="Invalid origin"):
        OriginPolicy(RelaySettings(origins=[origin]))


def test_publishing_needs_the_relays_flag_and_the_tokens_claim(keys, order, start_relay):
    relay = start_relay(jwks=keys.jwks, publish=("orders", "payments"))

    def post(path, body=b"1", **claims):
        return relay.json(f"/v1/topics/{path}", method="POST", body=body, headers=keys.header(**claims))

    assert post("orders", read=["*"])[0] == 403
    assert post("payments", publish=["orders"])[0] == 403
    assert post("shop.control", publish=["*"])[0] == 404
    assert post("orders?header=nameless", publish=["*"])[0] == 400
    assert post("orders", iter([b"x" * MAX_VALUE_BYTES, b"x"]), publish=["*"])[1]["code"] == "too_large"
    assert order.entries == []
    assert post("orders?key=k&header=a:b:c", b"\xff", publish=["orders"]) == (
        200,
        {"topic": "orders", "partition": 0, "offset": 0},
    )
    assert [(e.key, e.value, e.headers) for e in order.entries] == [(b"k", b"\xff", (("a", b"b:c"),))]
    assert post("orders", b"x" * MAX_VALUE_BYTES, publish=["*"])[0] == 200
