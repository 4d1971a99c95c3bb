"""`CdcExport`: feeds an ordered topic with a database's rows in commit order, in whole source transactions."""

import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing
from typing import Any, cast

from totalorder.cdc import Cursor, IncompleteTransaction, Transaction, Transactions, UnsupportedRecord
from totalorder.cdc.assembly.connector import OtherTables
from totalorder.cdc.assembly.rows import RECORDS, Changes
from totalorder.cdc.topics import checked_tables
from totalorder.control_keys import read_keys
from totalorder.errors import EventsLost, Fenced, LimitExceeded, SettingsError, SubscriptionEnded
from totalorder.export.loop import BATCH_EVENTS, Export
from totalorder.export.settings import ExportSettings
from totalorder.export.sources import check_sources
from totalorder.export.topic import LOG, OrderedTopic
from totalorder.subscriber import Event
from totalorder.subscriber.standby.turn import cancelled_when

TRANSACTION = "totalorder.transaction"
"""The header with the id of a row's source transaction."""
_TIMEOUT_MS = 900_000
"""A Kafka transaction must outlast the largest source transaction. This is the most that brokers allow by default."""
_POLL_S = 0.25
_REWIND_S = 30.0


class _TopicCursors:
    """Saves the cursor in the ordered topic's transactions. It has the methods of SqlCursors."""

    def __init__(self, topic: OrderedTopic, prefix: str, tables: list[str]) -> None:
        self._topic, self._fixed = topic, {"prefix": prefix, "tables": tables}
        self._committed = 0
        self._recent: deque[tuple[float, Cursor]] = deque()

    def load(self) -> str | None:
        """Return the text of the saved cursor."""
        return cast("str | None", (self._topic.read() or {}).get("cdc", {}).get("cursor"))

    def claim(self, start: Cursor, generation: int, *, resets: bool) -> Cursor:  # noqa: ARG002
        """Fence earlier writers, and return their last cursor."""
        saved = self._topic.take_over()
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
        recent, now = self._recent, time.monotonic()
        recent.append((now, cursor))
        while len(recent) > 1 and recent[1][0] < now - _REWIND_S:
            recent.popleft()
        return True

    def rewind(self) -> None:
        """Commit an older position with the same marks, because a new table's first rows may precede their BEGIN."""
        self.advance(Cursor(position=self._recent[0][1].position, marks=self._recent[-1][1].marks))


class _RawTransactions(Transactions):
    _keeps_records = True

    def __init__(
        self, cursors: _TopicCursors, tables: dict[str, list[str]], *, wants_all: bool, **options: Any
    ) -> None:
        self._cursors, self._wants_all = cursors, wants_all
        super().__init__(tables, **options)

    def _new_cursors(self, *_: Any) -> Any:
        return self._cursors


class CdcExport(Export):
    """An Export with `cdc`. Without chosen tables, it subscribes again whenever the connector names a new one."""

    def __init__(self, settings: ExportSettings, start: Any = None, **arguments: Any) -> None:
        if "transaction.timeout.ms" not in settings.target()[1]:
            to_kafka = settings.to_kafka | {"transaction.timeout.ms": str(_TIMEOUT_MS)}
            settings = settings.model_copy(update={"to_kafka": to_kafka})
        super().__init__(settings, start, **arguments)
        self._prefix, head = cast("str", settings.cdc), f"{settings.cdc}."
        self._tables = [topic.removeprefix(head) for topic in settings.topics if topic.startswith(head)]
        self._also = [topic for topic in settings.topics if not topic.startswith(head)]
        self._wants_all = not self._tables
        checked_tables({self._prefix: self._tables}, self._also, may_be_empty=True)
        if settings.standby and self._wants_all:
            raise SettingsError(
                "--standby with --cdc needs a list of tables, because all its processes must have the same topics",
                remedy=f"List their topics, such as {head}public.orders",
            )

    def run(self) -> None:
        """See Export."""
        settings = self.settings
        with closing(self.topic):
            topics = (f"{self._prefix}.transaction", f"{self._prefix}.notification", *settings.topics)
            check_sources(settings.model_copy(update={"topics": topics}), self.topic)
            saved = self.topic.prepare()
            if saved is not None and saved.get("cdc", {}).get("prefix") != self._prefix:
                raise SettingsError(
                    f"Target is in use: {settings.to} was not written with --cdc {self._prefix}",
                    remedy="Export to a new topic",
                )
            if saved is not None and not self._resets and self._wants_all:
                self._tables = saved["cdc"]["tables"]
            while not self._is_stopped:
                try:
                    self._run_stream()
                except OtherTables as news:
                    LOG.info("adding the tables %s", ", ".join(news.tables))
                    self._tables = [*self._tables, *news.tables]
                except Fenced as error:
                    if self._resets or not settings.standby:
                        raise
                    LOG.warning("standing by again: %s", error.what)
                except SubscriptionEnded:
                    if not self._is_stopped:
                        raise

    def _run_stream(self) -> None:
        settings = self.settings
        self.state = "standby" if settings.standby else "starting"
        with cancelled_when(lambda: self._is_stopped):
            stream = _RawTransactions(
                _TopicCursors(self.topic, self._prefix, self._tables),
                {self._prefix: self._tables},
                wants_all=self._wants_all,
                also=self._also,
                id=settings.id,
                domain=settings.domain,
                start="earliest" if self._resets else "saved",
                skip=settings.skip,
                bootstrap_servers=settings.bootstrap_servers,
                kafka=settings.kafka,
                client="confluent",
                live=settings.live,
                standby=settings.standby and not self._resets,
                lease_s=0,
                receipts=settings.receipts,
                start_timeout_s=settings.start_timeout_s,
                max_buffered=BATCH_EVENTS,
                control_key=read_keys(settings.control_key_file)[0] if settings.control_key_file else None,
            )
        with stream:
            if self._resets:
                self.stop()
                return
            self._on_start(stream.subscriber)
            LOG.info("exporting to %s after record %d", self.topic.name, self.topic.state.sequence)
            self.state = "ok"
            try:
                self._copy_whole(stream)
            finally:
                self.state = "stopping"
                self.topic.abort()  # it may hold part of a source transaction

    def _copy_whole(self, stream: _RawTransactions) -> None:
        interval_s, due = self.settings.commit_interval_ms / 1000, 0.0
        written: list[Transaction | Event] = []
        """The last batch, while it is not committed."""
        while True:
            now = self.polled_at = time.monotonic()
            if written and (now >= due or self._is_stopped):
                stream.ack(written, within=self.topic)
                written = []
            if self._is_stopped:
                return
            self.topic.check_active()
            try:
                items = stream.poll_batch(BATCH_EVENTS, min(_POLL_S, due - now) if written else _POLL_S)
            except (IncompleteTransaction, UnsupportedRecord, OtherTables, EventsLost, LimitExceeded) as error:
                if written:
                    stream._cursors.advance(stream.cursor_after(written[-1]))
                if isinstance(error, OtherTables):
                    stream._cursors.rewind()
                raise
            if items:
                due = due if written else time.monotonic() + interval_s
                written = items
                self.topic.write(self._records(items))

    def _records(self, items: list[Transaction | Event]) -> Iterator[Event]:
        for item in items:
            if isinstance(item, Event):
                yield item
                continue
            header = (TRANSACTION, item.id.encode())
            for row in cast("Changes", item.changes).rows():
                self.polled_at = time.monotonic()  # a large transaction is progress too
                for event in row[RECORDS] or ():
                    yield event._replace(headers=(*event.headers, header))
