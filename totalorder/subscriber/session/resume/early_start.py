"""Sends a live process's first request so that its grant can be predicted, and finds where the process resumes."""

from dataclasses import replace
from typing import NamedTuple

from totalorder.errors import EventsLost
from totalorder.kafka.transport import Transport
from totalorder.sequencer.wire.control import Grant
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.position import AcknowledgedProgress, Ahead, SavedPosition
from totalorder.subscriber.fetch.ahead import ahead_of, is_empty_until, unstamped_part
from totalorder.subscriber.fetch.seek import StartLocator
from totalorder.subscriber.fetch.tails import JOB_WAIT_S, LogTails
from totalorder.subscriber.live_position import AnyPosition, LivePosition, confirmed_of
from totalorder.subscriber.options import Options
from totalorder.subscriber.position import Position
from totalorder.subscriber.positions.store_sync import StoreSync
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.session.deadline import RequestDeadline
from totalorder.subscriber.session.grant_history import GrantHistory
from totalorder.subscriber.session.resume.prediction import (
    SIGNED,
    JobResponded,
    NeedsJob,
    Prediction,
    last_grant,
    predict,
)
from totalorder.subscriber.session.subscription import SubscriptionManager

_ATTEMPTS = 5
_ANSWERED = 1_000
"""Up to this many answered requests are read too. They show signatures, and grants that compaction has removed."""
_REREAD_BATCHES = (3, 1)
"""How many batches are read again to find the stamps' place in the slice log. Not every batch shows it."""


class Resumption(NamedTuple):
    """Where a process starts before its grant.

    Attributes:
        saved: The id's newest record in the positions topic.
        position: Its position, with the marks from which to read the stamps.
        done: What previous processes have acknowledged or committed.
        row: The store's position, if that is a live one.
        stamps_ends: The end offsets of the stamps partitions before the request.
        is_granted: Whether the grant had come already, and only live delivery starts before it.
    """

    prediction: Prediction
    saved: SavedPosition
    position: AcknowledgedProgress
    done: Ahead
    row: LivePosition | None
    stamps_ends: dict[int, int]
    is_granted: bool = False


def check_options(options: Options) -> None:
    """Raise NeedsJob unless the options allow a start without the job."""
    if not options.live:
        raise NeedsJob("it is not live")
    if options.start != "saved" and not options.is_cursor:
        raise NeedsJob(f"it has start={options.start!s}")
    if options.control_key:
        raise NeedsJob(SIGNED)


