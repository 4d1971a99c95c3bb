"""The delivery machine: passes each input to its collaborators in `steps`, and returns their effects."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from totalorder.errors import Contradiction
from totalorder.sequencer.wire.control import Answer, Ended, Grant, Retired, Skipped
from totalorder.sequencer.wire.damage import Damage, damage_in
from totalorder.sequencer.wire.invariants import due
from totalorder.sequencer.wire.position import AcknowledgedProgress, StampsMark
from totalorder.sequencer.wire.stamps import KafkaTopic, Source, StampedBatch
from totalorder.subscriber.delivery.ack_tracker import AckTracker
from totalorder.subscriber.delivery.effects import (
    DeliverCompacted,
    Effect,
    Reads,
)
from totalorder.subscriber.delivery.event_partition import MissingEvent
from totalorder.subscriber.delivery.events import EventBlock, SubscriptionBuffers
from totalorder.subscriber.delivery.rows import NEVER
from totalorder.subscriber.delivery.stamp_gap import DeliveryProgress, Hole, StampsAfterGap, skip_gap
from totalorder.subscriber.delivery.stamps import Stamps
from totalorder.subscriber.delivery.steps.cursor import OrderCursor
from totalorder.subscriber.delivery.steps.deliverer import Deliverer
from totalorder.subscriber.delivery.steps.grants import GrantFollower
from totalorder.subscriber.delivery.steps.intake import StampIntake
from totalorder.subscriber.delivery.steps.lifecycle import Input, Lifecycle, MachineState
from totalorder.subscriber.delivery.steps.notices import LossNotices
from totalorder.subscriber.delivery.steps.step import Components
from totalorder.subscriber.delivery.steps.switcher import SetSwitcher
from totalorder.subscriber.delivery.topic_set_change import TopicSetChange, patterns_of
from totalorder.subscriber.delivery.topic_sets import TopicSets
from totalorder.subscriber.delivery.waits import Wait, waits


@dataclass(frozen=True, kw_only=True)
class BufferSizes:
    """The current sizes of a machine's buffers."""

    events: int
    stamps: int
    unacknowledged: int
    repeated_batches: int


