"""Turns ordered events into whole transactions. It has no clock, and does I/O only through the functions it is given.

A transaction takes the place of its first END record. Everything later waits until it is whole, so that place does
not depend on the chosen tables.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from totalorder.cdc.assembly import problems
from totalorder.cdc.assembly.backlog import GROUP_BYTES, Backlog, Events, Point, without_payload
from totalorder.cdc.assembly.choice import Choice
from totalorder.cdc.assembly.connector import Connector
from totalorder.cdc.assembly.delivery import Delivery
from totalorder.cdc.assembly.diagnosis import Diagnosis
from totalorder.cdc.assembly.pending import Held, Pending
from totalorder.cdc.assembly.records import (
    Boundary,
    CustomDecoder,
    Deserializer,
    Envelope,
    JsonDecoder,
    Named,
    Notification,
    Schema,
    drop_placeholders,
    record_id,
    topic_of,
)
from totalorder.cdc.assembly.rows import MOVES, PARTIAL, identity, unique
from totalorder.cdc.assembly.snapshot import CLOCK_SKEW_MS, Scan, Snapshot
from totalorder.cdc.assembly.spill import Spill
from totalorder.cdc.changes import Transaction
from totalorder.cdc.errors import UnsupportedRecord
from totalorder.errors import Error
from totalorder.subscriber.event import Event

Item = Transaction | tuple[Event, Point]
"""A transaction, which has its own point, or an ordinary event with the point after it."""
Handler = Callable[[Event], None]
MAX_MEMORY_BYTES = 64 << 20
_OPS = {"c": "insert", "u": "update", "d": "delete", "t": "truncate", "r": "insert"}
_KEY_CHANGE = ("__debezium.newkey", "__debezium.oldkey")
_ROW_BYTES, _COLUMN_BYTES = 400, 80
"""What a decoded row takes beyond the length of its record."""


def topics_of(tables: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the topics that the assembler needs, except those of names with `*`."""
    names = ((prefix, name) for prefix, chosen in tables.items() for name in ("transaction", "notification", *chosen))
    return [topic_of(*each) for each in names if "*" not in each[1]]


