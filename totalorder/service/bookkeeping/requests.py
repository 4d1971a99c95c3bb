"""Makes a request take effect once, and keeps its result for the caller.

`submit` puts the request's id, and how long to keep it, into a header. The replica's clock must not decide whether an
id is still known, or one replica would take a repeat for new. Nor may a producer's clock, which can be wrong. So an id
expires at a tick, whose time the broker has set.

0.11.0 let ids expire by the *request clock* alone, which follows the timestamps of the requests. Its histories must
give the same rows, so two rules remain:

- No id expires before the request clock has reached its time.
- Until the first request with a value digest, which 0.11.0 did not send, a request is new if both the request clock
  and its own timestamp have reached its id's time. That first request deletes all such ids, as 0.11.0 had done.
"""

import hashlib
import json
import re
import secrets
from collections.abc import Sequence
from typing import NamedTuple

from sqlalchemy import func, select

from totalorder.errors import EventRejected, RequestConflict, SettingsError
from totalorder.service.bookkeeping.own_tables import CLOCK, MAX_ID_CHARS, TICKS_ONLY, Counters, OwnTables
from totalorder.service.log import LOG
from totalorder.service.rows import statements
from totalorder.service.rows.tables import Stored
from totalorder.service.rows.workspace import Workspace
from totalorder.service.values import value_digest

HEADER = "totalorder.request"
VALUE_HEADER = "totalorder.value_digest"
RELEASE_HEADER = "totalorder.release"
"""The sender's release, while it is being deployed. Older code must not take its payloads for malformed."""
RANDOM_HEADER = "totalorder.random"
"""Random bytes from the sender, which make the UUIDs of its event impossible to guess."""
MAX_REASON_CHARS = 1_000
MAX_KEEP_S = 10 * 365 * 86_400
_HEADER_FORM = re.compile(rf"([1-9][0-9]{{0,8}}):([^\0]{{1,{MAX_ID_CHARS}}})", re.DOTALL)
_VALUE_FORM = re.compile(rb"[0-9a-f]{32}")
_STEPS_PER_KEEP = 100
_MINUTE_MS = 60_000
"""Ids expire at whole minutes, so that few transactions have to delete any."""
_MAX_TIME_MS = 1 << 60
_CHUNK = 5_000
_CLOCK_AHEAD = (
    "the request %r is a repeat, although a producer's clock is past its id's time. A replica of 0.11.0 has applied it "
    "again, and then differs from this one"
)
Headers = Sequence[tuple[str, bytes | None]]


class Request(NamedTuple):
    """The content of the headers."""

    id: str
    keep_s: int
    value_digest: str | None = None
    """It is the same for equal payloads, although their bytes may differ. See `value_digest_of`."""

    def headers(self) -> list[tuple[str, bytes]]:
        """Return the headers. Raises SettingsError if the id is invalid."""
        text = f"{self.keep_s}:{self.id}"
        if not isinstance(self.id, str) or not _HEADER_FORM.fullmatch(text) or not self.id.isprintable():
            remedy = f"Use a text of 1 to {MAX_ID_CHARS} printable characters"
            raise SettingsError(f"Invalid request id: {self.id!r:.250}", remedy=remedy)
        assert self.value_digest is not None, "submit has computed it"
        random = secrets.token_hex(16).encode()
        return [(HEADER, text.encode()), (VALUE_HEADER, self.value_digest.encode()), (RANDOM_HEADER, random)]


def request_in(headers: Headers) -> Request | EventRejected | None:
    """Return a record's request, a rejection if its header is invalid, or None if it has none."""
    for name, value in headers:
        if name == HEADER:
            try:
                found = _HEADER_FORM.fullmatch((value or b"").decode())
            except UnicodeDecodeError:
                found = None
            if found is None:
                return EventRejected(f"Malformed header: {HEADER}", kind="MalformedPayload")
            return Request(found[2], int(found[1]), _value_digest_in(headers))
    return None


def _value_digest_in(headers: Headers) -> str | None:
    """An invalid header is ignored, because a worker of 0.11.0 does not reject its event."""
    for name, value in headers:
        if name == VALUE_HEADER and value is not None and _VALUE_FORM.fullmatch(value):
            return value.decode()
    return None


def digest_of(topic: str, value: bytes | None) -> str:
    """Return what identifies a request's payload."""
    return hashlib.blake2b(b"%s\0%s" % (topic.encode(), value or b""), digest_size=16).hexdigest()