class EarlyStart:
    """Call `request` and then `resume`. After NeedsJob from either, the ordinary start continues."""

    def __init__(
        self,
        transport: Transport,
        options: Options,
        subscription: SubscriptionManager,
        waiting: RequestDeadline,
        history: GrantHistory,
        stored: StoreSync | None,
    ) -> None:
        self._transport = transport
        self._options = options
        self._stored = stored
        self._subscription = subscription
        self._waiting = waiting
        self._history = history

    # --- the request --------------------------------------------------------------------------------------------------

    def check_saved(
        self,
        choice: TopicFilter,
        topics: tuple[str, ...],
        saved: SavedPosition | None,
        reserved_g: int,
        row: AnyPosition | None,
    ) -> Grant:
        """Return the id's last grant, if the saved position and the store's row allow a start without the job."""
        if saved is None:
            raise NeedsJob("the id has no saved position yet")
        base = last_grant(saved.id, saved.position, self._history.answers, topics, choice.pattern)
        if saved.anew or saved.stored != (self._stored is not None) or saved.stored != (row is not None):
            raise NeedsJob("its position store is new, missing or being reset")
        if row is not None and confirmed_of(row).g > max(saved.position.g, reserved_g, base.g):
            raise NeedsJob("its position store is ahead of what the id has received")
        if row is not None and ahead_of(row, choice) is None:
            raise NeedsJob("its stored position was issued for other topics")
        return base

    def check_cursor(self, choice: TopicFilter, saved: SavedPosition, reserved_g: int) -> None:
        """Raise NeedsJob if `start` is a cursor that `resume` cannot use. A running process is then left alone."""
        if not self._options.is_cursor:
            return
        if (g := confirmed_of(self._options.start).g) > max(saved.position.g, reserved_g):
            locator = self._locator(choice)
            _, latest_g = locator.find("now", ())
            locator.log.stop()
            if g > latest_g:
                raise NeedsJob("its cursor is after the latest stamp")
        self._done_at_cursor(choice, saved)

    def request(self, base: Grant, saved_generation: int, ends: dict[int, int], tails: LogTails) -> Prediction:
        """Request the next free generation, and return the predicted grant."""
        subscription = self._subscription
        options = self._options
        answered = subscription.requests.answered
        begin = max(base.offset, answered - _ANSWERED)

        def last() -> Prediction:
            if (records := tails.requests(begin)) is None:
                raise NeedsJob(f"it cannot read the topic {DomainTopics(domain=options.domain).control}")
            return predict(base, ((record.offset, record.value) for record in records), answered)

        before = last()
        if max(saved_generation, 0 if self._stored is None else self._stored.peeked_generation) > before.generation:
            raise NeedsJob("its position has a generation that the control topic lacks")

        for _ in range(_ATTEMPTS):
            offset = subscription.offer(base.topics, ends, before.generation + 1)
            wait_s = 0.0 if tails.is_job_down() else min(JOB_WAIT_S, options.start_timeout_s / 2)
            if subscription.await_response(wait_s):
                raise JobResponded
            if (before := last()).nonce == options.nonce:
                return before
            if before.offset > offset:
                raise subscription.requests.fenced(before.generation)
        raise NeedsJob("other processes keep taking over the id")

    # --- the position -------------------------------------------------------------------------------------------------

    def resume(
        self, prediction: Prediction, choice: TopicFilter, origin: Position, saved: SavedPosition, ends: dict[int, int]
    ) -> Resumption:
        """Claim the store's row, and find what is done. `saved` must have been read after the request."""
        row = None if self._stored is None else self._stored.claim(prediction.generation, origin)
        if self._options.is_cursor:
            row = self._options.start
            done = self._done_at_cursor(choice, saved)
        elif row is None:
            done = self.acknowledged(saved, origin)
        else:
            found = self._unstamped(ahead_of(row, choice), origin, choice)
            if found is None or found.g < saved.position.g:
                raise NeedsJob(f"the stamps so far do not confirm its stored position, {row}")
            done = found

        position = self._rewound(saved.position, choice)
        return Resumption(prediction, saved, position, done, row if isinstance(row, LivePosition) else None, ends)

    def resume_granted(
        self, grant: Grant, choice: TopicFilter, saved: SavedPosition, ends: dict[int, int]
    ) -> Resumption | None:
        """Let live delivery start at the saved position, or return None if the topics have changed since.

        Late limits need that. An unavailable partition may keep the stamps from ever reaching the grant.
        """
        try:
            last_grant(saved.id, saved.position, self._history.answers, grant.topics, choice.pattern)
        except NeedsJob:
            return None
        position = self._rewound(saved.position, choice)
        self._waiting.restart()
        granted = Prediction(grant, grant.generation, grant.nonce, grant.offset)
        return Resumption(granted, saved, position, Ahead(position.g), None, ends, is_granted=True)

    def acknowledged(self, saved: SavedPosition, origin: Position, through_batch: int | None = None) -> Ahead:
        """Return how far previous processes without a store have come. If the stamps differ, events are repeated."""
        position = saved.position
        if saved.ahead is None or self._options.late_limits:
            return Ahead(position.g)
        pattern = None if position.pattern_g is None else position.patterns[position.pattern_g]
        if pattern is None and not position.topics:
            return Ahead(position.g)

        listed = tuple(position.topics.values()) if pattern is None else ()
        choice = TopicFilter(listed, pattern, domain=self._options.domain)
        found = self._unstamped(saved.ahead, origin, choice, through_batch)
        return Ahead(position.g) if found is None or found.g < position.g else found

    def _done_at_cursor(self, choice: TopicFilter, saved: SavedPosition) -> Ahead:
        """Return `start` as progress. Reading resumes at the saved position, which must not skip an event after it."""
        cursor = self._options.start
        saved_g = saved.position.g
        origin = confirmed_of(cursor)
        if (found := self._unstamped(ahead_of(cursor, choice), origin, choice)) is None:
            raise NeedsJob(f"the stamps so far do not confirm its cursor, {cursor}")
        if found.g >= saved_g:
            return found

        is_empty = is_empty_until(origin.at(found.g), saved_g, choice, self._locator(choice), self._history.answers)
        self._waiting.restart()
        if not is_empty:
            raise NeedsJob("its cursor needs events from before the id's saved position")
        return found._replace(g=saved_g)

    def _unstamped(
        self, ahead: Ahead | None, origin: Position, choice: TopicFilter, through_batch: int | None = None
    ) -> Ahead | None:
        if ahead is None or not ahead.events:
            return ahead
        found = unstamped_part(ahead, origin, choice, self._locator(choice), self._history.answers, through_batch)
        self._waiting.restart()
        return found

    def _rewound(self, saved: AcknowledgedProgress, choice: TopicFilter) -> AcknowledgedProgress:
        """Move the marks back, because no new batch will show where the stamps end. Their rows count as duplicates."""
        locator = self._locator(choice)
        last = min(mark.batch for mark in saved.stamps.values())
        for count in _REREAD_BATCHES:
            try:
                marks = locator.marks_after(max(0, last - count))
            except EventsLost:
                continue
            finally:
                locator.log.stop()
            if locator.partitions == saved.stamps_partitions:
                return replace(saved, stamps=marks)
        return saved

    def _locator(self, choice: TopicFilter) -> StartLocator:
        domain = self._options.domain
        partitions = self._waiting.partitions(DomainTopics(domain=domain).stamps)
        return StartLocator(self._transport, domain, choice, partitions, self._waiting.meanwhile)
