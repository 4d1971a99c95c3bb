"""`Transactions`: a subscription that delivers whole source transactions."""

import os
import secrets
from collections import OrderedDict, deque
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from inspect import signature
from types import TracebackType
from typing import Any, Literal, Self

from totalorder.cdc.assembly.assembler import MAX_MEMORY_BYTES, Assembler, Item
from totalorder.cdc.assembly.backlog import Point
from totalorder.cdc.assembly.choice import Choice
from totalorder.cdc.assembly.records import Deserializer
from totalorder.cdc.assembly.spill import Spill
from totalorder.cdc.changes import Transaction
from totalorder.cdc.chosen import check_none_added, with_choices
from totalorder.cdc.cursor import Cursor
from totalorder.cdc.cursor_store import KafkaCursors, SqlCursors
from totalorder.cdc.resync import Resync
from totalorder.cdc.subscription import CursorSubscriber
from totalorder.cdc.topics import check_schemas, checked_tables, names, subscribed, topic_problems
from totalorder.cdc.watch import LOG, Watch
from totalorder.errors import (
    BrokerUnavailable,
    Error,
    EventsLost,
    Fenced,
    ForeignEvent,
    HistoryLost,
    LimitExceeded,
    SettingsError,
    StateError,
)
from totalorder.kafka.transport import Transport
from totalorder.subscriber.api.event_stream import ITERATE_S, StreamInternals
from totalorder.subscriber.api.subscriber import Subscriber
from totalorder.subscriber.batch import bytes_of
from totalorder.subscriber.delivery.budget import BATCH_BYTES
from totalorder.subscriber.event import Event, with_payload
from totalorder.subscriber.live_position import AnyPosition, compare, newest_witness, with_witness
from totalorder.subscriber.monitoring.metrics import Metrics
from totalorder.subscriber.option_table import Kind
from totalorder.subscriber.positions.store import PositionStore
from totalorder.subscriber.refusals import check_options, combination_error
from totalorder.subscriber.start import Start
from totalorder.subscriber.validation import check_count, check_deserializer, check_positions, check_timeout

_FEED = 2_000
_FEW = 100
"""A smaller batch shows that there is no backlog."""
_CHECK_S = 1.0
_IDLE_SAVE_S = 60.0
_MAX_UNSAVED = 200_000
"""The subscriber keeps each unacknowledged event in memory, so beyond this many they are acknowledged early."""
_MAX_UNACKNOWLEDGED = 1_000_000


