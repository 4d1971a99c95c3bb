"""`Export`: the loop that copies a feed to an ordered topic, a batch at a time."""

import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

import numpy as np

from totalorder.errors import (
    BrokerUnavailable,
    Contradiction,
    Defect,
    Error,
    Fenced,
    LimitExceeded,
    SequencerUnavailable,
    SettingsError,
    StateError,
    SubscriptionEnded,
)
from totalorder.export.events import EventFeed
from totalorder.export.feed import SAVED, Feed, Restart
from totalorder.export.growth import continue_database
from totalorder.export.limits import LOG
from totalorder.export.mirror import HistoryMirror
from totalorder.export.regions import remedies_of_regions
from totalorder.export.responses import SyncResponses
from totalorder.export.settings import ExportSettings
from totalorder.export.stored import Stored
from totalorder.export.topic import OrderedTopic
from totalorder.kafka.producing.writer import MAX_ATTEMPTS, TransactionLost
from totalorder.subscriber import Subscriber
from totalorder.subscriber.api.event_stream import StreamInternals
from totalorder.subscriber.api.selection import Selection
from totalorder.subscriber.cancellation import cancelled_when

_POLL_S = 0.25
_RETRY_S = 1.0
_NOTICE_S = 0.005
"""How long an open transaction may delay a service's `sync`, if services have called it lately."""
_KEPT_BYTES = 16 << 20


def _keep_freed_memory() -> None:
    """Without this, glibc may return each batch's buffers to the system, and the page faults take a tenth of the time.

    It keeps twice as much free memory as the largest block that was ever freed (see mallopt).
    """
    np.empty(_KEPT_BYTES, np.uint8)


