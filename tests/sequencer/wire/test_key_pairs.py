"""Tests tenants with their own key pair. The job gets the public key, and no secret is shared."""

import json
import re
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from totalorder.errors import EnvironmentProblem, SettingsError
from totalorder.sequencer.wire.control import (
    Renew,
    Request,
    Retire,
    Subscribe,
    Unsigned,
    Unsubscribe,
    Withdraw,
    encode_request,
    parse_request,
)
from totalorder.sequencer.wire.key_pairs import SecretKey, key_in
from totalorder.sequencer.wire.signing import RETIRE, Signatures, Signer

KEY = "k" * 32
OWN, NEIGHBOURS = SecretKey(id="me@here:1", raw=b"a" * 32), SecretKey(id="t", raw=b"b" * 32)
SIGNATURES = Signatures(keys=(OWN.public.line, KEY, NEIGHBOURS.public.line), domain="d")
RENEW = Renew(id=OWN.id, generation=1, nonce="n")
REQUESTS: list[Request] = [
    Subscribe(id=OWN.id, generation=1, nonce="n", topics=("T", "été"), lease_s=9, stamps_ends={0: 7}),
    Unsubscribe(id=OWN.id, generation=1, nonce="n"),
    Withdraw(id=OWN.id, generation=1, nonce="n"),
    RENEW,
]


def signed(request: Request, key: SecretKey = OWN, domain: str = "d") -> bytes:
    return encode_request(request, Signer(key=key.line, domain=domain, signer=key.id))


@pytest.mark.parametrize("request_", REQUESTS)
def test_request_signed_with_the_ids_key_pair_is_accepted(request_: Request) -> None:
    assert parse_request(signed(request_), SIGNATURES) == request_


@pytest.mark.parametrize("request_", REQUESTS)
def test_other_signatures_are_refused(request_: Request) -> None:
    good = json.loads(signed(request_))
    digits = good["signature"]
    odd: list[object] = [None, "", "ü" * 128, "0" * 128, "x" * 128, digits.upper(), digits[:-2], f"{digits}\n"]
    values = [json.dumps(good | {"signature": value}).encode() for value in odd]
    values += [json.dumps(good | {name: other}).encode() for name, other in (("generation", 2), ("nonce", "m"))]
    values += [signed(request_, NEIGHBOURS), signed(request_, replace(OWN, raw=b"c" * 32)), signed(request_, OWN, "e")]
    for value in values:
        with pytest.raises(Unsigned):
            parse_request(value, SIGNATURES)


def test_a_key_pair_cannot_sign_a_retire_request() -> None:
    with pytest.raises(Unsigned, match="the domain's control key"):
        parse_request(signed(Retire(id=OWN.id, nonce="n", topic="k", topic_id="uuid", seen={})), SIGNATURES)
    assert key_in(replace(OWN, id=RETIRE).public.line) is None


def test_public_key_is_never_used_for_signing() -> None:
    """A public key is not secret, so no id's key is derived from it and the job does not sign with it."""
    assert SIGNATURES.control_keys == (KEY,)
    assert SIGNATURES.signer(RETIRE) == Signer(key=KEY, domain="d", signer=RETIRE)


def test_key_of_one_id_can_be_replaced_or_revoked() -> None:
    newer, other = replace(OWN, raw=b"c" * 32), replace(RENEW, id=NEIGHBOURS.id)
    both = replace(SIGNATURES, keys=(*SIGNATURES.keys, newer.public.line))
    assert [parse_request(signed(RENEW, key), both) for key in (OWN, newer)] == [RENEW, RENEW]
    without = replace(SIGNATURES, keys=SIGNATURES.keys[1:])
    assert parse_request(signed(other, NEIGHBOURS), without) == other
    with pytest.raises(Unsigned):
        parse_request(signed(RENEW), without)
    assert set(without.prints) < set(SIGNATURES.prints), "recovery must require the removed key"


def test_each_half_in_the_others_place_is_refused_and_no_secret_is_shown() -> None:
    with pytest.raises(SettingsError, match="the public key of id 'me@here:1', which is for the job"):
        Signer(key=OWN.public.line, domain="d", signer=OWN.id)
    with pytest.raises(
        SettingsError, match="the secret key of id 'me@here:1', which only that subscriber"
    ) as in_the_job:
        Signatures(keys=(KEY, OWN.line), domain="d")
    with pytest.raises(SettingsError, match=r"belongs to id 'me@here:1', but .* of id 't'") as of_another:
        Signer(key=OWN.line, domain="d", signer="t")
    shown = f"{in_the_job.value}{of_another.value}{OWN!r}{Signer(key=OWN.line, domain='d', signer=OWN.id)!r}"
    assert OWN.raw.hex() not in shown
    assert OWN.raw.decode() not in shown


@pytest.mark.parametrize("line", [OWN.public.line[:-1], f"{OWN.public.line}0", OWN.public.line.upper(), "a b:1"])
def test_a_line_that_is_nearly_a_public_key_is_refused_by_its_number(line: str) -> None:
    with pytest.raises(SettingsError, match="key 2 is neither a control key nor the public key of an id"):
        Signatures(keys=(KEY, line), domain="d")


def test_signatures_match_the_documented_examples() -> None:
    """The documented signatures come from openssl, and the key pair from RFC 8032, section 7.1."""
    page = (Path(__file__).parents[3] / "docs" / "reference" / "formats.md").read_text(encoding="utf-8")
    example = dict(re.findall(r"^    (content|control key|HMAC|secret key|public key|Ed25519) +(\S+)$", page, re.M))
    signatures = Signatures(keys=(example["control key"], example["public key"]), domain="shop")
    content = example["content"].encode()
    for key, signature in ((example["control key"], example["HMAC"]), (example["secret key"], example["Ed25519"])):
        value = encode_request(parse_request(content), Signer(key=key, domain="shop", signer="billing"))
        assert json.loads(value) == json.loads(content) | {"signature": signature}
        assert signatures.hold(content, "billing", signature)


def test_missing_ed25519_extra_is_reported_at_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    secret, public = OWN.line, OWN.public.line
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.asymmetric.ed25519", None)
    with pytest.raises(EnvironmentProblem, match=r"pip install .\.\[ed25519\]"):
        Signer(key=secret, domain="d", signer=OWN.id)
    with pytest.raises(EnvironmentProblem, match=r"pip install .\.\[ed25519\]"):
        Signatures(keys=(KEY, public), domain="d")


@pytest.mark.parametrize("between", ["", "billing-", "billing_", "billing="])
def test_a_public_key_without_its_colon_is_no_control_key(between: str) -> None:
    """Otherwise anyone who knows it could sign for every id and retire topics."""
    with pytest.raises(SettingsError, match="key 2 is neither"):
        Signatures(keys=(KEY, between + OWN.public.line.rpartition(":")[2]), domain="d")


@pytest.mark.parametrize(
    "digits",
    [
        "00" * 32,
        "00" * 31 + "80",
        "01" + "00" * 31,
        "ec" + "ff" * 30 + "7f",
        "ed" + "ff" * 30 + "7f",
        "ee" + "ff" * 31,
        "26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05",
        "c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac03fa",
    ],
)
def test_a_public_key_for_which_everybody_can_sign_is_refused(digits: str) -> None:
    """For a small-order point, 1 followed by zeros is a valid signature of at least one message in eight."""
    with pytest.raises(SettingsError, match="anyone can sign"):
        Signatures(keys=(KEY, f"s:ed25519-public-{digits}"), domain="d")
