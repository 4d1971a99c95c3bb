"""A replica's side of a comparison: it responds to each `compare` message that names it with a `report`.

A message without tables is a *roll call*. Its report has the replica's clock, and the requests that follow expire by
that clock. So a replica that catches up scans for no old request, and one whose clock is wrong still responds.
"""

import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection

from totalorder.errors import Error
from totalorder.service.bookkeeping import own_topic
from totalorder.service.bookkeeping.own_tables import RULES, UNCOMPARED_COLUMNS, UNCOMPARED_COUNTERS
from totalorder.service.comparison.hashes import Selection, Summary, Sums
from totalorder.service.comparison.snapshot import chunks_of, snapshot_of
from totalorder.service.log import LOG
from totalorder.service.settings import Settings
from totalorder.service.worker.database import Database
from totalorder.service.worker.publisher import OwnRecord, Publisher
from totalorder.subscriber.event import describe_error

_OPEN_S = 3.0
"""The longest time for which a snapshot that does not open delays the replica's events."""
_PROGRESS_S = 2.0
_CLOSE_S = 2.0
_MAX_ID_CHARS = 64
_MAX_FAILURE_CHARS = 500


class _Response:
    """The work for one message. Its own thread uses the database, so that the applier never waits without a limit."""

    def __init__(self, message: Mapping[str, Any], topic: str) -> None:
        self.message = message
        self.topic = topic
        self.is_open = threading.Event()
        """Set by its own thread, also if the snapshot has failed."""
        self.is_decided = threading.Event()
        self.is_at_message = False
        """Whether the applier's transaction has committed. The applier writes it before it sets `is_decided`."""
        self.cancellation = ""
        """Why the work must end. Any thread may write it."""


class Comparer:
    """Responds to the `compare` messages of one worker. Only the thread that applies events calls it."""

    def __init__(self, settings: Settings, database: Database, publisher: Publisher) -> None:
        self._settings = settings
        self._database = database
        self._publisher = publisher
        self._scan: tuple[_Response, threading.Thread] | None = None
        """The newest response that hashes tables."""

    @contextmanager
    def at(self, message: Mapping[str, Any], own: str | None) -> Iterator[None]:
        """Open a snapshot, and hash it in the background if the block, which commits the position, succeeds.

        `own` is the own topic, if the message has come through it.
        """
        if not self._is_due(message):
            yield
            return

        response = _Response(message, own or self._settings.home().names.services)
        thread = threading.Thread(target=self._respond, args=(response,), name="totalorder-comparer", daemon=True)
        if "ranges" in message:
            self._cancel_scan("A newer comparison has cancelled this one")
            self._scan = response, thread
        thread.start()

        try:
            if not response.is_open.wait(_OPEN_S):
                response.cancellation = f"The database has not opened a snapshot within {_OPEN_S:g} s"
            yield
            response.is_at_message = True
        finally:
            response.is_decided.set()

    def close(self) -> None:
        """Cancel a running scan, and queue its report."""
        self._cancel_scan("The worker has stopped")
        if self._scan is not None:
            self._scan[1].join(_CLOSE_S)

    def _is_due(self, message: Mapping[str, Any]) -> bool:
        request, replicas = message.get("request"), message.get("replicas")
        if not isinstance(request, str) or len(request) > _MAX_ID_CHARS or not isinstance(replicas, dict):
            LOG.warning("replica %r skips a malformed compare message", self._settings.id)
            return False
        if self._settings.id not in replicas:
            return False
        expires_ms = replicas[self._settings.id]
        return not isinstance(expires_ms, int) or _now_ms() <= expires_ms

    def _cancel_scan(self, why: str) -> None:
        if self._scan is not None:
            self._scan[0].cancellation = why

    # --- the thread of a response -------------------------------------------------------------------------------------

    def _respond(self, response: _Response) -> None:
        fields: dict[str, Any]
        try:
            with snapshot_of(self._database.engine) as connection:
                response.is_open.set()
                response.is_decided.wait()
                if not response.is_at_message:
                    return
                _check_cancellation(response)
                fields = {"rules": self._database.counter(connection, RULES) or 1, "known_rules": self._settings.rules}
                if "ranges" in response.message:
                    fields["sums"] = self._hash(connection, response)
        except Exception as error:
            failure = error.what if isinstance(error, Error) else describe_error(getattr(error, "orig", error))
            LOG.warning("replica %r cannot be compared: %s", self._settings.id, failure)
            fields = {"failure": failure[:_MAX_FAILURE_CHARS]}
        finally:
            response.is_open.set()

        self._report(response, code_version=self._settings.code_version, clock_ms=_now_ms(), **fields)

    def _hash(self, connection: Connection, response: _Response) -> Sums:
        selection = Selection(tables=response.message.get("tables"), ranges=response.message["ranges"])
        summary = Summary(selection)
        own = self._database.own
        progress_at = time.monotonic() + _PROGRESS_S

        for table in (*self._database.tables, *own.compared):
            if selection.tables is not None and table.name not in selection.tables:
                continue
            conditions = [table.sql.c.name.not_in(UNCOMPARED_COUNTERS)] if table is own.counters else []
            without = UNCOMPARED_COLUMNS if table in own.compared else ()
            for chunk in chunks_of(connection, table, *conditions, without=without):
                _check_cancellation(response)
                summary.add(table.name, len(table.key_fields), chunk)
                if time.monotonic() >= progress_at:
                    self._report(response, working=True)
                    progress_at = time.monotonic() + _PROGRESS_S
        return summary.sums()

    def _report(self, response: _Response, **fields: Any) -> None:
        settings = self._settings

        def settle(outcome: int | Error) -> None:
            if isinstance(outcome, Error):
                LOG.warning("replica %r cannot publish its report: %s", settings.id, outcome)

        value = own_topic.encode(
            settings.name, own_topic.REPORT, request=response.message["request"], replica=settings.id, **fields
        )
        self._publisher.publish(OwnRecord(response.topic, settings.name, value, settle))


def _check_cancellation(response: _Response) -> None:
    if response.cancellation:
        raise Error(response.cancellation)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