def value_digest_of(topic: str, payload: object, value: bytes | None) -> str:
    """Return what identifies the payload of `submit`, whichever way it is written."""
    if value is None or isinstance(payload, bytes | bytearray):
        return digest_of(topic, value)
    return digest_of(topic, value_digest(payload, value).encode())


def outcome_of(row: Stored, digest: str, value_digest: str | None = None) -> bytes | EventRejected:
    """Return the encoded result or the rejection of a request with these digests, whose id has this row."""
    if row["digest"] != digest and (value_digest is None or row["value_digest"] != value_digest):
        return RequestConflict(f"The request id {row['id']!r} was used before, with another topic or payload")
    if row["rejection"] is None:
        result: bytes = row["result"]
        return result
    return EventRejected(json.loads(row["result"]), kind=row["rejection"])


class RequestLog:
    """The requests of one transaction.

    Attributes:
        expiry_ms: After `expire`, the time at which a tick would delete an id, or 0 if there is none. It is None if
            that has not changed.
    """

    def __init__(self, workspace: Workspace, own: OwnTables, counters: Counters) -> None:
        self._workspace = workspace
        self._requests = workspace.by_table[own.requests]
        self._counters = counters.values

        self._first_clock_ms = self._clock_ms = self._counters[CLOCK]
        self._expired_ms = 0
        """The ids up to this time have expired in this transaction."""
        self.expiry_ms: int | None = None
        self.answered: list[Stored] = []
        """The row of each request in this transaction, also if it was a repeat."""

    def find(self, request: Request, timestamp_ms: int) -> Stored | None:
        """Return the row of an id that is still known."""
        row = self._row_of(request)
        expired_ms = self._expired_ms
        if not self._counters[TICKS_ONLY]:
            expired_ms = max(expired_ms, min(self._clock_ms, timestamp_ms))
            if request.value_digest is not None:
                self._counters[TICKS_ONLY] = 1
                self._expired_ms = expired_ms
            elif row is not None and expired_ms < row["expires_ms"] <= self._clock_ms:
                LOG.warning(_CLOCK_AHEAD, request.id)
        return row if row is not None and row["expires_ms"] > expired_ms else None

    def _row_of(self, request: Request) -> Stored | None:
        if request.id not in self._requests.known:  # an undo has made the workspace forget it
            self._workspace.load(self._requests, [request.id])
        return self._requests.known[request.id]

    def note_tick(self, time_ms: int) -> None:
        """Let the ids expire whose time the broker's clock has reached."""
        self._expired_ms = max(self._expired_ms, min(self._clock_ms, time_ms))

    def record(self, request: Request, digest: str, timestamp_ms: int, outcome: bytes | EventRejected) -> None:
        """Keep the outcome of a new request."""
        keep_ms = request.keep_s * 1_000
        time_ms = min(max(timestamp_ms, self._clock_ms), _MAX_TIME_MS)
        self._clock_ms = min(time_ms, self._clock_ms + keep_ms // _STEPS_PER_KEEP) if self._clock_ms else time_ms
        self._counters[CLOCK] = self._clock_ms

        expires_ms = -(-(time_ms + keep_ms) // _MINUTE_MS) * _MINUTE_MS
        row: Stored = {"id": request.id, "digest": digest, "expires_ms": expires_ms, "rejection": None}
        row["value_digest"] = request.value_digest
        if isinstance(outcome, EventRejected):
            row["rejection"] = ascii(outcome.kind)[1:-1][:100]
            row["result"] = json.dumps(outcome.reason[:MAX_REASON_CHARS]).encode()
        else:
            row["result"] = outcome

        self._row_of(request)
        self._workspace.put(self._requests, request.id, row)
        self.answered.append(row)

    def expire(self) -> None:
        """Delete the ids that have expired. Call it after the workspace's last flush."""
        if self._expired_ms:
            self._delete_expired()

        is_new_minute = self._clock_ms // _MINUTE_MS != self._first_clock_ms // _MINUTE_MS
        if self._expired_ms or is_new_minute:
            expires_ms = self._requests.table.sql.c.expires_ms
            first = select(func.min(expires_ms)).where(expires_ms <= self._clock_ms)
            self.expiry_ms = self._workspace.connection.scalar(first) or 0

    def _delete_expired(self) -> None:
        """After an outage they may be millions, for which one statement would exceed the database's timeout."""
        connection = self._workspace.connection
        table = self._requests.table
        expired = select(table.sql.c.id).where(table.sql.c.expires_ms <= self._expired_ms).limit(_CHUNK)
        while ids := connection.scalars(expired).all():
            statements.write(connection, table, "delete", (), [{"id": each} for each in ids], in_order=False)
