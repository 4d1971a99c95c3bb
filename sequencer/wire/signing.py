"""Signs and verifies control records in a domain that has a control key.

The *control key* is a secret held by the domain's sequencer and administrators. A key for each subscriber id is derived
from it. That key signs only for its id, so a tenant can change or end its own subscription and no other. Retiring a
topic needs the control key itself. A signature is a hex HMAC-SHA-256 of the domain and the whole request, including its
id, generation and nonce.

A tenant can instead sign with its own key pair (key_pairs.py), if the sequencer has the public key.
docs/operations/security.md describes what signatures do and do not protect.
"""

import hashlib
import hmac
import re
from dataclasses import dataclass, field
from functools import cached_property

from totalorder.errors import SettingsError
from totalorder.sequencer.wire.key_pairs import PublicKey, SecretKey, key_in
from totalorder.sequencer.wire.limits import MAX_CONTROL_KEYS
from totalorder.sequencer.wire.names import valid_id

RETIRE = "/retire"
"""The signer name for requests that retire a topic. It cannot collide with an id, because ids have no slash."""
_CONTROL_KEY = re.compile(r"[A-Za-z0-9+/=_-]{32,512}")
_KEY_OF_ID = re.compile(r"[0-9a-f]{64}")
_REQUEST = "totalorder control"


def key_of(control_key: str, *, domain: str, signer: str) -> str:
    """Derives the key of one subscriber id: the id, a colon and 64 hex digits.

    Raises SettingsError if the control key is malformed.
    """
    _check_control_key(control_key)
    return f"{signer}:{_hmac(control_key, 'totalorder key', domain, signer)}"


@dataclass(frozen=True, kw_only=True)
class Signer:
    """Signs the requests of one subscriber id, or of `RETIRE`.

    `key` is the domain's control key, the id's derived key or the secret key of its key pair. A malformed key or
    another id's key raises SettingsError. Messages never include a key.
    """

    key: str = field(repr=False)
    domain: str
    signer: str

    def __post_init__(self) -> None:
        if ":" not in self.key:
            object.__setattr__(self, "key", key_of(self.key, domain=self.domain, signer=self.signer))
        name, _, digits = self.key.rpartition(":")
        half = key_in(self.key)
        if isinstance(half, PublicKey):
            raise SettingsError(
                f"Wrong kind of key: control_key is the public key of id {name!r}, which is for the job",
                remedy="Use the secret key in the file that `totalorder control-key --new-pair` wrote",
            )
        if half is None and not (_KEY_OF_ID.fullmatch(digits) and (valid_id(name) or name == RETIRE)):
            raise SettingsError(
                "Invalid key: control_key is neither a domain's control key nor a subscriber id's key", remedy=_REMEDY
            )
        if name != self.signer:
            wanted = "the key to retire topics" if self.signer == RETIRE else f"the key of id {self.signer!r}"
            raise SettingsError(
                f"Wrong key: control_key belongs to id {name!r}, but this request needs {wanted}", remedy=_REMEDY
            )

    def sign(self, content: bytes) -> str:
        """Returns the signature of a request's content."""
        if isinstance(half := key_in(self.key), SecretKey):
            return half.sign(_joined(_REQUEST, self.domain, content.decode()))
        return _hmac(self.key, _REQUEST, self.domain, content.decode())


@dataclass(frozen=True, kw_only=True)
class Signatures:
    """Verifies the signatures of requests.

    `keys` holds the domain's control keys and the public keys of subscriber ids, in any order. At least one control key
    is required, and several allow key rotation. Anything else raises SettingsError.
    """

    keys: tuple[str, ...] = field(repr=False)
    domain: str

    def __post_init__(self) -> None:
        if len(self.keys) > MAX_CONTROL_KEYS:
            raise SettingsError(
                f"Too many keys: there are {len(self.keys)}, and the limit is {MAX_CONTROL_KEYS}",
                remedy="Do not list keys derived from the control key with `totalorder control-key ID`",
            )
        for number, key in enumerate(self.keys, 1):
            _check_key_of_job(key, number)
        if not self.control_keys:
            raise SettingsError(
                "No control key: there are only public keys, but the domain also needs a control key to retire topics",
                remedy="Generate one with `openssl rand -hex 32`",
            )

    @cached_property
    def control_keys(self) -> tuple[str, ...]:
        """The domain's control keys, without the public keys."""
        return tuple(key for key in self.keys if not isinstance(key_in(key), PublicKey))

    @cached_property
    def _public_keys(self) -> dict[str, list[PublicKey]]:
        by_id: dict[str, list[PublicKey]] = {}
        for half in map(key_in, self.keys):
            if isinstance(half, PublicKey):
                by_id.setdefault(half.id, []).append(half)
        return by_id

    def hold(self, content: bytes, signer: str, signature: object) -> bool:
        """Returns whether the signature is valid for this content and signer."""
        if not isinstance(signature, str) or not signature.isascii():
            return False
        parts = (_REQUEST, self.domain, content.decode())
        if any(key.holds(_joined(*parts), signature) for key in self._public_keys.get(signer, ())):
            return True
        keys = (key_of(key, domain=self.domain, signer=signer) for key in self.control_keys)
        return any(hmac.compare_digest(_hmac(key, *parts), signature) for key in keys)

    @property
    def prints(self) -> tuple[str, ...]:
        """Fingerprints that identify the keys without revealing them."""
        return tuple(_hmac(key, "totalorder print", self.domain) for key in self.keys)

    def signer(self, signer: str) -> Signer:
        """Returns the sequencer's own signer, which uses the first control key."""
        return Signer(key=self.control_keys[0], domain=self.domain, signer=signer)


_REMEDY = "Print an id's key with `totalorder control-key ID`"


def _check_key_of_job(key: str, number: int) -> None:
    name, _, digits = key.rpartition(":")
    half = key_in(key)
    if isinstance(half, SecretKey):
        raise SettingsError(
            f"Wrong kind of key: this is the secret key of id {name!r}, which only that subscriber should have",
            remedy="Give the job the public key that `totalorder control-key --new-pair` printed",
        )
    if name and _KEY_OF_ID.fullmatch(digits):
        raise SettingsError(
            f"Wrong kind of key: this is the key of id {name!r}, but the domain's control key is required",
            remedy="Get it from the operator who runs `totalorder sequence`",
        )
    if half is not None and half.is_weak:
        raise SettingsError(
            f"Weak key: key {number} is a public key for which anyone can sign",
            remedy="Generate a key pair with `totalorder control-key --new-pair`",
        )
    if half is None and (name or "ed25519-" in key):
        raise SettingsError(
            f"Invalid key: key {number} is neither a control key nor the public key of an id",
            remedy="A public key is the id, `:ed25519-public-` and 64 lower-case hex digits",
        )
    if half is None:
        _check_control_key(key)


def _check_control_key(key: str) -> None:
    if not _CONTROL_KEY.fullmatch(key):
        raise SettingsError(
            "Invalid control key: it must be 32 to 512 of the characters A-Z a-z 0-9 + / = _ -",
            remedy="Generate one with `openssl rand -hex 32`",
        )


def _hmac(key: str, *parts: str) -> str:
    return hmac.new(key.encode(), _joined(*parts), hashlib.sha256).hexdigest()


def _joined(*parts: str) -> bytes:
    # Domains and ids contain no zero byte, so different lists of parts never give the same text.
    return "\0".join(parts).encode()
