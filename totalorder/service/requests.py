"""Makes a request take effect once, and keeps its result for the caller.

`submit` puts the request's id, and how long to keep it, into a header. The replica's clock must not decide whether an
id is still known, or one replica would take a repeat for new. So ids expire by the *request clock*, which follows the
timestamps of the requests in their order. One request moves it by at most a hundredth of its own time to keep, so a
producer with a wrong clock does not expire the other ids. After every commit, the table has exactly the known ids.
"""

import hashlib
import json
import re
from collections.abc import Sequence
from typing import NamedTuple

from totalorder.errors import EventRejected, RequestConflict, SettingsError
from totalorder.service.handlers import MAX_REASON_CHARS
from totalorder.service.own_tables import CLOCK, MAX_ID_CHARS, Counters, OwnTables
from totalorder.service.rows.tables import Stored
from totalorder.service.rows.workspace import Workspace

HEADER = "totalorder.request"
MAX_KEEP_S = 10 * 365 * 86_400
_HEADER_FORM = re.compile(rf"([1-9][0-9]{{0,8}}):([^\0]{{1,{MAX_ID_CHARS}}})", re.DOTALL)
_STEPS_PER_KEEP = 100
_MINUTE_MS = 60_000
"""Ids expire at whole minutes, so that few transactions have to delete any."""
_MAX_TIME_MS = 1 << 60
Headers = Sequence[tuple[str, bytes | None]]


class Request(NamedTuple):
    """The content of the header."""

    id: str
    keep_s: int

    def header(self) -> tuple[str, bytes]:
        """Return the header. Raises SettingsError if the id is invalid."""
        text = f"{self.keep_s}:{self.id}"
        if not isinstance(self.id, str) or not _HEADER_FORM.fullmatch(text) or not self.id.isprintable():
            remedy = f"Use a text of 1 to {MAX_ID_CHARS} printable characters"
            raise SettingsError(f"Invalid request id: {self.id!r:.250}", remedy=remedy)
        return HEADER, text.encode()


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
            return Request(found[2], int(found[1]))
    return None


def digest_of(topic: str, value: bytes | None) -> str:
    """Return what identifies a request's payload."""
    return hashlib.blake2b(b"%s\0%s" % (topic.encode(), value or b""), digest_size=16).hexdigest()


def outcome_of(row: Stored, digest: str) -> bytes | EventRejected:
    """Return the encoded result or the rejection of a request with this digest, whose id has this row."""
    if row["digest"] != digest:
        return RequestConflict(f"The request id {row['id']!r} was used before, with another topic or payload")
    if row["rejection"] is None:
        result: bytes = row["result"]
        return result
    return EventRejected(json.loads(row["result"]), kind=row["rejection"])


class RequestLog:
    """The requests of one transaction."""

    def __init__(self, workspace: Workspace, own: OwnTables, counters: Counters, ids: Sequence[str]) -> None:
        """`ids` are those of the batch's requests."""
        self._workspace = workspace
        self._requests = workspace.by_model[own.requests.model]
        self._counters = counters.values
        workspace.load(self._requests, ids)

        self._first_clock_ms = self._clock_ms = self._counters[CLOCK]
        self.answered: list[Stored] = []
        """The row of each request in this transaction, also if it was a repeat."""

    def find(self, request: Request) -> Stored | None:
        """Return the row of an id that is still known."""
        if request.id not in self._requests.known:  # a trigger has made the workspace forget it
            self._workspace.load(self._requests, [request.id])
        row = self._requests.known[request.id]
        return row if row is not None and row["expires_ms"] > self._clock_ms else None

    def record(self, request: Request, digest: str, timestamp_ms: int, outcome: bytes | EventRejected) -> None:
        """Keep the outcome of a new request."""
        keep_ms = request.keep_s * 1_000
        time_ms = min(max(timestamp_ms, self._clock_ms), _MAX_TIME_MS)
        self._clock_ms = min(time_ms, self._clock_ms + keep_ms // _STEPS_PER_KEEP) if self._clock_ms else time_ms
        self._counters[CLOCK] = self._clock_ms

        expires_ms = -(-(time_ms + keep_ms) // _MINUTE_MS) * _MINUTE_MS
        row: Stored = {"id": request.id, "digest": digest, "expires_ms": expires_ms, "rejection": None}
        if isinstance(outcome, EventRejected):
            row["rejection"] = ascii(outcome.kind)[1:-1][:100]
            row["result"] = json.dumps(outcome.reason[:MAX_REASON_CHARS]).encode()
        else:
            row["result"] = outcome

        self.find(request)
        self._workspace.put(self._requests, request.id, row)
        self.answered.append(row)

    def expire(self) -> None:
        """Delete the ids that have expired. Call it after the workspace's last flush."""
        if self._clock_ms // _MINUTE_MS != self._first_clock_ms // _MINUTE_MS:
            requests = self._requests.table.sql
            self._workspace.connection.execute(requests.delete().where(requests.c.expires_ms <= self._clock_ms))
