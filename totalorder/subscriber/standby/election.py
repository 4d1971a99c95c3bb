"""The records and rules by which the processes of one id elect the active one. It uses no clock and no I/O.

All processes read the same records in the same order. The first claim of a new term wins it. The winner writes a
heartbeat every second, and a release when it stops. The others claim the next term after a release or a silence.
"""

import hashlib
import json
from collections.abc import Collection
from dataclasses import asdict, dataclass
from typing import Literal

from totalorder.common.text import few
from totalorder.sequencer.wire.safe_json import number, parse_json, text

VERSION = 1
HEARTBEAT_S = 1.0
SILENCE_S = 6.0
"""A process that has written nothing for this long counts as dead."""
_MAX_BYTES = 4_096
_MAX_DESCRIPTION_CHARS = 200

Kind = Literal["claim", "heartbeat", "release"]


@dataclass(frozen=True, kw_only=True)
class Candidate:
    """A process, with a digest and a short description of the topics that it would subscribe to."""

    nonce: str
    digest: str
    description: str

    @classmethod
    def of(cls, nonce: str, topics: Collection[str] | None, pattern: str | None) -> "Candidate":
        """Describes a process that has either topics or a pattern."""
        names = sorted(topics or ())
        digest = hashlib.blake2b(json.dumps([names, pattern]).encode(), digest_size=8).hexdigest()
        description = f"topics {few(names, 10)}" if pattern is None else f"the pattern {pattern!r}"
        return cls(nonce=nonce, digest=digest, description=description[:_MAX_DESCRIPTION_CHARS])


@dataclass(frozen=True, kw_only=True)
class Notice:
    """One record of an election."""

    kind: Kind
    term: int
    candidate: Candidate


def key_of(id: str) -> bytes:  # noqa: A002
    """Returns the key of an id's notices. No id starts with a slash, so no release takes them for saved positions."""
    return f"/standby/{id}".encode()


def encode_notice(notice: Notice) -> bytes:
    """Encodes a notice as JSON."""
    record = {"v": VERSION, "kind": notice.kind, "term": notice.term, **asdict(notice.candidate)}
    return json.dumps(record, separators=(",", ":"), sort_keys=True).encode()


def decode_notice(value: bytes | None) -> Notice | None:
    """Returns the notice in a record, or None if it is not one of this version."""
    try:
        record = parse_json(value or b"", _MAX_BYTES)
        if record["v"] != VERSION or record["kind"] not in ("claim", "heartbeat", "release"):
            return None
        candidate = Candidate(**{name: text(record[name]) for name in ("nonce", "digest", "description")})
        return Notice(kind=record["kind"], term=number(record["term"]), candidate=candidate)
    except ValueError, KeyError, TypeError:
        return None


class Election:
    """One process's view of the election.

    Attributes:
        term: The highest term so far.
        active: The process that holds it, or None after a release.
    """

    def __init__(self, me: Candidate) -> None:
        self._me = me
        self.term = 0
        self.active: Candidate | None = None
        self._heard_at = 0.0

    def note(self, notice: Notice, now: float) -> bool:
        """Applies the next record, and returns whether it counted. A lost claim and an earlier term do not count."""
        if notice.term < self.term or (notice.kind == "claim" and notice.term == self.term):
            return False
        self.term = notice.term
        self._heard_at = now
        self.active = None if notice.kind == "release" else notice.candidate
        return True

    def restart_timer(self, now: float) -> None:
        """Forgets the silence so far, because this process could not have heard a heartbeat."""
        self._heard_at = now

    @property
    def is_won(self) -> bool:
        """Whether this process holds the term."""
        return self.active == self._me

    def claim(self, now: float) -> Notice | None:
        """Returns the claim to write, or None while another process is active."""
        if self.active is not None and now - self._heard_at < SILENCE_S:
            return None
        return Notice(kind="claim", term=self.term + 1, candidate=self._me)