class Assembler:
    """Takes events with `feed`, and returns transactions and ordinary events from `take`.

    Args:
        tables: The chosen tables of each connector's topic prefix.
        marks: What a previous process has delivered; see Cursor.
        disk: Where rows go beyond `max_memory_bytes`.
        partitions: Returns the number of partitions of a topic.
        skip: The ids of the transactions and records to discard.
        deserializers: The deserializers of values and of keys, unless the records are JSON.
        keeps_records: Whether each row keeps its raw events. Overlapping transactions then follow a snapshot's rows
            instead of being merged by key, because a merged row has no record.
        also: The ordinary topics. Without wildcards, every topic of no table counts as one.
        resyncing: The connectors whose next snapshot must have all listed tables.
    """

    def __init__(
        self,
        tables: Mapping[str, Sequence[str] | Choice],
        marks: Mapping[str, int],
        *,
        disk: Spill,
        partitions: Callable[[str], int],
        max_memory_bytes: int = MAX_MEMORY_BYTES,
        skip: Collection[str] = (),
        deserializers: tuple[Deserializer, Deserializer] | None = None,
        keeps_records: bool = False,
        also: Collection[str] = (),
        resyncing: Collection[str] = (),
    ) -> None:
        self._backlog = Backlog(marks, disk, max_memory_bytes)
        self._skip, self._deserializers, self._keeps_records = frozenset(skip), deserializers, keeps_records
        self._schemas: list[Schema | None] = [None]
        self._ready: deque[Item] = deque()
        self._failure: Error | None = None
        self._read = 0
        self._is_idle = self._is_stuck = False
        self._handlers: dict[str, Handler] = {}
        self._notices: list[str] = []
        self._owners: dict[str, Connector] = {}
        """The connector of each table's topic."""
        self.connectors: dict[str, Connector] = {}
        self._deliveries: dict[str, Delivery] = {}
        self._diagnoses: dict[str, Diagnosis] = {}
        for prefix, chosen in tables.items():
            choice = chosen if isinstance(chosen, Choice) else Choice(chosen)
            connector = self.connectors[prefix] = Connector(prefix, choice, self._backlog, skip=self._skip)
            delivery = self._deliveries[prefix] = Delivery(
                connector,
                self._backlog,
                schemas=self._schemas,
                merges_by_key=not keeps_records,
                is_resyncing=prefix in resyncing,
            )
            self._diagnoses[prefix] = Diagnosis(connector, delivery, partitions)
            for table in connector.choice.listed:
                self._add_table(connector, table)
            self._handlers[topic_of(prefix, "transaction")] = self._boundary_handler(connector)
            notification = partial(self._notification, connector, self._decoder(Notification))
            self._handlers[topic_of(prefix, "notification")] = notification
        self._foreign: set[str] = set()
        self._also, self._decode_name = frozenset(also), self._decoder(Named)
        self._has_wildcards = any(each.choice.wildcards for each in self.connectors.values())

    def _add_table(self, connector: Connector, table: str) -> Handler:
        topic = topic_of(connector.prefix, table)
        self._owners[topic] = connector
        self._handlers[topic] = self._row_handler(connector, table) if connector.collects(table) else lambda _: None
        return self._handlers[topic]

    def _decoder(self, kind: Any, *, is_key: bool = False) -> JsonDecoder | CustomDecoder:
        if self._deserializers is None:
            return JsonDecoder(kind, self._schemas, is_key=is_key)
        return CustomDecoder(kind, self._deserializers[is_key], is_key=is_key)

    # --- input --------------------------------------------------------------------------------------------------------

    def feed(self, events: Iterable[Event], *, is_last: bool = True) -> None:
        """Take the next events. `is_last` means that no more are ready. An error is raised later, by `take`."""
        backlog, handlers, skip, read = self._backlog, self._handlers, self._skip, self._read
        if self._failure is not None:
            return
        try:
            for event in events:
                handler = handlers.get(event.topic)
                if handler is None and (not self._has_wildcards or event.topic in self._also):
                    self._ordinary(event)
                elif skip and record_id(event) in skip:
                    self._notices.append(f"Discarded record {record_id(event)}, as `skip` requests")
                elif event.value is not None:  # END does not count tombstones
                    try:
                        (handler or self._first_row)(event)
                    except UnsupportedRecord:
                        if event.topic not in self._owners or not self._owners[event.topic].is_discarding:
                            raise
                backlog.last = event
                read += 1
                if backlog.size > backlog.max_bytes:
                    backlog.spill()
        except Error as error:
            self._failure = error
        self._read, self._is_idle = read, is_last

    def _first_row(self, event: Event) -> None:
        """Take a record of a topic that a wildcard matches, and whose table is not known yet.

        The topic may be another producer's. If a row is passed here by mistake, its transaction's counts are not met.
        """
        connectors = [each for each in self.connectors.values() if event.timestamp_ms >= each.progress.since_ms]
        tables = [(each, table) for each in connectors for table in each.latest]
        with suppress(UnsupportedRecord):
            source = self._decode_name(event).source if connectors else None
            tables += [(each, f"{source.schema}.{source.table}") for each in connectors if source is not None]
        for connector, table in tables:
            if topic_of(connector.prefix, table) == event.topic:
                self._add_table(connector, table)(event)
                return
        if connectors and event.topic not in self._foreign:
            self._foreign.add(event.topic)
            self._notices.append(f"Ignored record {record_id(event)}: it is no Debezium row of a table with that topic")

    def _ordinary(self, event: Event) -> None:
        backlog, key = self._backlog, _offset_key(event)
        if event.offset < backlog.marks.get(key, 0):
            return
        if backlog.queue:
            backlog.enqueue(event)
        else:
            self._deliver_event(event, key)

    def _deliver_event(self, event: Event, key: str) -> None:
        backlog = self._backlog
        backlog.mark(key, event.offset + 1)
        after = next(iter(backlog.held)).after if backlog.held else event
        if after is not None and after.sequence >= event.sequence:
            after = without_payload(event)
        self._ready.append((event, (after, backlog.marks)))

    def _boundary_handler(self, connector: Connector) -> Handler:
        decode, take, progress = self._decoder(Boundary).__call__, connector.boundary, connector.progress

        def handle(event: Event) -> None:
            if progress.awaited_ms and connector.is_discarding:
                connector.discard_boundary(event.timestamp_ms)
            elif event.timestamp_ms >= progress.since_ms:
                take(event, decode(event))
            elif not progress.awaited_ms:
                # The snapshot does not replace a later commit, even if a worker with a slow clock has sent it.
                with suppress(UnsupportedRecord):
                    if (value := decode(event)).ts_ms > progress.since_ms + CLOCK_SKEW_MS:
                        take(event, value)

        return handle

    def _notification(self, connector: Connector, decode: Callable[[Event], Notification], event: Event) -> None:
        if event.timestamp_ms < connector.progress.since_ms:
            return
        value = decode(event)
        if value.type in ("STARTED", "SKIPPED"):
            self._advance(None, None)  # what a new run replaces or repeats must not depend on the sizes of the batches
        connector.notification(event, value)

    def _row_handler(self, connector: Connector, table: str) -> Handler:
        """Return the function for the records of one table. It runs for every row, so it avoids calls."""
        decoder, backlog, keeps_records = self._decoder(Envelope), self._backlog, self._keeps_records
        decode, decode_key = decoder.__call__, self._decoder(dict[str, Any] | None, is_key=True).__call__
        transactions, latest, progress = connector.open, connector.latest[table], connector.progress
        headers: object = None
        run: bytes | None = None
        moves = 0

        def handle(event: Event) -> None:
            nonlocal headers, run, moves
            if event.timestamp_ms < progress.since_ms:
                return None
            value: Envelope = decode(event)
            source, block, after, sent_ms = value.source, value.transaction, value.after, event.timestamp_ms
            if event.headers != headers:
                headers, named = event.headers, dict(event.headers)
                run, moves = named.get("__debezium.context.runId"), MOVES * any(name in named for name in _KEY_CHANGE)
            op, flags, lsn = _OPS[value.op], moves, source.lsn
            if after is None and op in ("insert", "update"):
                raise problems.malformed(table, event, f"the operation {value.op!r} without a new row")
            key = None if event.key is None else decode_key(event)
            size = _ROW_BYTES + decoder.size + _COLUMN_BYTES * len(after or value.before or ())
            records = None
            if keeps_records:
                records, size = (event,), size + len(event.value or b"") + _ROW_BYTES
            order: int | str
            if value.op == "r":
                if source.snapshot == "incremental":
                    return self._incremental(connector, table, event)
                rows = connector.scanned(table, lsn, run, sent_ms, size)
                if rows is None:
                    return None
                key, _, after = connector.choice.rekey(table, "read", key, None, after)
                key = unique(key)
                order, number = identity(after if key is None else key), 0
            else:
                if block is None or lsn is None:
                    raise problems.no_transaction(table, event)
                xid = block.id.partition(":")[0]
                rows = transactions.get(xid)
                if rows is None or rows.previous is None:
                    if run not in progress.runs:
                        progress.streams(run, sent_ms)
                    if (rows := _opened(connector, rows, xid, source.sequence, lsn, event)) is None:
                        return None
                latest[event.partition] = (rows.previous or 0, run, sent_ms)
                if after is not None and (op == "update" or moves) and drop_placeholders(after):
                    flags |= PARTIAL
                order, number = lsn, block.total_order
            rows.recent.append(
                (table, op, key, value.before, after, decoder.schema, order, number, sent_ms, run, flags, records)
            )
            rows.size += size
            backlog.size += size
            return None

        return handle

    def _incremental(self, connector: Connector, table: str, event: Event) -> None:
        if f"{connector.prefix}:incremental" not in self._skip:
            raise problems.incremental(connector.prefix, table, event)
        connector.report_skipped(f"a row of an incremental snapshot of {table}")

    # --- output -------------------------------------------------------------------------------------------------------

    def take(self, limit: int) -> list[Item]:
        """Return up to `limit` items. When all items before a problem are returned, raise its error."""
        ready = self._ready
        try:
            self._advance(limit, None if self._is_idle else self._read)
            while not ready and self._failure is None and self._check():
                self._advance(limit, None)
        except Error as error:
            self._failure = error
        if len(ready) > limit:
            return [ready.popleft() for _ in range(limit)]
        if not ready and self._failure is not None:
            raise self._failure
        items = list(ready)
        ready.clear()
        return items

    def _advance(self, limit: int | None, read: int | None) -> None:
        """Make items ready. After an error the head of the queue may be half processed, so it is not tried again."""
        if not self._is_stuck:
            self._is_stuck = True
            self._release(limit, read)
            self._is_stuck = False

    def _release(self, limit: int | None, read: int | None) -> None:
        backlog, ready, deliveries = self._backlog, self._ready, self._deliveries
        queue, loaded = backlog.queue, 0
        while queue and (limit is None or (len(ready) < limit and loaded < GROUP_BYTES)):
            head, item = queue[0], None
            if head.is_gone:
                pass
            elif isinstance(head, Pending) and (delivery := deliveries[head.prefix]).is_whole(head, read):
                item = delivery.deliver(head)
            elif isinstance(head, Events):
                backlog.release(head)
                loaded += head.total_bytes
                for event in head.all():
                    self._deliver_event(event, _offset_key(event))
            elif isinstance(head, Snapshot) and deliveries[head.prefix].is_ready(head, read):
                item = deliveries[head.prefix].deliver_snapshot(head)
            else:
                assert isinstance(head, Pending | Snapshot), "scans have no place of their own"
                if not deliveries[head.prefix].replace(head):
                    break
            queue.popleft()
            if item is not None:
                ready.append(item)

    def _check(self) -> bool:
        """Raise an error if delivery is waiting for something that cannot come. Returns whether to try again."""
        backlog = self._backlog
        head = backlog.queue[0] if backlog.queue else None
        if isinstance(head, Pending | Snapshot) and self._diagnoses[head.prefix].check_missing(head):
            return True
        if isinstance(oldest := next(iter(backlog.held), None), Pending):
            self.connectors[oldest.prefix].check_oldest(oldest)
        if backlog.is_full:
            raise backlog.full(": ".join(self.waiting() or ("a snapshot",)))
        return False

    def check_long_wait(self) -> None:
        """Make `take` raise an error if delivery is waiting for rows that may not exist."""
        head = self._backlog.queue[0] if self._backlog.queue else None
        if isinstance(head, Pending | Snapshot) and not head.is_gone and self._failure is None:
            try:
                self._diagnoses[head.prefix].check_interrupted(head)
            except Error as error:
                self._failure = error

    def waiting(self) -> tuple[str, str] | None:
        """Return the id of the transaction that delivery or the cursor is waiting for, and what has arrived of it."""
        backlog = self._backlog
        for connector in self.connectors.values():
            if (found := connector.describe_discarding()) is not None:
                return found
        head: Held | None = backlog.queue[0] if backlog.queue else next(iter(backlog.held), None)
        if isinstance(head, Pending | Snapshot | Scan) and not head.is_gone:
            return self._diagnoses[head.prefix].describe(head)
        return None

    def point(self) -> Point | None:
        """Return the point after all items that `take` has returned, or None if more are ready."""
        return None if self._ready else self._backlog.point()

    @property
    def is_empty(self) -> bool:
        """Whether nothing is waiting."""
        return not (self._backlog.held or self._ready or self._failure)

    def notices(self) -> list[str]:
        """Return the warnings since the last call."""
        found = []
        for each in (self._notices, *(connector.notices for connector in self.connectors.values())):
            found += each
            each.clear()
        return found


