"""`CdcFeed`: feeds an ordered topic with a database's rows in commit order, in whole source transactions."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any, cast

from totalorder.cdc import Cursor, Transaction, Transactions
from totalorder.cdc.assembly.rows import RECORDS, Changes
from totalorder.cdc.resync import parse_time
from totalorder.cdc.topics import check_schemas, checked_tables, subscribed
from totalorder.errors import EventsLost, SettingsError
from totalorder.export.feed import BATCH_EVENTS, SAVED, Batch, Restart, subscriber_options
from totalorder.export.settings import ExportSettings
from totalorder.export.sources import check_sources
from totalorder.export.topic import OrderedTopic
from totalorder.subscriber import Event, Subscriber
from totalorder.subscriber.api.ordered_records import PARTIAL
from totalorder.subscriber.live_position import LiveMismatch, confirmed_of

TRANSACTION = "totalorder.transaction"
"""The header with the id of a row's source transaction."""
_MAX_BYTES = 16 << 20
"""A large source transaction is written in batches with about this many bytes of values, or fewer."""


class _TopicCursors:
    """Saves the cursor in the ordered topic's transactions. It has the methods of SqlCursors."""

    def __init__(
        self, topic: OrderedTopic, prefix: str, tables: list[str], *, by_stamps: bool, is_partial: bool
    ) -> None:
        """With `by_stamps`, reading starts at the last stamped position. The cursor's marks prevent repeats."""
        self._is_partial = is_partial
        self._topic, self._fixed, self._by_stamps = topic, {"prefix": prefix, "tables": tables}, by_stamps
        self._committed = 0

    def load(self) -> str | None:
        """Return the text of the saved cursor."""
        if (saved := self._topic.read()) is None:
            return None
        cursor = Cursor.parse(saved["cdc"]["cursor"])
        return str(Cursor(position=confirmed_of(cursor.position), marks=cursor.marks) if self._by_stamps else cursor)

    def claim(self, start: Cursor, generation: int, *, resets: bool) -> Cursor:  # noqa: ARG002
        """Fence earlier writers, and return their last cursor."""
        saved = self._topic.take_over()
        if resets:
            self._topic.note_reset(repeats=True)
        elif saved is None and self._is_partial:
            self._topic.state.note_start(PARTIAL)
        self._topic.state.partial |= self._is_partial
        cursor = start if resets or saved is None else Cursor.parse(saved["cdc"]["cursor"])
        self.advance(cursor)
        return cursor

    def write(self, connection: object, number: int, cursor: Cursor) -> None:  # noqa: ARG002
        """Commit the open transaction."""
        self.advance(cursor)
        self._committed = number

    def committed(self) -> int:
        """Return the number of the last committed item."""
        return self._committed

    def advance(self, cursor: Cursor) -> bool:
        """Commit a cursor."""
        self._topic.commit({"cdc": {**self._fixed, "cursor": str(cursor)}})
        return True


class _RawTransactions(Transactions):
    _keeps_records = True

    def __init__(self, cursors: _TopicCursors, tables: dict[str, list[str]], **options: Any) -> None:
        self.cursors = cursors
        super().__init__(tables, **options)

    def _new_cursors(self, *_: Any) -> Any:
        return self.cursors


class CdcFeed:
    """The Feed of an export with `cdc`."""

    def __init__(self, settings: ExportSettings, topic: OrderedTopic, start: Any, *, resets: bool) -> None:
        self._settings, self._topic, self._start = settings, topic, (start or "earliest") if resets else SAVED
        self._prefix, head = cast("str", settings.cdc), f"{settings.cdc}."
        self._listed = [name.removeprefix(head) for name in settings.topics if name.startswith(head)]
        self._also = [name for name in settings.topics if not name.startswith(head)]
        self._tables = {self._prefix: self._listed or ["*"]}
        checked_tables(self._tables, self._also)
        check_schemas(settings.exclude_tables)
        own = [name.removeprefix(head) for name in (topic.name, topic.topic) if name.startswith(head)]
        self._exclude = [*settings.exclude_tables, *(name for name in own if "." in name and not self._listed)]
        self._resync = None if settings.resync is None else parse_time(settings.resync)
        self.stands_by = settings.standby and not resets
        self._accepts_rest = start == "earliest"
        """Whether the user accepts a new topic that lacks the connector's first records."""
        self._lacks_history = False
        self._by_stamps = self._has_failed = False
        self._last: Transaction | Event | None = None
        """The last item of the open Kafka transaction, unless that holds part of a later one."""

    @property
    def status(self) -> str:
        """See Feed."""
        return "waiting for a snapshot" if self._stream.awaits_snapshot else "ok"

    def prepare(self) -> None:
        """See Feed."""
        check_sources(self._settings, self._topic, subscribed(self._tables, self._exclude, self._also))
        if self._start != SAVED:
            self._topic.check_may_go_back()
        saved = self._topic.prepare()
        if saved is not None and saved.get("cdc", {}).get("prefix") != self._prefix:
            raise SettingsError(
                f"Target is in use: {self._topic.name} was not written with --cdc {self._prefix}",
                remedy="Use another --to",
            )

    @contextmanager
    def open(self) -> Iterator[Subscriber[Any]]:
        """See Feed."""
        settings, self._last = self._settings, None
        is_partial = self._lacks_history or bool(settings.skip)
        try:
            with _RawTransactions(
                _TopicCursors(
                    self._topic, self._prefix, self._listed, by_stamps=self._by_stamps, is_partial=is_partial
                ),
                self._tables,
                exclude=self._exclude,
                also=self._also,
                domain=settings.domain,
                start=self._start,
                require_snapshot=False if self._lacks_history else None,
                skip=settings.skip,
                resync=self._resync,
                bootstrap_servers=settings.bootstrap_servers,
                kafka=settings.kafka,
                live=settings.live,
                standby=self.stands_by,
                **subscriber_options(settings),
            ) as self._stream:
                try:
                    yield self._stream.subscriber
                finally:
                    self._topic.abort()
        except EventsLost as error:
            if not self._accepts_rest or self._lacks_history or self._topic.read() is not None:
                raise
            self._lacks_history = True
            raise Restart(f"{error.what}. {self._topic.name} will be marked as partial") from None
        except LiveMismatch as error:  # the commit order does not depend on the stamps
            self._by_stamps = True
            raise Restart(error.what) from None

    def poll(self, timeout_s: float) -> Iterator[Batch]:
        """See Feed."""
        self._has_failed = True
        items = self._stream.poll_batch(BATCH_EVENTS, timeout_s)
        self._has_failed = False
        if items:
            self._last, events = None, _events_of(items)
            self._topic.begin()
            while batch := list(_next_batch(events)):
                yield batch
            self._last = items[-1]

    def commit(self) -> None:
        """See Feed. A stream that has failed takes no acknowledgement."""
        last, self._last = self._last, None
        if last is not None and self._has_failed:
            self._stream.cursors.advance(self._stream.cursor_after(last))
        elif last is not None:
            self._stream.ack(last, within=self._topic)


def _events_of(items: list[Transaction | Event]) -> Iterator[Event]:
    for item in items:
        if isinstance(item, Event):
            yield item
            continue
        header = (TRANSACTION, item.id.encode())
        for row in cast("Changes", item.changes).rows():
            for event in row[RECORDS] or ():
                yield event._replace(headers=(*event.headers, header))


def _next_batch(events: Iterator[Event]) -> Iterator[Event]:
    size = 0
    for event in islice(events, BATCH_EVENTS):
        yield event
        if (size := size + len(event.value or b"")) >= _MAX_BYTES:
            return
