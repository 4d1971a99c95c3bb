"""Live delivery for a Subscriber: acknowledgements and changes of the subscription."""

import math
from contextlib import closing, suppress
from dataclasses import replace

from totalorder.errors import BrokerUnavailable, Fenced, SequencerUnavailable, SettingsError
from totalorder.kafka.transport import Transport
from totalorder.subscriber.event import Event
from totalorder.subscriber.live.output.subscription_gate import SubscriptionGate
from totalorder.subscriber.live.session import LOG, LiveSession
from totalorder.subscriber.live_position import scope_of
from totalorder.subscriber.monitoring.metrics import Metrics
from totalorder.subscriber.options import Options
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.session.deadline import WAIT_S
from totalorder.subscriber.session.session import Session

CLOSE_WAIT_S = 10.0
"""How long `close` waits for the stamps of the last deliveries."""
_FOLLOW_S = 5.0
"""How long live delivery waits for a pattern to request new topics."""


class LiveSubscription(LiveSession[Session]):
    """A Subscriber's live delivery."""

    gate: SubscriptionGate

    def __init__(self, stamped: Session, transport: Transport, options: Options) -> None:
        super().__init__(stamped, transport, options)
        self._topics: tuple[str, ...] | str | None = None
        """The topics that the machine selects, or their pattern."""
        if stamped.stored is not None:
            stamped.stored.confirm = self._confirm_committed

    def started(self) -> None:
        """Prepare live delivery after the first grant. Raises Error if the domain does not support it."""
        grant = self.stamped.subscription.grant
        if grant is not None and grant.min_subscriptions != 1:
            raise SettingsError(
                "live=True needs min_subscriptions = 1: with 2, the stamps decide the order, not the slice log",
                remedy="Leave out live=True (--live)",
            )
        self._live_feed.check()
        self._deliverer.positions.start_at(0, self.stamped.resumed)
        self.gate.note_activity()

    # --- LiveSession --------------------------------------------------------------------------------------------------

    def _new_gate(self, stamped: Session) -> SubscriptionGate:
        return SubscriptionGate(
            self.machine,
            self._live_feed,
            self.ledger,
            stamped=stamped,
            checkpoints=self._checkpoints,
            confirm=self._confirm,
            clock=self._clock,
        )

    def _confirm(self) -> None:
        grant = self.stamped.subscription.grant
        self.gate.may_repeat |= grant is not None and self._checkpoints.is_irregular(grant.batch)
        super()._confirm()

    def _select(self) -> None:
        grant, topics = self.stamped.subscription.grant, self.stamped.machine.pattern or self.stamped.machine.topics
        if grant is None or self.machine.queue.landmarks_g < grant.g or topics == self._topics:
            return
        if self._topics is not None:
            self._live_feed.restart()
        choice = TopicFilter(pattern=topics) if isinstance(topics, str) else TopicFilter(topics)
        self._topics, self._deliverer.positions.scope = topics, scope_of(choice.topics, choice.pattern)
        self.machine.select(choice.topics.__contains__ if choice.pattern is None else choice.selects)

    def _open(self) -> None:
        if self._topics is not None:
            super()._open()

    def _after_stamps(self) -> None:
        self.pass_acknowledgements()
        self.stamped.save_if_due()
        if self.machine.is_following and self.machine.builder.obstacle is None:
            self.gate.extend()

    def tick(self) -> None:
        """See Session."""
        self.stamped.tick()
        self._confirm()
        super().tick()

    # --- acknowledgements ---------------------------------------------------------------------------------------------

    def acknowledge(self, sequence: int) -> None:
        """Acknowledge everything up to delivery number `sequence`. It is saved once its stamps have arrived."""
        self.ledger.acknowledge(sequence)

    def acknowledge_newest(self, item: Event) -> bool:
        """Acknowledge the last event of `at_once`, which needs no checks. Return False for anything else."""
        if item is not self._newest:
            return False
        if (sequence := item.sequence) > self.ledger.acknowledged:
            self.ledger.acknowledged = sequence
        return True

    def acknowledge_filtered(self) -> None:
        """Acknowledge everything delivered so far."""
        self.ledger.acknowledge(self.last_delivered)

    def pass_acknowledgements(self) -> None:
        """Pass the acknowledgements of confirmed deliveries to the stamped session, which saves them when due."""
        if self.stamped.stored is None and (sequence := self._deliverer.ledger.take_acknowledged()):
            self.stamped.acknowledge_soon(sequence)

    def _confirm_committed(self, sequence: int) -> tuple[int, int | None]:
        """See StoreSync.confirm."""
        ledger = self._deliverer.ledger
        ledger.acknowledge(sequence)
        is_confirmed = not ledger.unconfirmed or ledger.unconfirmed.head.sequence > sequence
        return ledger.take_acknowledged(), ledger.acknowledged_g if is_confirmed else None

    # --- requests -----------------------------------------------------------------------------------------------------

    def may_request(self) -> bool:
        """Return whether a pattern may request other topics now. Otherwise suspend live delivery until it may."""
        self.gate.suspended_until = self._clock() + _FOLLOW_S if self.ledger.pending else -math.inf
        return not self.ledger.pending

    def settle(self) -> None:
        """Wait until every live delivery is confirmed, so that a request cannot take effect before one of them.

        Raises SequencerUnavailable after `start_timeout_s`.
        """
        if not self._wait_for_stamps(self._options.start_timeout_s):
            raise SequencerUnavailable(
                f"No response from the sequencer of domain {self._options.domain!r} within "
                f"{self._options.start_timeout_s:g} s: {self.ledger.pending} live events are not stamped yet",
                remedy="Check that `totalorder sequence` is running, or increase start_timeout_s (--start-timeout)",
            )
        self.pass_acknowledgements()
        self._check_named()

    def _wait_for_stamps(self, timeout_s: float) -> bool:
        deadline = self._clock() + timeout_s
        while not self._is_settled():
            if self._clock() >= deadline:
                return False
            self.stamped.pump(WAIT_S)
        return True

    def _is_settled(self) -> bool:
        """Return whether nothing more can be confirmed without the application."""
        self._confirm()
        stamped = self.stamped
        is_over = stamped.subscription.finished is not None or stamped.machine.is_halted
        return not self.ledger.pending or bool(stamped.ready) or is_over or self.gate.unnamed is not None

    def stamped_copy(self, event: Event) -> Event:
        """Return an unacknowledged event with its `g` and `n`, after waiting for them. They are 0 if it has none."""
        if self._deliverer.ledger.stamp_of(event.sequence) is None:
            self.settle()
        g, n = self._deliverer.ledger.stamp_of(event.sequence) or (0, 0)
        return Event._make(event)._replace(g=g, n=n, entries={})

    def adjusted(self, metrics: Metrics, now_s: float) -> Metrics:
        """Return the stamped session's metrics as the application sees them."""
        ledger, unconfirmed = self.ledger, self.ledger.pending
        return replace(
            metrics,
            delivered=self.last_delivered - metrics.filtered,
            unacknowledged=self.last_delivered - ledger.acknowledged,
            ready=self.available,
            lag_events=max(self.available, metrics.lag_events - unconfirmed - self._prepared.taken),
            lag_s=self.machine.buffers.age_s(now_s) if unconfirmed else metrics.lag_s,
            live=ledger.delivered_live,
            live_share=self.monitor.share,
            unconfirmed=unconfirmed,
        )

    # --- shutdown -----------------------------------------------------------------------------------------------------

    def finish(self, *, save: bool, wait: bool) -> None:
        """Close both sessions. With `wait`, first wait a while for the stamps of the last deliveries."""
        with closing(self._live_feed):
            try:
                if wait and self.ledger.pending:
                    self._wait_for_last()
            except Fenced:
                save = False
            except BaseException:
                self.stamped.close(save=False)
                raise
            self.pass_acknowledgements()
            self.stamped.close(save=save, unconfirmed_g=self.stamped.allowed_g if self.ledger.pending else 0)

    def _wait_for_last(self) -> None:
        with suppress(BrokerUnavailable):  # closing the stamped session reports the outage
            self._wait_for_stamps(CLOSE_WAIT_S)
        if self.ledger.pending:
            LOG.warning(
                "closing before the stamps of the last %d live events arrived: the next process receives them again",
                self.ledger.pending,
            )