class Transactions:
    """Delivers a database's transactions whole and in commit order, from Debezium's PostgreSQL connector.

        with Transactions({"shop": ["public.orders"]}, id="search", domain="shop", live=True) as stream:
            for transaction in stream:
                handle(transaction.changes)
                stream.ack(transaction)

    All such streams of a domain agree on the order of their common transactions and events. A transaction that changes
    none of the chosen tables is not delivered. Use a stream from one thread; only `stop` may be called from another.
    docs/guides/cdc.md has the settings that the connector needs.

    Args:
        tables: The chosen tables of each connector, by its `topic.prefix`. A snapshot delivers them in this order, so
            list parents first. In a name, `*` matches any text, also in tables that are created later.
        exclude: Tables that a name with `*` does not choose. These names may have `*` too.
        also: Ordinary topics, whose events are delivered between the transactions.
        id: The name of the subscription, as for a Subscriber.
        domain: The name of the domain.
        start: "saved" resumes after the last acknowledged item, and a new id starts at the earliest event. "earliest"
            or a Cursor replaces the saved cursor.
        positions: A position store. `ack` then saves the cursor in the application's transaction, in the table
            `totalorder_cursors`, so each item takes effect exactly once. Without it, `ack` saves the cursor in Kafka,
            and items after the saved cursor are delivered again after a crash.
        skip: The ids of transactions or records to discard, as errors name them. Each is logged when it is discarded.
        resync: Discard all transactions up to the first complete snapshot that started at or after this time. It has
            no effect once that snapshot is acknowledged. For only some connectors, map their prefixes to times.
        require_snapshot: How a stream starts without a cursor. By default, it is refused if Kafka has deleted any of
            the history. True discards transactions until there is a complete snapshot. False delivers whatever Kafka
            still has, so rows may be missing.
        deserializer: A function from an Event to its value as a dict, if the connector does not write JSON. Ordinary
            events are then TypedEvents.
        key_deserializer: The same for keys. It is required with `deserializer`.
        max_memory_bytes: Waiting rows and events go to disk when their estimated size exceeds this. At most one
            transaction per 256 of these bytes may wait, or 10,000 if that is more.
        spill_dir: The directory for those temporary files. By default it is the system's.
        **options: Arguments of Subscriber, such as `bootstrap_servers`, `live` and `standby`, except `group_id` and
            those that omit or reorder events (docs/reference/options.md).

    Raises:
        SettingsError: An argument is invalid, a topic is compacted, the transaction or notification topic has several
            partitions, or tables were added to a cursor without `resync`.
        EventsLost: Kafka has deleted records that the stream needs. Subscriber lists the other errors.
    """

    _keeps_records = False
    """See Assembler. An export sets it."""

    def __init__(
        self,
        tables: Mapping[str, Sequence[str]],
        *,
        exclude: Iterable[str] = (),
        also: Iterable[str] = (),
        id: str,  # noqa: A002
        domain: str,
        start: Cursor | Literal["saved", "earliest"] = "saved",
        positions: PositionStore | None = None,
        skip: Iterable[str] = (),
        resync: datetime | Mapping[str, datetime] | None = None,
        require_snapshot: bool | None = None,
        deserializer: Deserializer | None = None,
        key_deserializer: Deserializer | None = None,
        max_memory_bytes: int = MAX_MEMORY_BYTES,
        spill_dir: str | os.PathLike[str] | None = None,
        **options: Any,
    ) -> None:
        also, skip, disk = names("also", also), names("skip", skip), Spill(spill_dir)
        self._tables = checked_tables(tables, also)
        check_schemas(exclude := names("exclude", exclude))
        self._choices = {prefix: self._new_choice(chosen, exclude) for prefix, chosen in self._tables.items()}
        self._resync = Resync(self._tables, resync, skip, is_required=require_snapshot, has_events=bool(also))
        self._start, self._deserializer = start, deserializer
        self._skip = skip
        _check_arguments(start, deserializer, key_deserializer)
        options = _checked_options(options, start)
        check_positions(positions)
        check_count("max_memory_bytes", max_memory_bytes)
        disk.check()
        nonce = options.pop("nonce", None) or secrets.token_hex(12)
        self._store = self._new_cursors(positions, id, domain, nonce)
        self._kafka = KafkaCursors(id=id, domain=domain)
        self._loaded: Cursor | None = None
        topics = subscribed(self._tables, exclude, also)
        try:
            subscriber = CursorSubscriber(topics, self._find_start, id=id, domain=domain, nonce=nonce, **options)
        except (EventsLost, HistoryLost) as lost:
            if self._loaded is None and isinstance(lost, EventsLost):
                raise self._resync.advise_new(lost) from None
            raise self._resync.advise(lost) from None
        self._started = subscriber  # the name under which SubscriberCollector finds it
        self._internals = StreamInternals(subscriber)
        self._options = self._internals.source.options
        try:
            first = self._claim()
        except BaseException:
            subscriber.__exit__(Error, Error(""), None)
            raise
        marks = with_choices(self._resync.marks(first.marks), self._choices)
        self._saved = Cursor(position=first.position, marks=marks)
        self._partition_counts: dict[str, tuple[float, int]] = {}
        resyncing = self._resync.unfinished(first.marks)
        for prefix in self._resync.times.keys() - resyncing:
            LOG.warning("resync has no effect on %s: a snapshot from after that time is already delivered", prefix)
        self._assembler = Assembler(
            self._choices,
            marks,
            disk=disk,
            partitions=self._partitions,
            max_memory_bytes=max_memory_bytes,
            skip=skip,
            deserializers=None
            if deserializer is None or key_deserializer is None
            else (deserializer, key_deserializer),
            keeps_records=self._keeps_records,
            also=also,
            resyncing=resyncing,
        )
        self._watch = Watch(self._assembler, subscriber, self._options)
        self._delivered = self._acknowledged = 0
        """The numbers of the last delivered and the last acknowledged item."""
        self._events: OrderedDict[int, tuple[int, Point]] = OrderedDict()
        """The number and point of each ordinary event that is not known to be saved, by its `sequence`."""
        self._unsaved: deque[tuple[int, Point]] = deque()
        """The acknowledgements that are not known to be saved."""
        self._point: Point = (None, first.marks)
        """The last point that is known to be saved."""
        self._floor: tuple[int, AnyPosition] = (0, first.position)
        """A `sequence`, and a position between that event and the next one. It advances while the topics are idle."""
        self._start_position = subscriber.position
        """Unlike a loaded position, it leads to the witnesses that the subscriber collects."""
        self._passed = 0
        """The `sequence` of the last event that was acknowledged to the subscriber."""
        self._check_at = self._save_at = self._idle_save_at = self._options.clock()
        self._token = object()

    def _new_choice(self, tables: Sequence[str], exclude: Sequence[str]) -> Choice:
        """Return the rules for one connector's tables."""
        if exclude and not any("*" in table for chosen in self._tables.values() for table in chosen):
            raise SettingsError(
                "Nothing to exclude: all tables are listed by name", remedy="Remove the table from the list instead"
            )
        return Choice(tables, exclude)

    def _new_cursors(self, positions: PositionStore | None, id: str, domain: str, nonce: str) -> SqlCursors | None:  # noqa: A002
        """Return the store that `ack` writes to with `within`."""
        return None if positions is None else SqlCursors(positions, id=id, domain=domain, nonce=nonce)

    def _find_start(self, transport: Transport) -> Start | Literal["complete"]:
        if problems := list(topic_problems(transport, self._tables)):
            raise SettingsError("Unsuitable topics for change data capture", remedy=". ".join(problems))
        if self._store is not None:
            text = self._store.load()
            self._loaded = Cursor.parse(text) if text is not None and self._start == "saved" else None
        elif self._start == "saved":
            self._loaded = self._kafka.load(transport)
        if isinstance(self._start, Cursor):
            self._loaded = self._start
        if self._loaded is None:
            return self._resync.first_start(transport)

        marks = self._resync.marks(self._loaded.marks)
        for prefix, choice in self._choices.items():
            if not marks.get(f"awaits/{prefix}") and f"{prefix}:tables" not in self._skip:
                check_none_added(marks, prefix, choice)
        return self._resync.start(self._loaded.marks) or self._loaded.position

    def _claim(self) -> Cursor:
        """Return where this process started, with everything that previous ones have delivered."""
        subscriber = self._started
        first_marks = with_choices(self._resync.first_marks(), self._choices)
        start = self._loaded or Cursor(position=subscriber.position, marks=first_marks)
        is_moved = self._loaded is not None and self._resync.start(start.marks) is not None
        position = subscriber.position if is_moved else start.position  # it is saved only with the marks of the resync
        if self._store is not None:
            claimed = self._store.claim(start, subscriber.metrics().generation, resets=self._start != "saved")
            return Cursor(position=position, marks=claimed.marks)
        if self._loaded is None or self._start != "saved":
            self._kafka.write(self._internals.source.transport, start)
        return Cursor(position=position, marks=start.marks)

    def _partitions(self, topic: str) -> int:
        now = self._options.clock()
        until, count = self._partition_counts.get(topic, (now, 0))
        if now >= until:
            count = self._internals.source.transport.partitions(topic)
            self._partition_counts[topic] = (now + _CHECK_S, count)
        return count

    # --- items --------------------------------------------------------------------------------------------------------

    def poll(self, timeout_s: float = 0.0) -> Transaction | Event | None:
        """Return the next transaction or ordinary event.

        Args:
            timeout_s: How many seconds to wait for it.

        Returns:
            The item, or None on timeout or after `stop`.

        Raises:
            IncompleteTransaction: The records of the next transaction do not match their counts.
            UnsupportedRecord: A record has another format, or the connector lacks a setting.
            PayloadError: The deserializer failed.
            LimitExceeded: Too many transactions are waiting, or too many events are not acknowledged. Subscriber.poll
                lists the other errors.
        """
        items = self.poll_batch(1, timeout_s)
        return items[0] if items else None

    def poll_batch(self, max_items: int = 1_000, timeout_s: float = 0.0) -> list[Transaction | Event]:
        """Return the next items as soon as there is at least one. It raises the same errors as `poll`.

        Args:
            max_items: The maximum number of transactions and events to return.
            timeout_s: How many seconds to wait for the first item.

        Returns:
            The items, or an empty list when `poll` would return None.
        """
        check_count("max_items", max_items)
        check_timeout(timeout_s)
        subscriber, assembler, clock = self._started, self._assembler, self._options.clock
        deadline, has_polled = clock() + timeout_s, False
        while True:
            self._internals.check()
            if clock() >= self._check_at:
                self._keep()
            with self._internals.guard:
                items = assembler.take(max_items)
            left_s = deadline - clock()
            if items or (has_polled and (left_s <= 0 or subscriber.stopped)):
                return list(map(self._numbered, items))
            self._read(max(0.0, min(left_s, ITERATE_S)))
            has_polled = True

    def _read(self, timeout_s: float) -> None:
        try:
            batch = self._started.poll_batch(_FEED, timeout_s)
        except (EventsLost, HistoryLost) as lost:
            self._internals.guard.failure = advised = self._resync.advise(lost)
            raise advised from None
        with self._internals.guard:
            self._assembler.feed(batch, is_last=len(batch) < _FEW and bytes_of(batch) < BATCH_BYTES)
        if batch.sequence - self._passed > _MAX_UNSAVED:
            self._pass(batch[-1])

    def _numbered(self, item: Item) -> Transaction | Event:
        self._delivered += 1
        if isinstance(item, Transaction):
            item._point = (self._token, self._delivered, item._point)
            return item
        event, point = item
        self._events[event.sequence] = (self._delivered, point)
        return event if self._deserializer is None else with_payload(event, self._deserializer)  # type: ignore[return-value]

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Transaction | Event:
        """Wait for the next item without a timeout. Iteration ends after `stop` or `close`."""
        while not self.stopped and not self._internals.is_closed:
            if (item := self.poll(ITERATE_S)) is not None:
                return item
        raise StopIteration

    # --- acknowledgements ---------------------------------------------------------------------------------------------

    def _find(self, item: object) -> tuple[int, Point] | None:
        """Return an item's number and point, or None for an event whose acknowledgement is saved."""
        if isinstance(item, Transaction) and isinstance(item._point, tuple) and item._point[0] is self._token:
            return item._point[1:]
        if isinstance(item, Event) and self._internals.source.has_delivered(item):
            return self._events.get(item.sequence)
        raise ForeignEvent(
            f"Expected an item that this stream has delivered, not {item!r:.200}",
            remedy="Pass a result of poll(), poll_batch() or the iterator. poll() returns None on timeout",
        )

    def _cursor(self, point: Point) -> Cursor:
        event, marks = point
        sequence, floor = self._floor
        if event is not None and event.sequence > sequence:
            return Cursor(position=event.position, marks=marks)
        return Cursor(position=with_witness(floor, newest_witness(self._start_position)), marks=marks)

    def cursor_after(self, item: Transaction | Event) -> Cursor:
        """Return the cursor after an item, for an application that stores it and passes it as `start`.

        Args:
            item: A transaction, or an event that is not acknowledged yet.

        Returns:
            The cursor.

        Raises:
            ForeignEvent: This stream did not deliver the item, or it is an event that is already acknowledged.
        """
        if (found := self._find(item)) is None:
            raise ForeignEvent("The event is already acknowledged", remedy="Call cursor_after() before ack()")
        return self._cursor(found[1])

    def ack(self, item: Transaction | Event | Sequence[Transaction | Event], *, within: Any = None) -> None:
        """Acknowledge an item or a batch, and everything delivered before it.

        With `positions`, roll back the transaction if this method raises.

        Args:
            item: A result of `poll`, `poll_batch` or the iterator.
            within: Required with `positions`: the database connection whose open transaction holds the effects.

        Raises:
            Fenced: Another process took over the id. The stream cannot be used again.
            StateError: The id's row is missing from the store. The stream cannot be used again.
            StoreUnavailable: The store is locked or unreachable.
            AlreadyDone: The store has already committed this item.
            NotCommitted: The transaction of an earlier acknowledgement was rolled back.
            ForeignEvent: This stream did not deliver the item.
        """
        self._internals.check()
        if (within is None) != (self._store is None):
            raise SettingsError(
                "within= requires positions=" if self._store is None else "ack() needs a connection with positions=",
                remedy="Pass positions= and call ack(item, within=connection) in the transaction that holds the item's "
                "effects, or use neither",
            )
        items = item if isinstance(item, Sequence) and not isinstance(item, Event) else [item]
        if not items:
            return
        number, point = self._find(items[-1]) or (0, self._point)
        if self._store is not None:
            try:
                self._store.write(within, number, self._cursor(point))
            except (Fenced, StateError) as error:
                self._internals.guard.failure = error
                raise
            while self._unsaved and self._unsaved[-1][0] >= number:
                self._unsaved.pop()
        elif number <= self._acknowledged:
            return
        self._acknowledged = number
        self._unsaved.append((number, point))
        if self._store is None and self._options.clock() >= self._save_at:
            self._save()

    def _save(self) -> None:
        """Save the last acknowledgement in Kafka, or find out which one the database has committed."""
        unsaved = self._unsaved
        if not unsaved:
            return
        if self._store is None:
            saved = unsaved[-1][0]
            self._kafka.write(self._internals.source.transport, self._cursor(unsaved[-1][1]))
            self._save_at = self._options.clock() + self._options.save_interval_s
        else:
            saved = self._store.committed()
        while unsaved and unsaved[0][0] <= saved:
            self._point = unsaved.popleft()[1]
        self._saved = self._cursor(self._point)
        while self._events and next(iter(self._events.values()))[0] <= saved:
            self._events.popitem(last=False)

    def _pass(self, event: Event | None) -> None:
        """Advance the subscription's own position, which gives its lag."""
        if event is not None and event.sequence > self._passed:
            self._started.ack(event)
            self._passed = event.sequence

    def _keep(self) -> None:
        """Do the periodic work."""
        now = self._options.clock()
        self._check_at = now + _CHECK_S
        if len(self._events) > _MAX_UNACKNOWLEDGED:
            raise LimitExceeded(
                f"Too many unacknowledged events: {len(self._events)} were delivered and not acknowledged",
                remedy="Call ack() as you process items",
            )
        try:
            if now >= self._save_at:
                self._save()
            self._advance(now)
        except BrokerUnavailable:
            pass  # these writes can be late, and the subscriber enforces the outage timeout
        except (Fenced, StateError) as error:
            self._internals.guard.failure = error
            raise
        self._pass(self._point[0])
        self._watch.check(now)

    def _advance(self, now: float) -> None:
        """Move the saved cursor past records that gave no items, so that retention cannot overtake it."""
        if self._unsaved or self._acknowledged < self._delivered or (point := self._assembler.point()) is None:
            return
        if point[0] is not self._point[0] or point[1] is not self._point[1]:
            cursor = self._cursor(point)
        elif now >= self._idle_save_at and self._assembler.is_empty:
            self._idle_save_at = now + _IDLE_SAVE_S
            cursor = Cursor(position=self._started.position, marks=point[1])
            if compare(cursor.position, self._saved.position) != 1:
                return
            self._floor = (0 if point[0] is None else point[0].sequence, cursor.position)
        else:
            return
        if self._store is None:
            self._kafka.write(self._internals.source.transport, cursor)
        elif not self._store.advance(cursor):
            return
        self._point, self._saved = point, cursor

    # --- state and shutdown -------------------------------------------------------------------------------------------

    @property
    def cursor(self) -> Cursor:
        """The last cursor that is known to be saved. With `positions`, it may lag your commits by a second."""
        return self._saved

    @property
    def awaits_snapshot(self) -> bool:
        """Whether a connector's transactions are discarded until a snapshot is complete, as with `resync`."""
        return any(connector.progress.awaited_ms for connector in self._assembler.connectors.values())

    def metrics(self) -> Metrics:
        """Return the subscriber's metrics, which count records. `hold` and `stalled` also cover transactions."""
        return self._started.metrics()

    @property
    def subscriber(self) -> Subscriber[Event]:
        """The subscriber that reads the records, for monitoring. Do not poll it, or acknowledge through it."""
        return self._started

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called."""
        return self._started.stopped

    def stop(self) -> None:
        """End iteration after the current item. Safe to call from a signal handler or another thread."""
        self._started.stop()

    def close(self) -> None:
        """Save the acknowledged cursor and disconnect. The subscription stays active, as with Subscriber."""
        subscriber = self._started
        if self._internals.is_closed or self._internals.guard.is_forked:
            return
        with subscriber:
            self._watch.report_notices()
            failure = self._internals.guard.failure
            if not isinstance(failure, Fenced | StateError | BrokerUnavailable):
                self._save()
            if failure is None:
                self._advance(self._options.clock())
                self._pass(self._point[0])

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            self.close()
        except Error:
            if error is None:
                raise


def _checked_options(options: Mapping[str, Any], start: object) -> dict[str, Any]:
    """Return the arguments for the Subscriber, without those that have their default. Raises SettingsError."""
    parameters = signature(Subscriber.__init__).parameters
    for name in options:
        if name not in parameters or name == "self":
            raise SettingsError(
                f"Transactions does not take the argument {name}", remedy="See the arguments of Subscriber"
            )
    given = {name: value for name, value in options.items() if not _is_same(value, parameters[name].default)}
    check_options(Kind.TRANSACTIONS, {name: name for name in given})
    if given.get("standby") and start != "saved":
        raise combination_error(dict.fromkeys(("Transactions", "standby", "start")))
    return given


def _is_same(value: object, default: object) -> bool:
    return type(value) is type(default) and value == default


def _check_arguments(start: object, values: object, keys: object) -> None:
    if not isinstance(start, Cursor) and not (isinstance(start, str) and start in ("saved", "earliest")):
        check_options(Kind.TRANSACTIONS, {"a point in the order": f"{start!r:.200}"})
    check_deserializer(values)
    check_deserializer(keys)
    if (values is None) != (keys is None):
        raise SettingsError(
            "deserializer and key_deserializer must be given together",
            remedy="For Avro, pass payloads.confluent(avro) and payloads.confluent(avro, key=True)",
        )
