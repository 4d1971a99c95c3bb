"""Live delivery for a Subscriber: acknowledgements and changes of the subscription."""

import math
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from dataclasses import replace

from totalorder.errors import BrokerUnavailable, Fenced
from totalorder.kafka.transport import Transport
from totalorder.sequencer.wire.control import Answer, Retired
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.position import Ahead
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.subscriber.delivery.ack_tracker import MAX_UNACKNOWLEDGED
from totalorder.subscriber.delivery.effects import Deliveries
from totalorder.subscriber.event import Event
from totalorder.subscriber.fetch.tails import JOB_WAIT_S
from totalorder.subscriber.live.finished import FinishedOffsets
from totalorder.subscriber.live.ordering.checkpoints import CONTROL
from totalorder.subscriber.live.ordering.obstacles import Obstacle
from totalorder.subscriber.live.output.subscription_gate import SubscriptionGate
from totalorder.subscriber.live.session import LOG, LiveSession
from totalorder.subscriber.live_position import scope_of
from totalorder.subscriber.monitoring.metrics import Metrics
from totalorder.subscriber.options import Options
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.refusals import combination_error
from totalorder.subscriber.session.deadline import WAIT_S, WARN_S, no_response
from totalorder.subscriber.session.resume.early_start import Resumption
from totalorder.subscriber.session.session import Session

CLOSE_WAIT_S = 10.0
"""How long `close` waits for the stamps of the last deliveries."""
_QUIET_S = 0.5
"""If the job seems to be down, `close` waits only until no batch has come for this long."""
_SAVE_AHEAD_S = 1.0
"""Acknowledgements of unstamped events are saved within this time."""
_NEEDS_BATCH = (Obstacle.BACKLOG, Obstacle.MISSING_RECORDS, Obstacle.UNCONFIRMED)
_FOLLOW_S = 5.0
"""How long live delivery waits for a pattern to request new topics."""


