"""`Export`: feeds an ordered topic from a Subscriber whose position is saved in the same transactions."""

import time
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import islice
from typing import Any

from totalorder.control_keys import read_keys
from totalorder.errors import Error, EventsLost, Fenced, SettingsError, StateError, StoreUnavailable, SubscriptionEnded
from totalorder.export.settings import ExportSettings
from totalorder.export.sources import check_sources, is_live, parse_any_position
from totalorder.export.topic import LOG, OrderedTopic, Unwritable
from totalorder.kafka.librdkafka.transactions import TransactionLost
from totalorder.subscriber import EventBatch, Position, Subscriber, parse_position
from totalorder.subscriber.api.selection import Selection
from totalorder.subscriber.live_position import confirmed_of
from totalorder.subscriber.monitoring.monitor import Changed
from totalorder.subscriber.positions.kafka import KafkaPositions, KafkaTransaction
from totalorder.subscriber.positions.store import Holder, Storable
from totalorder.subscriber.positions.store_sync import MISSING
from totalorder.subscriber.standby.turn import cancelled_when

BATCH_EVENTS = 2_000
_POLL_S = 0.25
_SUCCESSOR_S = 2.0
"""How long an export from a federation waits for a sign of a successor. Its Subscriber checks several times in it."""
_SAVED = "saved"


class _Overtaken(Error):
    """A start position would have replaced the progress of another process."""


class _ExportPositions(KafkaPositions):
    """The position store in an ordered topic's transactions. It lets no start position cause a repeat."""

    _allows_patterns = True

    def __init__(self, topic: OrderedTopic, *, resets: bool) -> None:
        self._use(topic, adopt=False)
        self._resets = resets
        self.start: Any = _SAVED
        """The `start` of the next Subscriber."""
        self.expected: str | None = None
        """The saved position when that start was chosen."""

    def _taken_over(self) -> None:
        found = None if self._row is None else self._row["position"]
        if self.start != _SAVED and not self._resets and found != self.expected:
            raise _Overtaken("another process has started this export")

    def reset(self, holder: Holder, position: Position) -> bool:
        """See PositionStore. A Subscriber also calls it to finish the start of a process that was killed."""
        self._take_over(holder, position)
        if self.start == _SAVED and self._row is not None:
            raise _Overtaken("a previous process did not finish its start")
        return super().reset(holder, position)

    def move(self, holder: Holder, before: Storable, position: Storable, *, waits: bool, forward: bool = True) -> None:
        """See PositionStore. An optional write that fails leaves the Subscriber usable, and the loop reports it."""
        try:
            super().move(holder, before, position, waits=waits, forward=forward)
        except TransactionLost as error:
            if waits:
                raise
            raise StoreUnavailable(error.what) from error

    def _end_transaction(self) -> None:
        if self._open is not None:
            self._open.commit()

    @property
    def current(self) -> KafkaTransaction | None:
        """The open transaction. Its position covers all its records whenever the Subscriber is polled."""
        return self._open


