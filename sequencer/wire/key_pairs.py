"""Ed25519 key pairs (RFC 8032) for subscriber ids. The tenant keeps the secret key, and the job gets the public key.

A key is one line of text: the id, a colon, `ed25519-secret-` or `ed25519-public-`, and 32 bytes in hex. The
`cryptography` package is imported only when such a key is used.
"""

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from totalorder.errors import EnvironmentProblem
from totalorder.sequencer.wire.names import valid_id

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

KEY_BYTES = 32
_LINE = re.compile(r"(.+):ed25519-(secret|public)-([0-9a-f]{64})")
_SIGNATURE = re.compile(r"[0-9a-f]{128}")
_PRIME = 2**255 - 19
_Y_OF_ORDER_8 = 0x05FC536D880238B13933C6D305ACDFD5F098EFF289F4C345B027B2C28F95E826
_Y_OF_SMALL_ORDER = {0, 1, _PRIME - 1, _Y_OF_ORDER_8, _PRIME - _Y_OF_ORDER_8}


@dataclass(frozen=True, kw_only=True)
class PublicKey:
    """Verifies the signatures of one subscriber id."""

    id: str
    raw: bytes

    def __post_init__(self) -> None:
        _algorithm()

    @property
    def line(self) -> str:
        """The key as a line of the job's key file."""
        return _line(self.id, "public", self.raw)

    @property
    def is_weak(self) -> bool:
        """Whether the key is a small-order point, such as all zeros, for which OpenSSL accepts forged signatures."""
        return int.from_bytes(self.raw, "little") % 2**255 % _PRIME in _Y_OF_SMALL_ORDER

    def holds(self, message: bytes, signature: str) -> bool:
        """Returns whether `signature`, 128 hex digits, is this key pair's signature of the message."""
        from cryptography.exceptions import InvalidSignature

        if not _SIGNATURE.fullmatch(signature):
            return False
        _, public = _algorithm()
        try:
            public.from_public_bytes(self.raw).verify(bytes.fromhex(signature), message)
        except InvalidSignature:
            return False
        return True


@dataclass(frozen=True, kw_only=True)
class SecretKey:
    """Signs for one subscriber id. Any `KEY_BYTES` random bytes form a valid key."""

    id: str
    raw: bytes = field(repr=False)

    def __post_init__(self) -> None:
        _algorithm()

    @property
    def line(self) -> str:
        """The key as a line of the tenant's key file."""
        return _line(self.id, "secret", self.raw)

    @property
    def public(self) -> PublicKey:
        """The matching public key."""
        return PublicKey(id=self.id, raw=self._loaded().public_key().public_bytes_raw())

    def sign(self, message: bytes) -> str:
        """Returns the signature in hex. Signing is deterministic."""
        return self._loaded().sign(message).hex()

    def _loaded(self) -> "Ed25519PrivateKey":
        secret, _ = _algorithm()
        return secret.from_private_bytes(self.raw)


def key_in(line: str) -> PublicKey | SecretKey | None:
    """Parses a key line, or returns None for other text. Raises EnvironmentProblem if `cryptography` is missing."""
    found = _LINE.fullmatch(line)
    if found is None or not valid_id(found[1]):
        return None
    half = SecretKey if found[2] == "secret" else PublicKey
    return half(id=found[1], raw=bytes.fromhex(found[3]))


def _line(id_: str, half: Literal["secret", "public"], raw: bytes) -> str:
    return f"{id_}:ed25519-{half}-{raw.hex()}"


def _algorithm() -> "tuple[type[Ed25519PrivateKey], type[Ed25519PublicKey]]":
    try:
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
    except ModuleNotFoundError as error:
        raise EnvironmentProblem(
            "Missing package: an Ed25519 key needs the package cryptography, which is not installed",
            remedy="Install the extra from the checkout or URL that totalorder came from: pip install '.[ed25519]'",
        ) from error
    return Ed25519PrivateKey, Ed25519PublicKey