class LiveSubscription(LiveSession[Session]):
    """A Subscriber's live delivery."""

    gate: SubscriptionGate

    def __init__(self, stamped: Session, transport: Transport, options: Options) -> None:
        super().__init__(stamped, transport, options)
        self._topics: tuple[str, ...] | str | None = None
        """The topics that the machine selects, or their pattern."""
        self._rival_at = math.inf
        """When this process first saw the unanswered request of a successor."""
        self._stamped_at = -math.inf
        """When a batch last arrived, or no delivery awaited one."""
        self._overdue = -math.inf
        """The number of the last delivery whose stamp did not come in time for parking it."""
        self._retired_g: dict[str, int] = {}
        """The g of the last retirement of each Kafka topic."""
        self._finished = FinishedOffsets(self.machine, self.ledger)
        if stamped.stored is not None:
            stamped.stored.confirm = self._confirm_committed

    def started(self) -> None:
        """Prepare live delivery after the first grant. Raises Error if the domain does not support it."""
        grant = self.stamped.subscription.grant
        if grant is not None and grant.min_subscriptions != 1:
            raise combination_error({"live": True, "min_subscriptions=2": True})
        self._live_feed.check()
        self._deliverer.positions.start_at(0, self.stamped.resumed)
        self.gate.note_activity()
        if (early := self.stamped.early) is not None:
            self.machine.selection.predicted = early.prediction.generation
            self.machine.late.takeover_offset = early.prediction.offset
            self.machine.delivered(early.position.sources, early.done.g)
            self._deliverer.positions.passed(early.done.g)
            self.gate.from_g = early.done.g

    def take_answer(self, answer: Answer, /) -> None:
        """See Observer."""
        super().take_answer(answer)
        if isinstance(answer, Retired):
            self._retired_g[answer.topic] = max(answer.g, self._retired_g.get(answer.topic, 0))

    def take_stamps(self, batch: StampedBatch, /) -> None:
        """See Observer."""
        super().take_stamps(batch)
        self._stamped_at = self._clock()

    def take_done(self, block: Deliveries, /) -> None:
        """See Observer."""
        self.machine.delivered_run(block.columns, block.rows.g.item(-1))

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

        # After a long outage, more events can be confirmed between two saves than may be unacknowledged.
        stamped = self.stamped
        is_many = stamped.last_delivered - stamped.machine.acknowledged_sequence > MAX_UNACKNOWLEDGED // 4
        if is_many and (sequence := self.ledger.take_acknowledged()):
            stamped.acknowledge_soon(sequence)

    def _accept_partial_batch(self, early: Resumption) -> None:
        """Start from the last whole batch, if the saved progress lies in one that the job has written only in part."""
        stamped = self.stamped
        self._deliverer.positions.passed(stamped.machine.acknowledged_g)  # it may have passed a grant in such a batch
        if not stamped.subscription.is_predicted or self.machine.queue.landmarks_g >= self.gate.from_g:
            return
        if stamped.frontier_g >= early.done.g and stamped.has_read_stamps(early.stamps_ends):
            self.gate.from_g = min(early.done.g, stamped.machine.complete_g or early.done.g)

    def _accept_stalled_batch(self, early: Resumption) -> None:
        """Start from the last whole batch, if the saved position lies in one that waits for a partition's event."""
        stamped = self.stamped
        landmarks_g = self.machine.queue.landmarks_g
        if not 0 <= landmarks_g < self.gate.from_g <= early.done.g or stamped.ready:
            return
        # A position has no offsets for a retired topic, so live delivery would repeat its events.
        retired = (topic for topic, g in self._retired_g.items() if g > landmarks_g)
        if any(stamped.machine.topic_by != "topic" or stamped.may_read(topic) for topic in retired):
            return
        if any(wait.kind == "event" for wait in stamped.machine.waits()):
            self.gate.from_g = landmarks_g

    def _select(self) -> None:
        topics = self.stamped.machine.pattern or self.stamped.machine.topics
        if self.machine.queue.landmarks_g < self.gate.granted_g or topics == self._topics:
            return
        if self._topics is not None:
            self._live_feed.restart()
        choice = (
            TopicFilter(pattern=topics, domain=self._options.domain) if isinstance(topics, str) else TopicFilter(topics)
        )
        self._topics = topics
        self._deliverer.positions.scope = scope_of(choice.topics, choice.pattern)
        self.machine.select(choice.topics.__contains__ if choice.pattern is None else choice.selects)

    def _open(self) -> None:
        if self._topics is not None:
            super()._open()

    def _after_stamps(self) -> None:
        self.pass_acknowledgements()
        stamped = self.stamped
        if not self.ledger.pending:
            self._stamped_at = self._clock()
        elif stamped.stored is None:
            stamped.save_within(_SAVE_AHEAD_S)
        stamped.save_if_due()

        self._check_rivals(0.0 if self._live_feed.is_job_down else JOB_WAIT_S)
        if stamped.early is not None:
            self._accept_partial_batch(stamped.early)
            if self._late_limit is not None:
                self._accept_stalled_batch(stamped.early)
        if self.machine.selection.reads_control and self._obstacle() in _NEEDS_BATCH and not self._has_stamps():
            self._hurry()
        if self.machine.is_following and self.machine.builder.obstacle is None:
            self.gate.extend()

    def _has_stamps(self) -> bool:
        return self.held or bool(self.stamped.ready) or self.stamped.machine.waiting_stamps > 0

    def _hurry(self) -> None:
        """In an outage, a renewal would only stop the live readers that cannot read the control topic."""
        if not self._live_feed.is_job_down:
            self.stamped.subscription.hurry()

    def tick(self) -> None:
        """See Session."""
        stamped = self.stamped
        stamped.tick()
        if stamped.ready or self._checkpoints.has_batches:
            self._confirm()
        super().tick()

    # --- takeovers without the job ------------------------------------------------------------------------------------

    def _check_rivals(self, wait_s: float) -> None:
        """Raise Fenced if a request that is certain to take over the id has had no response for this long."""
        subscription = self.stamped.subscription
        selection = self.machine.selection
        now = self._clock()
        selection.requests = [(at, one) for at, one in selection.requests if subscription.is_takeover(at, one)][:1]
        self._rival_at = min(self._rival_at, now) if selection.requests else math.inf
        if now >= self._rival_at + wait_s:
            raise subscription.requests.fenced(subscription.generation + 1)

    def check_successor(self) -> None:
        """Read the control topic to its end, for a short time. Raises Fenced if it has the request of a successor."""
        end = self._tails.end_of(DomainTopics(domain=self._options.domain).control)
        deadline = self._clock() + JOB_WAIT_S
        while (read := self.machine.buffers.get(CONTROL)) and read.position < end and self._clock() < deadline:
            self._live_feed.pump(WAIT_S)
        self._check_rivals(0.0)

    # --- acknowledgements ---------------------------------------------------------------------------------------------

    def acknowledge(self, sequence: int) -> None:
        """Acknowledge everything up to delivery number `sequence`. The position follows its stamps."""
        self.ledger.acknowledge(sequence)

    def acknowledge_filtered(self) -> None:
        """Acknowledge everything delivered so far."""
        self.ledger.acknowledge(self.last_delivered)

    def pass_acknowledgements(self) -> None:
        """Pass the acknowledgements of confirmed deliveries to the stamped session, which saves them when due."""
        if self.stamped.stored is None and (sequence := self.ledger.take_acknowledged()):
            self.stamped.acknowledge_soon(sequence)

    def acknowledged_ahead(self) -> Ahead | None:
        """See Observer."""
        if self._options.positions is not None or self._late_limit is not None:
            return None
        if not (count := self.ledger.acknowledged_unconfirmed):
            return None
        return Ahead(self._deliverer.positions.g, count, self.ledger.unconfirmed.checksum_of(count))

    def finished_offsets(self) -> Mapping[Source, int]:
        """See Observer."""
        return self._finished.update(self.last_delivered)

    def _confirm_committed(self, sequence: int) -> tuple[int, int | None]:
        """See StoreSync.confirm."""
        ledger = self.ledger
        ledger.acknowledge(sequence)
        is_confirmed = not ledger.unconfirmed or ledger.unconfirmed.head.sequence > sequence
        return ledger.take_acknowledged(), ledger.acknowledged_g if is_confirmed else None

    # --- requests -----------------------------------------------------------------------------------------------------

    def may_request(self) -> bool:
        """Return whether a pattern may request other topics now. Otherwise suspend live delivery until it may."""
        if self._live_feed.is_job_down:
            return False
        self.gate.suspended_until = self._clock() + _FOLLOW_S if self.ledger.pending else -math.inf
        if self.ledger.pending:
            self._hurry()
        return not self.ledger.pending

    def await_job(self) -> None:
        """Wait until the job seems ready for a request. After SequencerUnavailable, delivery can continue."""
        subscription = self.stamped.subscription
        answered = subscription.requests.answered
        if subscription.is_predicted:
            self._await(lambda: not subscription.is_predicted)
        elif self._live_feed.is_job_down and not self.ledger.pending and subscription.hurry():
            self._await(lambda: subscription.requests.answered > answered)
        self._await(self._is_settled)

    def settle(self) -> None:
        """Wait until every live delivery is confirmed, so that a request cannot take effect before one of them.

        Raises SequencerUnavailable after `start_timeout_s`.
        """
        self._await(self._is_settled)
        self.pass_acknowledgements()
        self._check_named()

    def _await(self, condition: Callable[[], bool]) -> None:
        options = self._options
        first_s = min(WARN_S, options.start_timeout_s)
        if self._wait_until(condition, first_s):
            return
        LOG.warning(
            "subscriber %r needs the job to change its topics. It waits up to %g s for `totalorder sequence`",
            options.id,
            options.start_timeout_s,
        )
        if not self._wait_until(condition, options.start_timeout_s - first_s):
            pending = self.ledger.pending
            why = f"{pending} live events are not stamped yet" if pending else "only it can change a subscription"
            remedy = "Check that `totalorder sequence` is running, or increase start_timeout_s (--start-timeout)"
            raise no_response(options, why, remedy)

    def _wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Read the stamps until the condition holds. If one poll is not enough, request a batch."""
        deadline = self._clock() + timeout_s
        polls = 0
        while not condition():
            if self._clock() >= deadline:
                return False
            if polls == 1:
                self._hurry()
            self.stamped.pump(WAIT_S)
            polls += 1
        return True

    def _is_settled(self) -> bool:
        """Return whether nothing more can be confirmed without the application."""
        self._confirm()
        stamped = self.stamped
        is_over = stamped.subscription.finished is not None or stamped.machine.is_halted
        return not self.ledger.pending or bool(stamped.ready) or is_over or self.gate.unnamed is not None

    def stamped_copy(self, event: Event) -> Event:
        """Return an unacknowledged event with its `g` and `n`, which are 0 unless the job gives them promptly."""
        ledger = self.ledger

        def is_decided() -> bool:
            return ledger.stamp_of(event.sequence) is not None or self._is_settled()

        if self._is_job_prompt() and not self._wait_until(is_decided, JOB_WAIT_S):
            self._overdue = event.sequence
        g, n = ledger.stamp_of(event.sequence) or (0, 0)
        return Event._make(event)._replace(g=g, n=n, entries={})

    def _is_job_prompt(self) -> bool:
        """A job that samples may still be stalled or far behind. One wait without success shows that."""
        unconfirmed = self.ledger.unconfirmed
        is_late = bool(unconfirmed) and unconfirmed.head.sequence <= self._overdue
        return not (is_late or self._live_feed.is_job_down or self.stamped.subscription.is_predicted)

    def adjusted(self, metrics: Metrics, now_s: float) -> Metrics:
        """Return the stamped session's metrics as the application sees them."""
        ledger = self.ledger
        unconfirmed = self.ledger.pending
        return replace(
            metrics,
            delivered=self.last_delivered - metrics.filtered,
            unacknowledged=self.last_delivered - ledger.acknowledged,
            ready=self.available,
            lag_events=max(self.available, metrics.lag_events - unconfirmed),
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
            unconfirmed_g = self.stamped.reservations.allowed_g if self.ledger.pending else 0
            self.stamped.close(save=save, unconfirmed_g=unconfirmed_g)

    def _wait_for_last(self) -> None:
        with suppress(BrokerUnavailable):  # closing the stamped session reports the outage
            self._wait_until(lambda: self._is_settled() or self._has_no_job(), CLOSE_WAIT_S)
        if self.ledger.pending:
            LOG.warning(
                "closing before the stamps of the last %d live events arrived: the next process confirms them",
                self.ledger.pending,
            )

    def _has_no_job(self) -> bool:
        is_down = self._live_feed.is_job_down or self.stamped.subscription.is_predicted
        is_quiet = self._clock() >= self._stamped_at + (_QUIET_S if is_down else CLOSE_WAIT_S)
        return is_quiet and self.stamped.has_read_stamps()
