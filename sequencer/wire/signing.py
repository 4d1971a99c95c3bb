"""Signatures of control records: who may ask for what, where a domain has a control key.

A domain's *control key* is a secret that its sequencer holds, and whoever administers it. From it follows a key for
each subscriber id, which signs for that id alone: given to a tenant, it changes and ends the tenant's own subscription
and no other. Topics are retired with the control key itself. A signature is HMAC-SHA-256, in hex, over the domain and
the whole content of the request (id, generation and nonce among it): docs/operations/security.md says what that
does and what not. A tenant may sign the same by a key pair of its own instead (key_pairs.py), whose public key the
sequencer is told.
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
"""In the place of an id, for requests to retire a topic; no id has a slash."""
_CONTROL_KEY = re.compile(r"[A-Za-z0-9+/=_-]{32,512}")
_KEY_OF_ID = re.compile(r"[0-9a-f]{64}")
_REQUEST = "totalorder control"


def key_of(control_key: str, *, domain: str, signer: str) -> str:
    """The key that signs for one subscriber id alone: the id, a colon, and 64 hex digits. SettingsError for a control
    key that cannot be one.
    """
    _check_control_key(control_key)
    return f"{signer}:{_hmac(control_key, 'totalorder key', domain, signer)}"


@dataclass(frozen=True, kw_only=True)
class Signer:
    """Signs what one subscriber id asks, or `RETIRE`. `key` is the domain's control key, the id's own, or the secret
    one of its pair.

    SettingsError where it is none, or another id's; no key is ever shown.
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
                f"control_key is the public key of id {name!r}, which is for the job",
                remedy="The secret one is in the file that `totalorder control-key --new-pair` has written",
            )
        if half is None and not (_KEY_OF_ID.fullmatch(digits) and (valid_id(name) or name == RETIRE)):
            raise SettingsError("control_key is neither a domain's control key nor a subscriber id's", remedy=_REMEDY)
        if name != self.signer:
            wanted = "to retire topics" if self.signer == RETIRE else f"of id {self.signer!r}"
            raise SettingsError(f"control_key is that of id {name!r}, and not {wanted}", remedy=_REMEDY)

    def sign(self, content: bytes) -> str:
        """The signature of a request's content."""
        if isinstance(half := key_in(self.key), SecretKey):
            return half.sign(_joined(_REQUEST, self.domain, content.decode()))
        return _hmac(self.key, _REQUEST, self.domain, content.decode())


@dataclass(frozen=True, kw_only=True)
class Signatures:
    """Tells which requests are signed. `keys` are a domain's control keys, one at least, and several so that they can
    be replaced; and public keys of ids, in any place among them. SettingsError for anything else.
    """

    keys: tuple[str, ...] = field(repr=False)
    domain: str

    def __post_init__(self) -> None:
        if len(self.keys) > MAX_CONTROL_KEYS:
            raise SettingsError(
                f"there are {len(self.keys)} keys, and {MAX_CONTROL_KEYS} may be",
                remedy="Keys of ids that follow from the domain's need no line: `totalorder control-key ID`",
            )
        for number, key in enumerate(self.keys, 1):
            _check_key_of_job(key, number)
        if not self.control_keys:
            raise SettingsError(
                "there are public keys alone, and the domain needs a control key too, by which topics are retired",
                remedy="`openssl rand -hex 32` makes one",
            )

    @cached_property
    def control_keys(self) -> tuple[str, ...]:
        """Those of `keys` that are the domain's own."""
        return tuple(key for key in self.keys if not isinstance(key_in(key), PublicKey))

    @cached_property
    def _public_keys(self) -> dict[str, list[PublicKey]]:
        by_id: dict[str, list[PublicKey]] = {}
        for half in map(key_in, self.keys):
            if isinstance(half, PublicKey):
                by_id.setdefault(half.id, []).append(half)
        return by_id

    def hold(self, content: bytes, signer: str, signature: object) -> bool:
        """Whether the signature is one of this content for this signer."""
        if not isinstance(signature, str) or not signature.isascii():
            return False
        parts = (_REQUEST, self.domain, content.decode())
        if any(key.holds(_joined(*parts), signature) for key in self._public_keys.get(signer, ())):
            return True
        keys = (key_of(key, domain=self.domain, signer=signer) for key in self.control_keys)
        return any(hmac.compare_digest(_hmac(key, *parts), signature) for key in keys)

    @property
    def prints(self) -> tuple[str, ...]:
        """What tells the keys from others without showing them."""
        return tuple(_hmac(key, "totalorder print", self.domain) for key in self.keys)

    def signer(self, signer: str) -> Signer:
        """What the sequencer itself signs with: the first control key."""
        return Signer(key=self.control_keys[0], domain=self.domain, signer=signer)


_REMEDY = "`totalorder control-key ID` prints the key of an id"


def _check_key_of_job(key: str, number: int) -> None:
    name, _, digits = key.rpartition(":")
    half = key_in(key)
    if isinstance(half, SecretKey):
        raise SettingsError(
            f"this is the secret key of id {name!r}, which nobody else should have",
            remedy="The job is told the public one, which `totalorder control-key --new-pair` has printed",
        )
    if name and _KEY_OF_ID.fullmatch(digits):
        raise SettingsError(
            f"this is the key of id {name!r}, and the domain's own control key is wanted",
            remedy="Whoever runs `totalorder sequence` has it",
        )
    if half is not None and half.is_weak:
        raise SettingsError(
            f"key {number} is a public key for which everybody can sign",
            remedy="`totalorder control-key --new-pair` makes a pair",
        )
    if half is None and (name or "ed25519-" in key):
        raise SettingsError(
            f"key {number} is neither a control key nor the public key of an id",
            remedy="That is the id, `:ed25519-public-` and 64 hex digits in lower case",
        )
    if half is None:
        _check_control_key(key)


def _check_control_key(key: str) -> None:
    if not _CONTROL_KEY.fullmatch(key):
        raise SettingsError(
            "a control key is not 32 to 512 of the characters A-Z a-z 0-9 + / = _ -",
            remedy="`openssl rand -hex 32` makes one",
        )


def _hmac(key: str, *parts: str) -> str:
    return hmac.new(key.encode(), _joined(*parts), hashlib.sha256).hexdigest()


def _joined(*parts: str) -> bytes:
    # Neither a domain nor an id has a zero byte, so that no two lists of parts give one text.
    return "\0".join(parts).encode()
