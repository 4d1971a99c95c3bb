"""JSON Web Tokens: what they permit, how a relay verifies them, and how `relay token` makes them."""

import json
import logging
import math
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from jwt.algorithms import ECAlgorithm

from totalorder.common.user_input import read_text
from totalorder.errors import SettingsError
from totalorder.relay.core.errors import Refusal

MAX_TOKEN_BYTES = 8_000

_LOG = logging.getLogger("totalorder.relay")
_CURVE_ALGORITHMS = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}
_KEY_TYPE_ALGORITHMS = {"RSA": ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"), "OKP": ("EdDSA",)}
"""What a key without `alg` may verify. An EC key's curve implies its one algorithm."""


@dataclass(frozen=True, slots=True)
class Permissions:
    """What a client may do. A name that ends in `*` stands for all topics that start with the rest of it."""

    read: Sequence[str] = ()
    publish: Sequence[str] = ()
    where: str | None = None
    status: bool = False
    expires_at: float = math.inf

    def may_read(self, topic: str | None) -> bool:
        """Return whether a topic may be read. None stands for the whole domain."""
        return "*" in self.read if topic is None else _matches(self.read, topic)

    def may_publish(self, topic: str) -> bool:
        """Return whether a topic may be written."""
        return _matches(self.publish, topic)


UNRESTRICTED = Permissions(read=("*",), publish=("*",), status=True)
"""The permissions of every client of a relay that has no key set."""


def _matches(names: Sequence[str], topic: str) -> bool:
    return any(topic.startswith(name[:-1]) if name.endswith("*") else topic == name for name in names)


class TokenVerifier:
    """Verifies tokens against the public keys in a JWKS file, and reloads the file when it changes."""

    def __init__(
        self, path: Path, *, audience: str | None = None, issuer: str | None = None, clock_skew_s: float = 30.0
    ) -> None:
        self._path, self._audience, self._issuer, self._clock_skew_s = path, audience, issuer, clock_skew_s
        self._version = self._file_version()
        self._keys = _load_key_set(path)

    def _file_version(self) -> tuple[int, int] | None:
        try:
            stat = self._path.stat()
        except OSError:
            return None
        return stat.st_mtime_ns, stat.st_size

    def reload(self) -> None:
        """Load the file again if it has changed. An invalid one has no keys, since the edit may have revoked one."""
        if (version := self._file_version()) != self._version:
            self._version = version
            try:
                self._keys = _load_key_set(self._path)
            except SettingsError as error:
                self._keys = []
                _LOG.warning("Accepting no token until the key set is corrected: %s", error)

    def verify(self, token: str | None) -> Permissions:
        """Return the permissions of a token, or raise Refusal."""
        if not token:
            raise Refusal(
                "unauthorized",
                "A token is required",
                remedy="Send it in the Authorization header, the totalorder_token cookie or the WebSocket request",
            )
        if not self._keys:
            raise Refusal("unavailable", "The relay's key set is invalid", remedy="Try again later")
        try:
            if len(token) > MAX_TOKEN_BYTES or not token.isascii():
                raise jwt.InvalidTokenError(f"it is not ASCII, or longer than {MAX_TOKEN_BYTES} bytes")
            return _permissions_of(self._claims(token), self._clock_skew_s)
        except jwt.ImmatureSignatureError:
            raise Refusal(
                "unauthorized",
                f"Invalid token: it is not valid yet; its nbf is over {self._clock_skew_s:g} s ahead",
                remedy="Check the clocks of the relay and of the machine that signs tokens",
            ) from None
        except (jwt.PyJWTError, RecursionError, OverflowError, TypeError) as error:
            reason = "it has expired" if isinstance(error, jwt.ExpiredSignatureError) else str(error)[:200]
            raise Refusal("unauthorized", f"Invalid token: {reason}", remedy="Request a new token") from None

    def _claims(self, token: str) -> dict[str, Any]:
        header = jwt.get_unverified_header(token)
        for key in self._keys:
            # The key decides the algorithm. The header only narrows down which keys are tried.
            has_id = key.key_id is None or header.get("kid") in (None, key.key_id)
            if has_id and key.algorithm_name == header.get("alg"):
                try:
                    return jwt.decode(
                        token,
                        key,
                        algorithms=[key.algorithm_name],
                        audience=self._audience,
                        issuer=self._issuer,
                        leeway=self._clock_skew_s,
                        options={"require": ["exp"], "verify_iat": False, "verify_sub": False, "verify_jti": False},
                    )
                except jwt.InvalidSignatureError:
                    continue
        raise jwt.InvalidTokenError("none of the relay's keys has signed it")


def _permissions_of(claims: dict[str, Any], clock_skew_s: float) -> Permissions:
    read, publish, where = claims.get("read", []), claims.get("publish", []), claims.get("where")
    for name, topics in (("read", read), ("publish", publish)):
        if not isinstance(topics, list) or not all(isinstance(topic, str) for topic in topics):
            raise jwt.InvalidTokenError(f"the claim {name!r} is not a list of topics")
    if "where" in claims and not isinstance(where, str):
        raise jwt.InvalidTokenError("the claim 'where' is not a string")
    # A connection ends at `exp`, so that its client renews the token. A client whose clock is slow comes back with
    # the same token, and is served for the rest of the tolerance.
    expires_at = float(claims["exp"])
    if expires_at <= time.time():
        expires_at += clock_skew_s
    return Permissions(tuple(read), tuple(publish), where, claims.get("status") is True, expires_at)


def _load_key_set(path: Path) -> list[jwt.PyJWK]:
    remedy = "Use a JWKS file with public keys; `totalorder relay keygen` creates one"
    text = read_text(path, "the key set")
    try:
        entries = json.loads(text)["keys"]
        if any("d" in entry or entry.get("kty") == "oct" for entry in entries):
            raise SettingsError(f"The key set contains a private or shared key: {path}", remedy=remedy)
        keys = [key for entry in entries if entry.get("use", "sig") == "sig" for key in _for_each_algorithm(entry)]
        return list(jwt.PyJWKSet(keys).keys)
    except SettingsError:
        raise
    except (json.JSONDecodeError, RecursionError) as error:
        raise SettingsError(f"Invalid key set: {path} is not JSON: {error}", remedy=remedy) from None
    except ValueError, KeyError, TypeError, AttributeError, jwt.PyJWTError:
        raise SettingsError(f"Invalid key set: {path} has no usable key", remedy=remedy) from None


def _for_each_algorithm(entry: dict[str, Any]) -> list[dict[str, Any]]:
    if entry.get("alg") or entry.get("kty") not in _KEY_TYPE_ALGORITHMS:
        return [entry]
    return [{**entry, "alg": algorithm} for algorithm in _KEY_TYPE_ALGORITHMS[entry["kty"]]]


def sign_token(key_file: Path, claims: dict[str, Any], *, ttl_s: float, key_id: str | None = None) -> str:
    """Return a token with these claims that expires after `ttl_s`, signed with a private key in PEM format."""
    remedy = "Use an unencrypted Ed25519, EC or RSA private key in PEM format; `totalorder relay keygen` creates one"
    pem = read_text(key_file, "the key").encode()
    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise SettingsError(f"Invalid private key: {key_file}", remedy=remedy) from None
    if isinstance(key, ed25519.Ed25519PrivateKey):
        algorithm = "EdDSA"
    elif isinstance(key, rsa.RSAPrivateKey):
        algorithm = "RS256"
    elif isinstance(key, ec.EllipticCurvePrivateKey) and key.curve.name in _CURVE_ALGORITHMS:
        algorithm = _CURVE_ALGORITHMS[key.curve.name]
    else:
        raise SettingsError(f"Unsupported key type: {key_file}", remedy=remedy)
    headers = None if key_id is None else {"kid": key_id}
    return jwt.encode(
        {**claims, "exp": math.ceil(time.time() + ttl_s)}, jwt.Key.load(key, algorithm), algorithm, headers
    )


def generate_keys(key_file: Path, jwks_file: Path) -> None:
    """Write a new ES256 private key, readable only by its owner, and a key set with its public key."""
    for path in (key_file, jwks_file):
        if path.exists():
            raise SettingsError(f"The file already exists: {path}", remedy="Choose another name, or delete the file")
    key = ec.generate_private_key(ec.SECP256R1())
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    public = {**ECAlgorithm.to_jwk(key.public_key(), as_dict=True), "alg": "ES256", "use": "sig"}
    try:
        with open(key_file, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(pem)
        try:
            with jwks_file.open("x") as text_file:
                text_file.write(json.dumps({"keys": [public]}, indent=2) + "\n")
        except OSError:
            key_file.unlink()
            raise
    except OSError as error:
        raise SettingsError(f"Cannot write {error.filename}: {error.strerror}") from None
