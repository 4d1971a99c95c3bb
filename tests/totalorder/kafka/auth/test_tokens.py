"""Obtaining and renewing tokens, without a broker."""

import sys
import time
from types import SimpleNamespace

import pytest
from managed.identity import IdentityProvider

from totalorder.errors import BrokerUnavailable, EnvironmentProblem, SettingsError
from totalorder.kafka.auth import msk, tokens
from totalorder.kafka.auth.logins import CALLBACK, CallbackLogin, MskLogin, token_login
from totalorder.kafka.auth.tokens import Token, TokenSource, source_of
from totalorder.kafka.config import plain_names


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    with IdentityProvider(tmp_path_factory.mktemp("identity")) as running:
        yield running


@pytest.fixture(autouse=True)
def _fresh_tokens():
    tokens._shared.cache_clear()


def token_of(kafka):
    return source_of(token_login(plain_names(kafka)), []).token()


def test_a_token_is_renewed_early_and_outlasts_an_outage_of_its_source(monkeypatch):
    now, fetched, is_down = 0.0, [], False
    monkeypatch.setattr(tokens, "time", SimpleNamespace(monotonic=lambda: now))

    def fetch():
        fetched.append(now)
        if is_down:
            raise BrokerUnavailable("down")
        return Token(f"t{now:.0f}", now + 100)

    source = TokenSource(fetch, now=lambda: now)
    seen = []
    for now, is_down in [(0, 0), (74, 0), (75, 0), (150, 1), (150.5, 1), (174, 1), (175, 1), (176, 0)]:  # noqa: B007
        try:
            seen.append(source.token().value)
        except BrokerUnavailable as error:
            seen.append(error.what)
    assert seen == ["t0", "t0", "t75", "t75", "t75", "t75", "down", "t176"]
    assert fetched == [0, 75, 150, 174, 175, 176]


def test_a_token_is_renewed_in_time_after_the_clock_steps_back(monkeypatch):
    now, elapsed = 10_000.0, 0.0
    monkeypatch.setattr(tokens, "time", SimpleNamespace(monotonic=lambda: elapsed))
    source = TokenSource(lambda: Token(f"t{elapsed:.0f}", now + 100), now=lambda: now)
    assert source.token().value == "t0"
    now, elapsed = now - 3_600, 74
    assert source.token().value == "t0"
    elapsed = 75
    assert source.token().value == "t75"


def test_clients_share_one_token_from_the_endpoint(endpoint):
    before = len(endpoint.requests)
    assert token_of(endpoint.settings("app")) is token_of(endpoint.settings("app"))
    ((user, _, form),) = endpoint.requests[before:]
    assert (user, form) == ("app", {"grant_type": ["client_credentials"], "scope": ["kafka"]})


@pytest.mark.parametrize(
    ("reply", "kind", "message"),
    [
        ((400, {"error": "invalid_scope", "error_description": "\x1b[2J"}), SettingsError, r"invalid_scope: \\x1b"),
        ((302, {}), SettingsError, "HTTP 302"),
        ((429, {}), BrokerUnavailable, "HTTP 429"),
        ((503, []), BrokerUnavailable, "HTTP 503"),
        ((200, "<html>"), BrokerUnavailable, "has no access_token"),
        ((200, {"access_token": "a" * 2_000_000}), BrokerUnavailable, "has no access_token"),
        ((200, {"access_token": "a\x01b"}), SettingsError, "Invalid token"),
        ((200, {"access_token": "a", "expires_in": 0}), BrokerUnavailable, "already expired"),
    ],
)
def test_each_bad_response_is_classified(endpoint, monkeypatch, reply, kind, message):
    monkeypatch.setattr(endpoint, "reply", reply)
    with pytest.raises(kind, match=message):
        token_of(endpoint.settings("app"))


def test_an_endpoint_with_an_unknown_certificate_never_gets_the_secret(endpoint):
    kafka, before = endpoint.settings("app"), len(endpoint.requests)
    del kafka["https.ca.location"]
    with pytest.raises(SettingsError, match="TLS with the token endpoint"):
        token_of(kafka)
    assert len(endpoint.requests) == before


def test_a_callback_may_return_a_token_with_or_without_an_expiry(endpoint):
    later_s = round(time.time()) + 500
    for result, lifetime_s in [
        (("opaque", later_s), 500),
        (("opaque", later_s * 1000), 500),
        ("opaque\n", 60),
        (endpoint.token("app"), 3600),
    ]:
        token = token_of({"sasl.mechanism": "OAUTHBEARER", CALLBACK: lambda result=result: result})
        assert lifetime_s - 50 < token.expires_s - time.time() < lifetime_s + 1
        assert token.value not in repr(token)


@pytest.mark.parametrize(
    ("callback", "kind", "message"),
    [
        (lambda: None, SettingsError, "returned a NoneType"),
        (lambda: "Bearer abc", SettingsError, "without the word Bearer"),
        (lambda: 1 / 0, BrokerUnavailable, "the callback raised ZeroDivisionError"),
        ("no_such_module:token", SettingsError, "Cannot import"),
        ("os:sep", SettingsError, "is not a function"),
    ],
)
def test_a_faulty_callback_is_reported(callback, kind, message):
    with pytest.raises(kind, match=message):
        source_of(CallbackLogin(callback=callback), []).token()


def test_a_callback_is_imported_by_name():
    assert len(token_of({"sasl.mechanism": "OAUTHBEARER", CALLBACK: "secrets:token_hex"}).value) == 64


def test_the_aws_region_comes_from_the_host_name_first(monkeypatch):
    monkeypatch.delenv("AWS_DEFAULT_REGION", raising=False)
    monkeypatch.setenv("AWS_REGION", "us-east-2")
    assert msk.region_of(["b-1.shop.abc123.c2.kafka.eu-west-1.amazonaws.com:9098"]) == "eu-west-1"
    assert msk.region_of(["boot-abc.c1.kafka-serverless.ap-south-1.amazonaws.com:9098"]) == "ap-south-1"
    assert msk.region_of(["kafka.internal:9098"]) == "us-east-2"
    monkeypatch.delenv("AWS_REGION")
    with pytest.raises(SettingsError, match="Set AWS_REGION"):
        msk.region_of(["kafka.internal:9098"])


def test_msk_without_the_signer_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "aws_msk_iam_sasl_signer", None)
    monkeypatch.setenv("AWS_REGION", "us-east-2")
    with pytest.raises(EnvironmentProblem, match="`msk` extra"):
        source_of(MskLogin(), [])