def _offset_key(event: Event) -> str:
    return f"offset/{event.topic_id}/{event.partition}"


def _opened(
    connector: Connector, entry: Pending | None, xid: str, sequence: str | None, lsn: int, event: Event
) -> Pending | None:
    """Return the transaction of a row that may be its first, or None if that transaction is already delivered.

    Row LSNs are not in commit order, but `sequence` starts with the LSN of the commit before the row's own. That is
    null in the first transaction after a snapshot, whose repeats are kept until another END shows what they are.
    """
    previous, progress = None, connector.progress
    if progress.awaited_ms and connector.is_discarding:
        return None
    if sequence is None or not sequence.startswith("[null"):
        text = (sequence or "")[2:].partition('"')[0]
        if not text.isdecimal():
            raise problems.malformed(event.topic, event, f"the sequence {sequence!r:.100}")
        previous = int(text)
        if previous < progress.ended and connector.follows_snapshot(event.timestamp_ms):
            previous = None  # it may be from another cluster
        elif entry is None and previous < progress.done:
            return None
    elif lsn >= (progress.ended if connector.follows_snapshot(event.timestamp_ms) else progress.done):
        previous = lsn  # it is not a repeat, and its commit is later than this
    if entry is None:
        entry = connector.new(xid, event.timestamp_ms)
    entry.previous = previous
    return entry