class Export:
    """One process of an export.

    Args:
        settings: The export's settings.
        start: The parsed `settings.start`, or None.
        resets: Whether `run` only moves the export to `start`, and accepts the topic as it is.
        on_start: Called with each Subscriber before it is polled.

    Attributes:
        state: "starting", "standby", "ok" or "stopping".
        polled_at: The monotonic time of the last poll.
    """

    def __init__(
        self,
        settings: ExportSettings,
        start: Any = None,
        *,
        resets: bool = False,
        on_start: Callable[[Subscriber[Any]], object] = lambda _: None,
    ) -> None:
        self.settings, self._start, self._resets, self._on_start = settings, start, resets, on_start
        self.topic = OrderedTopic(settings, resets=resets)
        self.selection = None if settings.where is None else Selection(settings.where)
        self.state, self.polled_at = "starting", time.monotonic()
        self._store = _ExportPositions(self.topic, resets=resets)
        self._is_stopped = False

    def stop(self) -> None:
        """Makes `run` commit and return. Safe to call from a signal handler or another thread."""
        self._is_stopped = True

    def run(self) -> None:
        """Exports events until `stop`. Raises Error, after which the topic ends with a whole transaction."""
        store = self._store
        with closing(store):
            check_sources(self.settings, self.topic)
            saved = self.topic.prepare()
            if saved is not None and "cdc" in saved:
                raise SettingsError(
                    f"Target is in use: {self.topic.name} was written with --cdc", remedy="Export to a new topic"
                )
            if saved is None or self._resets:
                store.start = self._start or _SAVED
            elif self._start is not None:
                LOG.info("resuming at the saved position: --start applies only to a new export, or with --reset")
            while not self._is_stopped:
                try:
                    self._run_subscriber()
                except _Overtaken:
                    assert self.topic.saved is not None
                    store.expected = self.topic.saved["position"]
                    store.start = parse_any_position(self.topic.saved["position"])
                except Fenced as error:
                    # Of two processes that start together, the replaced one may have fenced the other's producer.
                    is_race = isinstance(error, TransactionLost) and self.state == "starting"
                    if self._resets or not (is_race or self.settings.standby):
                        raise
                    LOG.warning("%s again: %s", "starting" if is_race else "standing by", error.what)
                    store.start = _SAVED if self.topic.read() else store.start
                except StateError as error:
                    if self.topic.saved is not None or not error.what.startswith(MISSING):
                        raise
                    raise SettingsError(
                        f"Id is in use: {self.settings.id!r} has received events, but not for {self.topic.name}",
                        remedy="Each ordered topic needs its own --id. To move this id to the new topic, give --start",
                    ) from None
                except SubscriptionEnded:
                    if not self._is_stopped:
                        raise

    def subscriber(self, **arguments: Any) -> Subscriber[Any]:
        """Starts a Subscriber with the export's settings and these further arguments."""
        settings = self.settings
        arguments = {"live": is_live(settings), **arguments}
        if settings.federation is None:
            key = read_keys(settings.control_key_file)[0] if settings.control_key_file else None
            # With a lease, the events after its expiry would be missing from the topic.
            arguments = {"lease_s": 0, "control_key": key, **arguments}
        self.state = "standby" if arguments.get("standby") else "starting"
        with cancelled_when(lambda: self._is_stopped):
            return Subscriber(
                **settings.source(),
                id=settings.id,
                home=settings.home,
                on_lost=settings.on_lost,
                receipts=settings.receipts,
                start_timeout_s=settings.start_timeout_s,
                max_buffered=BATCH_EVENTS,
                on_change=self._changed,
                **arguments,
            )

    def _changed(self, change: Changed) -> None:
        saved = (self.topic.saved or {}).get("position")
        self.topic.note_change(str(confirmed_of(parse_position(saved)).at(change.g)) if saved and change.g else None)

    def _run_subscriber(self) -> None:
        """Runs one Subscriber. It returns after `stop`, or if the export should continue with another one."""
        store, standby = self._store, self.settings.standby
        start = store.start
        with self.subscriber(positions=store, start=start, standby=standby and start == _SAVED) as subscriber:
            store.start = _SAVED
            if self._resets:
                LOG.info("%s will continue after %s", self.topic.name, (self.topic.saved or {}).get("position"))
                self.stop()
            elif start == _SAVED or not standby:  # A standby applies a start alone, and then joins the election.
                self._on_start(subscriber)
                LOG.info("exporting to %s after record %d", self.topic.name, self.topic.state.sequence)
                try:
                    self._copy(subscriber)
                except TransactionLost as error:
                    self._check_successor(subscriber)  # Without one, the transaction has only expired.
                    LOG.warning("starting again from the last commit: %s", error.what)
                finally:
                    self.state = "stopping"
                    if store.current is not None:
                        store.current.close()

    def _check_successor(self, subscriber: Subscriber[Any]) -> None:
        """Raises Fenced if another process has taken over the id. It got its grant before it fenced the producer."""
        subscriber._check()
        if self.settings.federation is not None:
            subscriber._rest(_SUCCESSOR_S)
            return
        with subscriber._guard:
            subscriber._session.check_successor()

    def _copy(self, subscriber: Subscriber[Any]) -> None:
        store, interval_s, due = self._store, self.settings.commit_interval_ms / 1000, 0.0
        self.state = "ok"
        try:
            while not self._is_stopped:
                now = self.polled_at = time.monotonic()
                if store.current is not None and now >= due:
                    store.current.commit()
                self.topic.check_active()
                wait_s = _POLL_S if store.current is None else min(_POLL_S, due - now)
                if batch := subscriber.poll_batch(BATCH_EVENTS, wait_s):
                    if store.current is None:
                        due = time.monotonic() + interval_s
                    self._write(subscriber, batch, store.current or store.transaction())
                elif subscriber.finished:
                    break
        except (EventsLost, SubscriptionEnded, Unwritable):
            with suppress(Fenced):
                store._end_transaction()
            raise
        store._end_transaction()

    def _write(self, subscriber: Subscriber[Any], batch: EventBatch[Any], transaction: KafkaTransaction) -> None:
        """The filter is applied here, so that the position also advances while no event matches."""
        chosen, before = batch if self.selection is None else self.selection.of_batch(batch), self.topic.state.sequence
        try:
            self.topic.write(chosen)
        except Unwritable:
            if written := self.topic.state.sequence - before:
                subscriber.ack(next(islice(chosen, written - 1, None)), within=transaction)
            raise
        subscriber.ack(batch, within=transaction)