class Export:
    """One process of an export.

    Args:
        settings: The export's settings.
        start: The parsed `settings.start`, or None.
        resets: Whether `run` only moves the export to `start`, and accepts the topic as it is.
        database: The database that the topic continues, for `--start stored:ID`.
        on_start: Called with each Subscriber before it is polled.

    Attributes:
        state: "starting", "standby", "ok", "waiting for a snapshot", "waiting for a site" or "stopping".
        polled_at: The monotonic time of the last poll or batch.
    """

    def __init__(
        self,
        settings: ExportSettings,
        start: Any = None,
        *,
        resets: bool = False,
        database: Stored | None = None,
        on_start: Callable[[Subscriber[Any]], object] = lambda _: None,
    ) -> None:
        self.settings, self._start, self._resets, self._on_start = settings, start, resets, on_start
        self._database = database
        self.topic = OrderedTopic(settings, resets=resets)
        self.selection = None if settings.where is None else Selection(settings.where)
        self.state, self.polled_at = "starting", time.monotonic()
        self._feed = self._new_feed()
        self._is_stopped = False
        self._expired = 0, 0
        """The number of committed events when a transaction last expired, and how many have expired there."""

    def _new_feed(self) -> Feed:
        if self.settings.cdc is None:
            return EventFeed(self.settings, self.topic, self._start, self.selection, resets=self._resets)

        from totalorder.export.cdc import CdcFeed  # it needs the extra `cdc`

        return CdcFeed(self.settings, self.topic, self._start, resets=self._resets)

    def stop(self) -> None:
        """Makes `run` commit and return. Safe to call from a signal handler or another thread."""
        self._is_stopped = True

    def run(self) -> None:
        """Exports events until `stop`. Raises Error, after which the topic ends with a whole transaction."""
        _keep_freed_memory()
        with closing(self.topic), cancelled_when(lambda: self._is_stopped), remedies_of_regions(self.settings):
            self._feed.prepare()
            self._check_start()
            while not self._is_stopped:
                try:
                    self._run_feed()
                except Restart as reason:
                    LOG.warning("starting again: %s", reason.what)
                except Fenced as error:
                    # Of two processes that start together, the replaced one may have fenced the other's producer.
                    is_race = isinstance(error, TransactionLost) and self.state == "starting"
                    if self._resets or not (is_race or self.settings.standby):
                        raise
                    LOG.warning("%s again: %s", "starting" if is_race else "standing by", error.what)
                    self._feed.prepare()  # another process may have applied the start
                except (BrokerUnavailable, SequencerUnavailable) as error:
                    if self._resets or self.settings.federation is None:
                        raise
                    self._wait_for_sites(error)
                except SubscriptionEnded:
                    if not self._is_stopped:
                        raise

    def _wait_for_sites(self, error: Error) -> None:
        """A federation's export outlasts an outage. No other process could deliver anything in its place."""
        while not self._is_stopped:
            self.state = "waiting for a site"
            LOG.warning("cannot read the federation, and keeps trying: %s", error)
            time.sleep(_RETRY_S)
            try:
                self._feed.prepare()  # the start may have been applied
            except BrokerUnavailable as again:
                error = again
            else:
                return

    def _check_start(self) -> None:
        if self._resets and self._start == SAVED and self.topic.read() is None:
            raise SettingsError(f"No saved position: {self.topic.topic} is empty", remedy="Give another --start")
        if not self._resets and self._start not in (None, SAVED) and self.topic.read() is not None:
            LOG.warning("--start has no effect: the export resumes at its saved position, which only --reset moves")

    def _continue_database(self) -> None:
        """It acts once, as soon as the topic has a saved start."""
        if self._database is None or self._resets or (state := self.topic.state_in(self.topic.read())) is None:
            return
        database, self._database = self._database, None
        continue_database(self.settings, database, state)

    def _run_feed(self) -> None:
        self.state = "standby" if self._feed.stands_by else "starting"
        self._continue_database()
        with self._feed.open() as subscriber:
            self._continue_database()
            if self._resets:
                LOG.info("reset %s after record %d", self.topic.name, self.topic.state.sequence)
                self.stop()
                return
            self._on_start(subscriber)
            self.state = self._feed.status
            LOG.info("exporting to %s after record %d", self.topic.name, self.topic.state.sequence)
            try:
                with (
                    closing(SyncResponses(self.settings, self.topic, subscriber)) as responses,
                    closing(HistoryMirror(self.settings, subscriber)),
                ):
                    self._copy(subscriber, responses)
            except TransactionLost as error:
                self._check_successor(subscriber)  # Without one, the transaction or its id has only expired.
                self._count_expiry()
                raise Restart(error.what) from None
            finally:
                self.state = "stopping"

    def _copy(self, subscriber: Subscriber[Any], responses: SyncResponses) -> None:
        feed, topic, interval_s, due = self._feed, self.topic, self.settings.commit_interval_ms / 1000, 0.0
        while not self._is_stopped and not subscriber.finished:
            now = self.polled_at = time.monotonic()
            self.state = feed.status
            if topic.is_open and (now >= due or responses.is_awaited):
                feed.commit()
            topic.check_active()
            topic.send_if_due()
            timeout_s = _POLL_S
            if topic.is_open:
                timeout_s = min(_NOTICE_S if responses.is_expected else _POLL_S, due - now, topic.send_at - now)
            try:
                for batch in feed.poll(timeout_s):
                    self.polled_at = time.monotonic()
                    if due <= now:
                        due = self.polled_at + interval_s
                    topic.write(batch)
            except BrokerUnavailable, Contradiction, Defect, Fenced, StateError:
                raise  # the open transaction cannot be committed, or cannot be trusted
            except Error:
                with suppress(Error):
                    feed.commit()
                raise
        feed.commit()

    def _check_successor(self, subscriber: Subscriber[Any]) -> None:
        """Raises Fenced if another process has taken over the id. It got its grant before it fenced the producer."""
        internals = StreamInternals(subscriber)
        if self.settings.federation is not None:
            internals.check()
        with internals.guard:
            internals.source.check_successor()

    def _count_expiry(self) -> None:
        """A source transaction may never fit into the timeout. Any other export's transactions are short."""
        committed, count = self._expired
        count = (count if committed == self.topic.committed else 0) + bool(self.topic.uncommitted)
        self._expired = self.topic.committed, count
        if self.settings.cdc is not None and count >= MAX_ATTEMPTS:
            raise LimitExceeded(
                f"Transaction too slow: Kafka ended it {count} times before it could commit to {self.topic.name}",
                remedy="Check the target's brokers. If it needs more time, give `--to-kafka transaction.timeout.ms="
                f"{4 * self.topic.timeout_ms}`, which the brokers' transaction.max.timeout.ms must allow",
            )
