"""A process that may skip what is lost, and whose stamps are gone: its way to those that are left (docs/adr/0032)."""

import math

from totalorder.errors import EventsLost, SequencerUnavailable
from totalorder.kafka.transport import Transport
from totalorder.sequencer.wire.control import Grant
from totalorder.subscriber.delivery.machine import DeliveryMachine
from totalorder.subscriber.delivery.stamp_gap import StampsAfterGap
from totalorder.subscriber.fetch.seek import StartLocator
from totalorder.subscriber.fetch.stamps_scanner import Others
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.session.settings import SessionSettings
from totalorder.subscriber.session.subscription import SubscriptionManager

_MOST_ATTEMPTS = 5
"""So often in a row retention may take what was found before reading has gone on there."""


class StampGapRecovery:
    """From a loss of stamps, at which `machine` has halted, until `beyond` has found where to go on."""

    def __init__(
        self,
        transport: Transport,
        settings: SessionSettings,
        subscription: SubscriptionManager,
        machine: DeliveryMachine,
        lost: EventsLost,
    ) -> None:
        self._transport, self._settings, self._subscription = transport, settings, subscription
        self._machine, self._lost = machine, lost
        self._too_old = subscription.generation
        """The stamps of grants through this generation may be gone."""
        self._attempts = 0
        self._drains_until = math.inf

    @property
    def needs_grant(self) -> bool:
        """Only a change of the subscription tells the clock of a topic that has no event left: its end, or a grant."""
        changes = self._machine.changes
        has_ended = bool(changes) and not isinstance(changes[-1].answer, Grant)
        return not has_ended and self._subscription.generation == self._too_old

    def beyond(self, others: Others) -> StampsAfterGap | None:
        """What stamps say behind the hole; None where it takes another grant. `others`: see StampsLog."""
        changes = self._machine.changes
        if changes[-1].lapse:
            raise self.stop("its lease has run out")
        self._attempts, self._too_old = self._attempts + 1, self._subscription.generation
        if self._attempts > _MOST_ATTEMPTS:
            raise self.stop("retention took more each time that it looked for what is left")
        topics = sorted(set(self._machine.topics).union(*(change.topics.values() for change in changes)))
        partitions = len(self._subscription.stamps_ends())
        beginning = StartLocator(self._transport, self._settings.domain, TopicFilter(tuple(topics)), partitions, others)
        try:
            return beginning.beyond(self._machine.g, [change.answer for change in changes])
        except SequencerUnavailable:
            raise self.stop("the sequencer has not finished the batch of its last change") from None
        except EventsLost as error:
            if not error.gone:
                raise
            return None  # of cuts, say, which a poll steps over
        finally:
            beginning.log.stop()

    def drains(self, now: float) -> None:
        """A process that is to end waits for no job for ever: EventsLost when it has as long as a start would."""
        self._drains_until = min(self._drains_until, now + self._settings.start_timeout_s)
        if now >= self._drains_until:
            raise self.stop("it is to stop, and has not got the grant that it needs")

    def stop(self, why: str) -> EventsLost:
        """What ends a process that leaves the leap to the next one."""
        return EventsLost(
            f"{self._lost.what}; this process cannot go on behind them: {why}",
            remedy="The next Subscriber of this id goes on behind what is gone",
        )
