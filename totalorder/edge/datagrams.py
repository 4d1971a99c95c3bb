"""Turns messages into encrypted and authenticated datagrams, and back."""

import struct
from collections import Counter
from dataclasses import dataclass

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from totalorder.edge.core.messages import MAX_SOURCE, Message

VERSION = 1
MAX_DATAGRAM_BYTES = 1200
_HEADER = struct.Struct(">BBQQ")  # version, key id, source, counter
_TAG_BYTES = 16
_WINDOW = 1024
_WINDOW_MASK = (1 << _WINDOW) - 1
_MAX_SENDERS = 2048


@dataclass(slots=True)
class _Sender:
    """A peer's cipher and its replay window. Bit n of `seen` stands for the counter `newest - n`."""

    key_id: int
    cipher: ChaCha20Poly1305 | None
    newest: int = 0
    seen: int = 0


def _derive(key: bytes, info: bytes, length: int) -> bytes:
    return HKDF(SHA256(), length, salt=None, info=b"totalorder edge 1 " + info).derive(key)


class DatagramCodec:
    """Seals the datagrams of one source and opens those of its peers.

    Each source has its own derived key and counts its datagrams, so no nonce is used twice with one key.

    Attributes:
        counts: The datagrams that were `rejected` (not authentic), `replayed`, or `unreadable` (authentic but unknown).
    """

    def __init__(self, group: str, source: int, keys: list[bytes]) -> None:
        self._group, self._source = group.encode(), source
        self._counter = 0
        self._senders: dict[int, _Sender] = {}
        self._encode = msgspec.msgpack.Encoder().encode
        self._decode = msgspec.msgpack.Decoder(Message).decode
        self.counts: Counter[str] = Counter()
        self.set_keys(keys)

    def set_keys(self, keys: list[bytes]) -> None:
        """Seal with the first key from now on, and accept only these keys."""
        self.keys = keys
        self._ids = [_derive(key, b"id", 1)[0] for key in keys]
        self._cipher = self._cipher_of(keys[0], self._source)
        for sender in self._senders.values():
            sender.cipher = None

    def _cipher_of(self, key: bytes, source: int) -> ChaCha20Poly1305:
        return ChaCha20Poly1305(_derive(key, b"key " + source.to_bytes(8) + self._group, 32))

    def seal(self, message: Message) -> bytes:
        """Return the datagram for a message. It may be sent to several peers."""
        self._counter += 1
        header = _HEADER.pack(VERSION, self._ids[0], self._source, self._counter)
        datagram = header + self._cipher.encrypt(header[6:], self._encode(message), header)
        assert len(datagram) <= MAX_DATAGRAM_BYTES, "a message fits into a datagram"
        return datagram

    def open(self, datagram: bytes) -> tuple[int, Message] | None:
        """Return the sender's source and the message, or count the datagram and return None."""
        if not _HEADER.size + _TAG_BYTES < len(datagram) <= MAX_DATAGRAM_BYTES:
            return self._drop("rejected")
        version, key_id, source, counter = _HEADER.unpack_from(datagram)
        if version != VERSION or source > MAX_SOURCE:
            return self._drop("rejected")
        header, body = datagram[: _HEADER.size], datagram[_HEADER.size :]
        sender, plain = self._senders.get(source), None
        if sender is not None and sender.cipher is not None and sender.key_id == key_id:
            plain = _decrypt(sender.cipher, header, body)
        if plain is None or sender is None:
            found = self._try_keys(key_id, source, header, body)
            if found is None:
                return self._drop("rejected")
            sender, plain = found
        ahead = counter - sender.newest
        if ahead > 0:
            sender.newest, sender.seen = counter, (sender.seen << ahead | 1) & _WINDOW_MASK if ahead < _WINDOW else 1
        elif -ahead >= _WINDOW or sender.seen >> -ahead & 1:
            return self._drop("replayed")
        else:
            sender.seen |= 1 << -ahead
        try:
            return source, self._decode(plain)
        except msgspec.DecodeError, UnicodeDecodeError:
            return self._drop("unreadable")

    def _try_keys(self, key_id: int, source: int, header: bytes, body: bytes) -> tuple[_Sender, bytes] | None:
        for key, candidate in zip(self.keys, self._ids, strict=True):  # Two keys may share an id.
            if candidate == key_id and (plain := _decrypt(cipher := self._cipher_of(key, source), header, body)):
                if source not in self._senders and len(self._senders) >= _MAX_SENDERS:
                    del self._senders[next(iter(self._senders))]
                sender = self._senders.setdefault(source, _Sender(key_id, cipher))
                sender.key_id, sender.cipher = key_id, cipher
                return sender, plain
        return None

    def _drop(self, reason: str) -> tuple[int, Message] | None:
        self.counts[reason] += 1
        return None


def _decrypt(cipher: ChaCha20Poly1305, header: bytes, body: bytes) -> bytes | None:
    try:
        return cipher.decrypt(header[6:], body, header)
    except InvalidTag:
        return None
