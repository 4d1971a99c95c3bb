"""Finds where to resume after stamps were deleted, for a subscriber with `on_lost="skip"` (docs/adr/0032)."""

import math

from totalorder.errors import EventsLost, SequencerUnavailable
from totalorder.kafka.transport import Transport
from totalorder.sequencer.wire.control import Grant
from totalorder.subscriber.delivery.machine import DeliveryMachine
from totalorder.subscriber.delivery.stamp_gap import StampsAfterGap
from totalorder.subscriber.fetch.seek import StartLocator
from totalorder.subscriber.fetch.stamps_scanner import Others
from totalorder.subscriber.options import Options
from totalorder.subscriber.reading.topic_filter import ALL_TOPICS, TopicFilter
from totalorder.subscriber.session.subscription import SubscriptionManager

_MAX_ATTEMPTS = 5
"""The maximum number of attempts. Retention may delete the restart point before reading resumes there."""


class StampGapRecovery:
    """Tracks the recovery from the moment `machine` halts at a stamp gap until `beyond` finds a restart point."""

    def __init__(
        self,
        transport: Transport,
        options: Options,
        subscription: SubscriptionManager,
        machine: DeliveryMachine,
        lost: EventsLost,
    ) -> None:
        self._transport = transport
        self._options = options
        self._subscription = subscription
        self._machine = machine
        self._lost = lost
        self._too_old = subscription.generation
        """The stamps for grants up to this generation may have been deleted."""
        self._attempts = 0
        self._drains_until = math.inf

    @property
    def needs_grant(self) -> bool:
        """Whether a new grant is needed. Only a subscription change gives the clock of a topic without events."""
        changes = self._machine.changes
        has_ended = bool(changes) and not isinstance(changes[-1].answer, Grant)
        return not has_ended and self._subscription.generation == self._too_old

    def beyond(self, others: Others) -> StampsAfterGap | None:
        """Scan the stamps after the gap. Returns None if another grant is needed. For `others`, see StampsScanner."""
        changes = self._machine.changes
        if changes[-1].lapse:
            raise self.stop("its lease has expired")
        self._attempts += 1
        self._too_old = self._subscription.generation
        if self._attempts > _MAX_ATTEMPTS:
            raise self.stop("retention deleted more stamps during every search for a restart point")

        topics = sorted(set(self._machine.topics).union(*(change.topics.values() for change in changes)))
        partitions = len(self._subscription.stamps_ends())
        choice = TopicFilter(tuple(topics), ALL_TOPICS if self._machine.needs_all_stamps else None)
        locator = StartLocator(self._transport, self._options.domain, choice, partitions, others)

        try:
            return locator.beyond(self._machine.g, [change.answer for change in changes])
        except SequencerUnavailable:
            raise self.stop("the sequencer has not finished the batch with the subscription's last change") from None
        except EventsLost as error:
            if not error.gone:
                raise
            return None  # other records were deleted, such as cuts, which the next poll skips
        finally:
            locator.log.stop()

    def drains(self, now: float) -> None:
        """Limit the wait for the job while draining: raise EventsLost after `start_timeout_s`."""
        self._drains_until = min(self._drains_until, now + self._options.start_timeout_s)
        if now >= self._drains_until:
            raise self.stop("it is stopping and has not received the grant that it needs")

    def stop(self, why: str) -> EventsLost:
        """Return the error that ends this process and leaves the recovery to the next one."""
        return EventsLost(
            f"{self._lost.what}; this process cannot skip the gap: {why}",
            remedy="Create a new Subscriber with this id; it resumes after the gap",
        )