class DeliveryMachine:
    """The delivery state of one process of a subscriber id. It must not be used after an error.

    `nonce` identifies the responses to this process. `position` is where to resume; without it, the machine starts at
    this process's first grant. A previous process may have delivered events up to g `delivered_through`. A partition is
    paused when it buffers `max_buffered` events or `max_waiting` stamps, and `Budget` limits the bytes of all events.
    For `max_foreign`, see SubscriptionBuffers.

    `pattern_of` returns the pattern with which this process requested a generation, or else its current one, or None
    for listed topics. `skips_unordered` allows a pattern to miss the first events of a topic with m = 2. `after_gap`
    has the marks at which the stamps continue, if the previous machine stopped at a gap.

    A deleted event is reported in its place as DeliverLost. With m = 2, subscribers may disagree on that place, so the
    caller must not continue after it. If an event is missing from within its log (`missing`), delivery waits until the
    caller gives the reason (`removed`). An event that compaction has removed is reported as DeliverCompacted.
    """

    def __init__(
        self,
        *,
        id: str,  # noqa: A002
        nonce: str,
        domain: str,
        position: AcknowledgedProgress | None = None,
        delivered_through: int = 0,
        max_buffered: int = 1_000,
        max_waiting: int = 50_000,
        max_foreign: float = math.inf,
        pattern_of: Callable[[int], str | None] = lambda _: None,
        skips_unordered: bool = False,
        after_gap: Mapping[int, StampsMark] | None = None,
    ) -> None:
        self._id = id
        self._domain = domain
        self.delivered_through = delivered_through
        """A previous process may have delivered events up to this g."""
        self._create_successor = partial(
            DeliveryMachine,
            id=id,
            nonce=nonce,
            domain=domain,
            max_buffered=max_buffered,
            max_waiting=max_waiting,
            max_foreign=max_foreign,
            pattern_of=pattern_of,
            skips_unordered=skips_unordered,
        )

        self._effects: list[Effect] = []
        effects = self._effects
        contradicts = self._contradicts

        self._life = life = Lifecycle()
        self._cursor = cursor = OrderCursor()
        self._sets = sets = TopicSets(contradicts, domain)
        self._stamps = stamps = Stamps(domain, sets, effects, max_waiting=max_waiting)
        stamps.after_gap = after_gap or {}
        self._events = events = SubscriptionBuffers(
            sets, effects, stamps, contradicts, max_buffered=max_buffered, max_foreign=max_foreign
        )
        self._acked = acked = AckTracker(sets, stamps, events)

        components = Components(sets, stamps, events, acked, cursor, life, effects, contradicts)
        self._grants = GrantFollower(components, id=id, nonce=nonce, domain=domain, pattern_of=pattern_of)
        self._intake = StampIntake(components)
        self._notices = LossNotices(components)
        self._deliverer = Deliverer(components, delivered_through=delivered_through, max_waiting=max_waiting)
        self._switcher = SetSwitcher(components, self._intake, id=id, skips_unordered=skips_unordered)

        self._answers_g = 0
        self._has_gap = False
        self._of_topics: list[Retired | Skipped] = []
        """The responses that a successor must replay."""
        self._hole: Hole | None = None
        self._former: DeliveryMachine | None = None
        """The machine from before a stamp gap. It provides the position until the gap's notice is acknowledged."""
        self._former_through = 0
        if position is not None:
            self._grants.begin(position)

    # --- inputs -------------------------------------------------------------------------------------------------------

    def start(self) -> list[Effect]:
        """Return the read effects for the initial position, or none if there is no position."""
        return self._flush()

    def assume_grant(self) -> list[Effect]:
        """Deliver before this process's grant, and tag all events up to it. The caller must detect a takeover."""
        self._life.process(Input.PREDICTION)
        self._deliverer.delivered_through = NEVER
        self._advance()
        return self._flush()

    def answer(self, answer: Answer) -> list[Effect]:
        """Process the next grants record. Raises Fenced if another process has taken over the id."""
        self._answers_g = max(self._answers_g, answer.g)
        if not self._life.is_over and (damage := damage_in(answer)) is not None:
            self._events.note_damage(damage)
        if self._former is not None:
            self._former.answer(answer)
        if isinstance(answer, Retired | Skipped):
            self._of_topics.append(answer)

        if isinstance(answer, Grant | Ended):
            self._grants.take(answer)
            if self._deliverer.delivered_through == NEVER and self._life.is_granted:
                self.delivered_through = self._deliverer.delivered_through = max(self.delivered_through, answer.g)
        elif isinstance(answer, Retired):
            self._switcher.retired.append(answer)
            self._events.retire(KafkaTopic(answer.topic, answer.topic_id), answer.g)
        elif isinstance(answer, Skipped) and self._events.skip(answer) and not self._life.is_over and answer.lost:
            self._grants.require_ahead(answer)
            self._notices.add(answer)

        self._advance()
        return self._flush()

    def gap(self, *, is_open: bool) -> list[Effect]:
        """Open or close a gap in grants. While it is open, responses may arrive in any order and delivery waits."""
        self._has_gap = is_open
        self._advance()
        return self._flush()

    def stamped(self, batch: StampedBatch, *, offset: int, next_offset: int) -> list[Effect]:
        """Process the next complete batch of a stamps partition. Its parts lie within `offset:next_offset`."""
        part = self._stamps.parts.get(batch.partition)
        if self._life.is_over or part is None or not part.reading:
            return []
        self._sets.check(batch, self._domain)
        if part.admit(batch, offset=offset, next_offset=next_offset):
            self._advance()
            self._stamps.regulate(part)
        return self._flush()

    def events(self, *blocks: EventBlock) -> list[Effect]:
        """Process the next records of event partitions."""
        if not self._life.is_over and sum(map(self._events.take, blocks)):
            self._advance()
        return self._flush()

    def delivered_live(self, ends: Mapping[Source, int]) -> list[Effect]:
        """Process that the application has received the events below these offsets live.

        Their records are no longer needed. Their Deliveries have stand-ins, and must not reach the application.
        """
        if not self._life.is_over and self._events.skip_live(ends):
            self._advance()
        return self._flush()

    def note_deleted(self, source: Source, offset: int) -> list[Effect]:
        """Process the deletion of an event partition's records below `offset`.

        `GONE` means that the topic was deleted or recreated.
        """
        if not self._life.is_over and self._events.note_deleted(source, offset):
            self._advance()
        return self._flush()

    def note_damage(self, damage: Damage) -> list[Effect]:
        """Process a range of an event partition that cannot be read. Its stamped events are lost."""
        if not self._life.is_over:
            self._events.note_damage(damage)
            self._advance()
        return self._flush()

    def note_truncated(self, source: Source) -> list[Effect]:
        """Process the truncation of an event partition at an unknown offset. Its buffered records are discarded."""
        if not self._life.is_over:
            self._events.refetch(source)
        return self._flush()

    def removed(self, source: Source, end: int, *, is_compacted: bool) -> list[Effect]:
        """Process the reason for a `missing` event: all records of its partition below `end` have been passed in.

        The other offsets below `end` were removed by compaction, or else they are lost. Without compaction, an event
        that has no stamp raises Contradiction.
        """
        self._events.remove(source, end, is_compacted=is_compacted)
        self._advance()
        return self._flush()

    def skipped(self, effect: DeliverCompacted) -> None:
        """Record that the caller has passed compacted events. They are acknowledged with the delivery before them."""
        self._acked.skip(range(effect.first, effect.first + len(effect)))

    def resume(self) -> list[Effect]:
        """Continue delivery if it was throttled, as far as `skipped` has made that possible."""
        if not self._deliverer.is_throttled:
            return []
        self._deliverer.is_throttled = False
        self._advance()
        return self._flush()

    def acknowledge(self, sequence: int) -> None:
        """Acknowledge everything up to delivery number `sequence`."""
        self._acked.acknowledge(sequence)
        if self._former is not None:
            self._former.acknowledge(sequence)
            if max(sequence, self._former.acknowledged_sequence) >= self._former_through:
                self._former = None

    def drop(self) -> None:
        """Stop delivering, discard all pending events and move the position to the last known set change."""
        self._life.process(Input.DROP)
        self._former = None
        self._sets.switches.clear()
        self._notices.pending.clear()
        self._cursor.drop()
        self._acked.drop(*self._grants.last_change)

    # --- deleted stamps -----------------------------------------------------------------------------------------------

    def halt(self, hole: Hole) -> None:
        """Halt at a stamp gap. From now on, accept only responses and acknowledgements, and request no reads."""
        assert self.follows_order, "a stamp gap cannot be skipped with min_subscriptions = 2"
        self._life.process(Input.STAMP_GAP)
        self._hole = hole

    @property
    def is_halted(self) -> bool:
        """Whether events are still pending and only a `successor` can deliver them."""
        return self._life.is_halted

    @property
    def changes(self) -> tuple[TopicSetChange, ...]:
        """The set changes that delivery has not reached yet."""
        return tuple(self._sets.switches)

    def successor(self, beyond: StampsAfterGap) -> tuple["DeliveryMachine", list[Effect]]:
        """Return a machine that resumes after the gap, and its first effects, which report any skipped events."""
        assert self._hole is not None, "only a halted machine has a successor"
        position, passed_over = skip_gap(self._reached(), self.changes, self._notices.pending, beyond)
        later = self._create_successor(
            position=position, after_gap=beyond.marks, delivered_through=self.delivered_through
        )
        if passed_over is not None:
            later._effects.append(self._deliverer.gap_notice(self._hole, passed_over, position.g))
        later._succeed(self, self._acked.delivered + (passed_over is not None))
        return later, later._flush()

    def _reached(self) -> DeliveryProgress:
        acked = self._acked
        acked.settle()
        return DeliveryProgress(
            generation=acked.passed[-1].answer.generation if acked.passed else acked.generation,
            switched_g=acked.passed[-1].g if acked.passed else acked.switched_g,
            g=self._cursor.g,
            topics=self._sets.topics,
            clock=self._cursor.clock,
            sources={source: state.delivered_to for source, state in self._events.read.items()},
            topic_by=self.topic_by,
            scope=self._sets.scope,
            retired=[one for one in self._switcher.retired if one.g > self._cursor.g],
        )

    def _succeed(self, former: "DeliveryMachine", delivered: int) -> None:
        """Inherit the previous machine's state and continue numbering after `delivered` deliveries."""
        self._acked.count_on(delivered)
        self._stamps.repeated_before = former._stamps.repeated
        self._events.repeated = former._events.repeated
        for answer in former._of_topics:
            self._effects += self.answer(answer)
        self._life.process(Input.GRANT)
        self._has_gap = former._has_gap
        self._answers_g = former._answers_g
        if former.acknowledged_sequence < delivered:
            self._former = former
            self._former_through = delivered
        if passed := [switch for switch in former.changes if switch.g <= self._cursor.g]:
            self._switcher.report(passed[-1])
        self._advance()

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def topics(self) -> tuple[str, ...]:
        """The active set, sorted."""
        return self._sets.active_names

    @property
    def pattern(self) -> str | None:
        """The pattern that chose the active set, or None if its topics were listed."""
        return None if self._sets.scope is None else self._sets.scope.pattern

    @property
    def needs_all_stamps(self) -> bool:
        """Whether the active set or an upcoming one can gain topics."""
        return self._sets.can_gain_topics

    def needs_rows(self, names: Sequence[str], control_g: int) -> bool:
        """Return whether a batch with these topics may have pending rows. Any may until its responses are known."""
        if self._has_gap or control_g > self._answers_g or not self._sets.ids.keys().isdisjoint(names):
            return True
        return any(one.scope is not None and any(map(one.scope.admits, names)) for one in self._sets.intervals())

    @property
    def g(self) -> int:
        """The g that delivery has reached, through an event or a set change."""
        return self._cursor.g

    @property
    def known_g(self) -> int:
        """An upper bound on the g of all known stamps."""
        return self._stamps.known_g

    @property
    def complete_g(self) -> int:
        """The end of the last batch that all stamps partitions of the active set have."""
        return self._stamps.complete_g

    @property
    def frontier(self) -> int:
        """With m = 1, the g through which everything is delivered. It also advances while the topics are idle."""
        if not self._life.is_delivering:
            return self._cursor.g
        pending = [self._cursor.order.first_g, *self._barriers()]
        return max(self._cursor.g, min([self._stamps.complete_g, *(g - 1 for g in pending if g is not None)]))

    @property
    def follows_order(self) -> bool:
        """Whether events are delivered in g order, so that g measures progress."""
        return self._sets.min_subscriptions == 1

    @property
    def acknowledged_g(self) -> int:
        """The g up to which deliveries are acknowledged."""
        if self._former is not None:
            return self._former.acknowledged_g
        self._acked.settle()
        return self._acked.g

    @property
    def topic_by(self) -> str:
        """The source of an event's pub/sub topic, according to the grants."""
        return self._sets.topic_by

    @property
    def stamps_partitions(self) -> int:
        """The number of stamps partitions at the point being read."""
        return self._sets.stamps_partitions

    @property
    def acknowledged_sequence(self) -> int:
        """The number of the last acknowledged delivery."""
        return self._acked.sequence if self._former is None else self._former.acknowledged_sequence

    @property
    def waiting_stamps(self) -> int:
        """The number of known stamps whose events are not delivered."""
        return len(self._cursor.order) + sum(part.held_rows for part in self._stamps.parts.values())

    def buffered(self) -> BufferSizes:
        """Return the current buffer sizes."""
        return BufferSizes(
            events=self._events.held,
            stamps=self.waiting_stamps,
            unacknowledged=self._acked.delivered - self.acknowledged_sequence - self._compacted,
            repeated_batches=self._stamps.repeated,
        )

    @property
    def _compacted(self) -> int:
        """The number of compacted events among the unacknowledged deliveries, including those before a stamp gap."""
        return self._acked.compacted + (0 if self._former is None else self._former._compacted)

    @property
    def is_skipping(self) -> bool:
        """Whether compacted events have not been `skipped` yet, or delivery has stopped for them until `resume`.

        Compacted events need no fetch, so pausing event partitions does not limit how many of them are in memory.
        """
        return self._deliverer.is_throttled or self._acked.unskipped > 0

    @property
    def missing(self) -> MissingEvent | None:
        """An event that has arrived but will get no stamp, or else the first pending event if it has not arrived.

        None if there is no such event, or if it is already known to be lost or compacted.
        """
        if self._life.is_over or self._life.is_halted:
            return None
        first = self._cursor.order.first
        return self._events.unstamped or (None if first is None else self._events.missing(first))

    @property
    def repeated_records(self) -> int:
        """The number of duplicate event records dropped."""
        return self._events.repeated

    @property
    def head_times(self) -> list[int]:
        """The timestamp of the first buffered event of each event partition that has one."""
        return self._events.head_times

    def waits(self) -> list[Wait]:
        """Return what delivery is waiting for; empty if no event is in flight."""
        if self._life.is_over:
            return []
        if not (self._life.is_granted or self._life.is_delivering):
            return [Wait(kind="grant")]
        return waits(self._sets, self._stamps, self._events, self._cursor.order, min(self._barriers(), default=None))

    def position(self) -> AcknowledgedProgress:
        """Return the acknowledged position."""
        if self._former is not None:
            return self._former.position()
        acked = self._acked
        sets = self._sets
        acked.settle()
        switches = [*acked.passed, *sets.switches]
        partitions, marks = self._stamps.resume(acked.topics, acked.scope, switches)
        return AcknowledgedProgress(
            generation=acked.generation,
            switched_g=acked.switched_g,
            g=acked.g,
            topics=dict(acked.topics),
            clock=dict(acked.clock),
            pending=tuple(switch.answer for switch in switches),
            sources=acked.resume_offsets(),
            stamps=marks,
            stamps_partitions=partitions,
            min_subscriptions=sets.min_subscriptions,
            topic_by=sets.topic_by,
            patterns=patterns_of([acked.scope, *(switch.scope for switch in switches)]),
        )

    # --- delivery -----------------------------------------------------------------------------------------------------

    def _advance(self) -> None:
        """Deliver events and apply set changes until neither is possible."""
        while self._life.is_delivering and not self._has_gap:
            self._intake.release(self._answers_g)
            notice = self._notices.first()
            self._deliverer.deliver(min(self._barriers(), default=NEVER))
            if notice is not None and self._notices.is_due(notice):
                self._deliverer.report_loss(self._notices.pending.popleft())
            elif notice is None and self._switcher.is_due():
                self._switcher.apply()
            else:
                return

    def _barriers(self) -> list[int]:
        """Return the g of each upcoming loss and set change. Later events wait for them."""
        return [notice.g for notice in self._notices.pending] + [switch.g for switch in self._sets.switches]

    def _contradicts(self, what: str) -> Contradiction:
        return Contradiction(
            f"subscriber {self._id!r} of domain {self._domain!r}: {what}",
            remedy="No contradictory event was delivered. Check whether another client writes to the domain's "
            "topics or a topic was recreated",
        )

    def _check_whole(self) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py): the components agree with each other."""
        rows = self._cursor.order.rows
        self._sets.check_whole(self._cursor.g)
        self._stamps.check_whole(rows.mark, np.concatenate((rows.mark, self._acked.rows.mark)))
        self._events.check_whole(rows)
        self._cursor.order.check_whole(self._cursor.clock)
        self._acked.check_whole(self._cursor.g, self._cursor.clock)
        assert self._cursor.clock.keys() == self._sets.topics.keys(), "the delivery clock does not match the active set"

    def _flush(self) -> list[Effect]:
        if not self._life.is_over:
            self._events.regulate(self._cursor.order)
        if self._life.state is not MachineState.DROPPED and due():
            self._check_whole()
        done = [effect for effect in self._effects if self._hole is None or not isinstance(effect, Reads)]
        self._effects.clear()  # the machine's components hold a reference to this list
        return done
