"""The delivery machine: combines topic sets, stamps and events, and decides what is delivered next."""

import math
from bisect import insort
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from totalorder.errors import Contradiction, Fenced
from totalorder.kafka.block import RecordBlock
from totalorder.sequencer.wire.arrays import differences
from totalorder.sequencer.wire.control import Answer, Ended, Grant, Link, Retired, Skipped
from totalorder.sequencer.wire.damage import Damage, damage_in
from totalorder.sequencer.wire.invariants import due
from totalorder.sequencer.wire.position import Progress, StampsMark
from totalorder.sequencer.wire.stamps import KafkaTopic, Source, StampedBatch
from totalorder.subscriber.delivery.ack_tracker import AckTracker
from totalorder.subscriber.delivery.budget import pieces
from totalorder.subscriber.delivery.effects import (
    DeliverCompacted,
    Deliveries,
    DeliverLost,
    Effect,
    Finished,
    Granted,
    PassedOver,
    Reads,
    Switched,
    Tag,
)
from totalorder.subscriber.delivery.event_partition import COMPACTED, HERE, LOST, MissingEvent, record_label, runs
from totalorder.subscriber.delivery.events import EventBlock, SubscriptionBuffers, ranges, with_damage
from totalorder.subscriber.delivery.order import Found, Line, Order, Pool
from totalorder.subscriber.delivery.rows import Rows, groups
from totalorder.subscriber.delivery.stamp_gap import DeliveryProgress, Hole, StampsAfterGap, skip_gap
from totalorder.subscriber.delivery.stamps import Stamps
from totalorder.subscriber.delivery.topic_set_change import TopicSetChange, if_all_match, is_open, patterns_of
from totalorder.subscriber.delivery.topic_sets import TopicSets
from totalorder.subscriber.delivery.waits import Wait, waits

Ints = npt.NDArray[np.int64]
_NEVER = 2**63 - 1
"""Greater than any global sequence number."""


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
        position: Progress | None = None,
        delivered_through: int = 0,
        max_buffered: int = 1_000,
        max_waiting: int = 50_000,
        max_foreign: float = math.inf,
        pattern_of: Callable[[int], str | None] = lambda _: None,
        skips_unordered: bool = False,
        after_gap: Mapping[int, StampsMark] | None = None,
    ) -> None:
        self._pattern_of, self._skips_unordered = pattern_of, skips_unordered
        self._id, self._nonce, self._domain = id, nonce, domain
        self._delivered_through = delivered_through
        self._effects: list[Effect] = []
        self._live = self._over = self._dropped = self._has_gap = self._is_throttled = False
        self._late_end: Ended | None = None
        """This process's own unsubscription, if it came after an expiry had already ended delivery."""
        self._answers_g = 0
        self._g = 0
        self._clock: dict[int, int] = {}
        self._lagging = -1
        self._sets = TopicSets(self._contradicts)
        self._stamps = Stamps(domain, self._sets, self._effects, max_waiting=max_waiting)
        self._stamps.after_gap = after_gap or {}
        self._events = SubscriptionBuffers(
            self._sets,
            self._effects,
            self._stamps,
            self._contradicts,
            max_buffered=max_buffered,
            max_foreign=max_foreign,
        )
        self._acked = AckTracker(self._sets, self._stamps, self._events)
        self._order: Order = Line({})
        self._notices: deque[Skipped] = deque()
        """The losses of unstamped records that delivery has not reached yet."""
        self._of_topics: list[Retired | Skipped] = []
        """The responses that a successor must replay."""
        self._hole: Hole | None = None
        self._former: DeliveryMachine | None = None
        """The machine from before a stamp gap. It provides the position until the gap's notice is acknowledged."""
        self._former_through = 0
        self._limits = {"max_buffered": max_buffered, "max_waiting": max_waiting}
        self._max_foreign = max_foreign
        if position is not None:
            self._begin(position)

    # --- inputs -------------------------------------------------------------------------------------------------------

    def start(self) -> list[Effect]:
        """Return the read effects for the initial position, or none if there is no position."""
        return self._flush()

    def answer(self, answer: Answer) -> list[Effect]:
        """Process the next grants record. Raises Fenced if another process has taken over the id."""
        self._answers_g = max(self._answers_g, answer.g)
        if not self._over and (damage := damage_in(answer)) is not None:
            self._events.note_damage(damage)
        if self._former is not None:
            self._former.answer(answer)
        if isinstance(answer, Retired | Skipped):
            self._of_topics.append(answer)
        if not self._dropped and isinstance(answer, Grant | Ended) and answer.id == self._id:
            self._take_link(answer)
        elif isinstance(answer, Retired):
            self._events.retire(KafkaTopic(answer.topic, answer.topic_id), answer.g)
        elif isinstance(answer, Skipped) and self._events.skip(answer) and not self._over and answer.lost:
            self._require_ahead(answer)
            # Compaction may have left only a stale duplicate.
            insort(self._notices, answer, key=lambda notice: notice.g)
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
        if self._over or part is None or not part.reading:
            return []
        self._sets.check(batch, self._domain)
        if part.admit(batch, offset=offset, next_offset=next_offset):
            self._advance()
            self._stamps.regulate(part)
        return self._flush()

    def events(self, *blocks: EventBlock) -> list[Effect]:
        """Process the next records of event partitions."""
        if not self._over and sum(map(self._events.take, blocks)):
            self._advance()
        return self._flush()

    def delivered_live(self, ends: Mapping[Source, int]) -> list[Effect]:
        """Process that the application has received the events below these offsets live.

        Their records are no longer needed. Their Deliveries have stand-ins, and must not reach the application.
        """
        if not self._over and self._events.skip_live(ends):
            self._advance()
        return self._flush()

    def note_deleted(self, source: Source, offset: int) -> list[Effect]:
        """Process the deletion of an event partition's records below `offset`.

        `GONE` means that the topic was deleted or recreated.
        """
        if not self._over and self._events.note_deleted(source, offset):
            self._advance()
        return self._flush()

    def note_damage(self, damage: Damage) -> list[Effect]:
        """Process a range of an event partition that cannot be read. Its stamped events are lost."""
        if not self._over:
            self._events.note_damage(damage)
            self._advance()
        return self._flush()

    def note_truncated(self, source: Source) -> list[Effect]:
        """Process the truncation of an event partition at an unknown offset. Its buffered records are discarded."""
        if not self._over:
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
        if not self._is_throttled:
            return []
        self._is_throttled = False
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
        self._over = self._dropped = True
        self._former = None
        self._sets.switches.clear()
        self._notices.clear()
        self._order = Line({})
        end = self._late_end
        self._acked.drop(*((self._sets.generation, self._sets.chain_g) if end is None else (end.generation, end.g)))

    # --- deleted stamps -----------------------------------------------------------------------------------------------

    def halt(self, hole: Hole) -> None:
        """Halt at a stamp gap. From now on, accept only responses and acknowledgements, and request no reads."""
        assert self.follows_order, "a stamp gap cannot be skipped with min_subscriptions = 2"
        self._hole = hole

    @property
    def is_halted(self) -> bool:
        """Whether events are still pending and only a `successor` can deliver them."""
        return self._hole is not None and not self._over

    @property
    def changes(self) -> tuple[TopicSetChange, ...]:
        """The set changes that delivery has not reached yet."""
        return tuple(self._sets.switches)

    def successor(self, beyond: StampsAfterGap) -> tuple["DeliveryMachine", list[Effect]]:
        """Return a machine that resumes after the gap, and its first effects, which report any skipped events."""
        position, passed_over = skip_gap(self._reached(), self.changes, self._notices, beyond)
        later = DeliveryMachine(
            id=self._id,
            nonce=self._nonce,
            domain=self._domain,
            position=position,
            delivered_through=self._delivered_through,
            pattern_of=self._pattern_of,
            skips_unordered=self._skips_unordered,
            after_gap=beyond.marks,
            max_foreign=self._max_foreign,
            **self._limits,
        )
        if passed_over is not None:
            later._effects.append(self._skipped_range(passed_over, position.g))
        later._succeed(self, self._acked.delivered + (passed_over is not None))
        return later, later._flush()

    def _reached(self) -> DeliveryProgress:
        acked = self._acked
        acked.settle()
        return DeliveryProgress(
            generation=acked.passed[-1].answer.generation if acked.passed else acked.generation,
            switched_g=acked.passed[-1].g if acked.passed else acked.switched_g,
            g=self._g,
            topics=self._sets.topics,
            clock=self._clock,
            sources={source: state.delivered_to for source, state in self._events.read.items()},
            topic_by=self.topic_by,
            scope=self._sets.scope,
            retired=[one for one in self._of_topics if isinstance(one, Retired) and one.g > self._g],
        )

    def _skipped_range(self, passed_over: PassedOver, g: int) -> DeliverLost:
        assert self._hole is not None
        source, begin, end = self._hole
        return DeliverLost(
            topic=None,
            source=source,
            begin=begin,
            end=end,
            n=0,
            g=g,
            tag=self._tag(passed_over.after_g + 1),
            sequence=self._acked.delivered + 1,
            found=end,
            passed_over=passed_over,
        )

    def _succeed(self, former: "DeliveryMachine", delivered: int) -> None:
        """Inherit the previous machine's state and continue numbering after `delivered` deliveries."""
        self._acked.count_on(delivered)
        self._stamps.repeated_before, self._events.repeated = former._stamps.repeated, former._events.repeated
        for answer in former._of_topics:
            self._effects += self.answer(answer)
        self._live, self._has_gap, self._answers_g = True, former._has_gap, former._answers_g
        if former.acknowledged_sequence < delivered:
            self._former, self._former_through = former, delivered
        if passed := [switch for switch in former.changes if switch.g <= self._g]:
            self._emit_switch(passed[-1])
        self._advance()

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def topics(self) -> tuple[str, ...]:
        """The active set, sorted."""
        return tuple(sorted(self._sets.awaiting.union(self._sets.topics.values())))

    @property
    def pattern(self) -> str | None:
        """The pattern that chose the active set, or None if its topics were listed."""
        return None if self._sets.scope is None else self._sets.scope.pattern

    @property
    def needs_all_stamps(self) -> bool:
        """Whether the active set or an upcoming one can gain topics."""
        return any(is_open(interval.scope) for interval in self._sets.intervals())

    def needs_rows(self, names: Sequence[str], control_g: int) -> bool:
        """Return whether a batch with these topics may have pending rows. Any may until its responses are known."""
        if self._has_gap or control_g > self._answers_g or not self._sets.ids.keys().isdisjoint(names):
            return True
        return any(one.scope is not None and any(map(one.scope.admits, names)) for one in self._sets.intervals())

    @property
    def g(self) -> int:
        """The g that delivery has reached, through an event or a set change."""
        return self._g

    @property
    def known_g(self) -> int:
        """An upper bound on the g of all known stamps."""
        return self._stamps.known_g

    @property
    def frontier(self) -> int:
        """With m = 1, the g through which everything is delivered. It also advances while the topics are idle."""
        if not self._live or self._over or self._hole is not None:
            return self._g
        pending = [self._order.first_g, *(one.g for one in self._notices), *(one.g for one in self._sets.switches)]
        return max(self._g, min([self._stamps.complete_g, *(g - 1 for g in pending if g is not None)]))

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
    def delivered_through(self) -> int:
        """A previous process may have delivered events up to this g."""
        return self._delivered_through

    @property
    def acknowledged_sequence(self) -> int:
        """The number of the last acknowledged delivery."""
        return self._acked.sequence if self._former is None else self._former.acknowledged_sequence

    @property
    def waiting_stamps(self) -> int:
        """The number of known stamps whose events are not delivered."""
        return len(self._order) + sum(part.held_rows for part in self._stamps.parts.values())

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
        return self._is_throttled or self._acked.unskipped > 0

    @property
    def missing(self) -> MissingEvent | None:
        """An event that has arrived but will get no stamp, or else the first pending event if it has not arrived.

        None if there is no such event, or if it is already known to be lost or compacted.
        """
        if self._over or self._hole is not None:
            return None
        first = self._order.first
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
        if self._over:
            return []
        if not self._live:
            return [Wait(kind="grant")]
        ahead = [notice.g for notice in self._notices] + [switch.g for switch in self._sets.switches]
        return waits(self._sets, self._stamps, self._events, self._order, min(ahead, default=None))

    def position(self) -> Progress:
        """Return the acknowledged position."""
        if self._former is not None:
            return self._former.position()
        acked, sets = self._acked, self._sets
        acked.settle()
        switches = [*acked.passed, *sets.switches]
        partitions, marks = self._stamps.resume(acked.topics, acked.scope, switches)
        return Progress(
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

    # --- the chain of sets --------------------------------------------------------------------------------------------

    def _begin(self, position: Progress) -> None:
        self._sets.begin(position)
        self._acked.begin(position)
        self._g, self._clock = position.g, dict(position.clock)
        self._order = Line(self._clock) if position.min_subscriptions == 1 else Pool(self._clock)
        for number, mark in position.stamps.items():
            self._stamps.begin(number, mark)
        self._stamps.set_changed()
        for source, offset in position.sources.items():
            self._events.begin(source, offset).delivered_to = offset
        for link in position.pending:
            self._link(link, position.patterns.get(link.g))

    def _take_link(self, answer: Link) -> None:
        own = answer.nonce == self._nonce
        if answer.g <= self._sets.chain_g:
            return  # a duplicate, or history from before the position
        if self._live and not own and self._is_takeover(answer):
            # This applies even to a finished machine: its ready events must not be delivered after a takeover.
            raise Fenced(
                f"another process took over subscriber id {self._id!r} with generation {answer.generation}, at g "
                f"{answer.g}; this process (generation {self._sets.generation}) has stopped",
                remedy="Give each process its own id, or run one process per id",
            )
        if self._over:
            if own and isinstance(answer, Ended) and answer.reason == "unsubscribed":
                self._late_end = answer
            return
        self._require_ahead(answer)
        scope, pattern = self._sets.last.scope, self._pattern_for(answer)
        if self._sets.generation:
            self._link(answer, pattern)
        elif isinstance(answer, Grant) and own:
            self._begin(Progress.at(answer, pattern))
        if own and isinstance(answer, Grant):
            self._live = True
            covered = frozenset(filter(scope.admits, answer.topics) if scope else ())
            self._effects.append(
                Granted(generation=answer.generation, g=answer.g, lease_s=answer.lease_s, covered=covered)
            )

    def _pattern_for(self, answer: Link) -> str | None:
        """Return the pattern that chose a grant's topics.

        If a previous process died before it saved its grant, assume that it kept the pattern of the set before. If
        there was no set, assume that it had this process's pattern.
        """
        if not isinstance(answer, Grant):
            return None
        pattern, last = self._pattern_of(answer.generation), self._sets.last
        if answer.nonce == self._nonce:
            return pattern
        if last.topics:
            pattern = None if last.scope is None else last.scope.pattern
        return if_all_match(pattern, answer.topics)

    def _require_ahead(self, answer: Link | Skipped) -> None:
        """Raise Contradiction if stamps past this response were already released, which means that no gap was open."""
        if answer.g <= self._stamps.known_g:
            raise Contradiction(
                f"Response out of order: subscriber {self._id!r} of domain {self._domain!r} found the response for g "
                f"{answer.g} after later ones. The record was missing when the grants topic was first read",
                remedy="Later events may already have been delivered. Check whether another client writes to the "
                "domain's topics. To receive the events again, start a new Subscriber from an earlier Position",
            )

    def _is_takeover(self, answer: Link) -> bool:
        """Return whether another process was granted the id. Compaction may have left only the end of its grant."""
        return isinstance(answer, Grant) or answer.reason == "expired" or answer.generation > self._sets.generation + 1

    def _link(self, answer: Link, pattern: str | None) -> None:
        """Append a set change and start reading the partitions that it adds."""
        switch, joined = self._sets.link(answer, pattern)
        if not isinstance(answer, Grant):
            return
        self._stamps.join(switch)
        names = {switch.topics[topic] for topic in joined}
        for source, offset in switch.next_offsets.items():
            if self._sets.topic_by != "topic" or source.topic in names:
                self._events.join(source, offset, again=bool(joined))

    def _switch_due(self) -> bool:
        if not self._sets.switches:
            return False
        switch, topics = self._sets.switches[0], self._sets.topics
        if switch.stamps_partitions > self._sets.stamps_partitions:
            return False
        if not switch.exact:
            first = self._order.first_g
            return (first is None or first > switch.g) and self._stamps.complete_g >= switch.g
        if self._lagging in topics and self._clock[self._lagging] < switch.clock[self._lagging]:
            return False
        for topic, name in topics.items():
            if self._clock[topic] > switch.clock[topic]:
                raise self._contradicts(f"event {self._clock[topic]} of {name!r} was stamped before {switch.g}")
            if self._clock[topic] < switch.clock[topic]:
                self._lagging = topic
                return False
        return True

    def _switch(self) -> None:
        """Activate the next set, now that the old one is delivered up to the change."""
        sets, switch = self._sets, self._sets.switches[0]
        for topic in sets.topics.keys() & switch.topics.keys():
            if self._clock[topic] != switch.clock[topic]:
                raise self._contradicts(f"{sets.topics[topic]!r} has {self._clock[topic]} events at {switch.g}")
        if not self._skips_unordered:
            sets.check_joined(self._id)
        sets.take_switch()
        self._g = max(self._g, switch.g)
        self._clock = {topic: switch.clock[topic] for topic in switch.topics}
        self._lagging = -1
        self._stamps.set_changed()
        self._acked.switch(switch)
        self._stamps.forget_dropped(sets.forget_dropped())
        self._events.forget_dropped()
        if self.needs_all_stamps:
            self._seek_matching(switch)
        self._events.switched(switch.g, switch.next_offsets)
        self._order.switch(self._clock)
        self._settle()  # the set of partitions being read has changed
        self._emit_switch(switch)

    def _seek_matching(self, switch: TopicSetChange) -> None:
        """After a change, read granted topics from the grant's offsets and the others from their stamps."""
        sets, retired = self._sets, [one for one in self._of_topics if isinstance(one, Retired)]
        sets.awaiting -= {one.topic for one in retired if one.g < switch.g}
        retired_ids = {one.topic_id for one in retired}
        for source, offset in switch.next_offsets.items():
            if source.topic_id not in retired_ids:
                self._events.join(source, offset, again=False)
        for topic in sorted({topic for one in sets.intervals() if one.scope for topic in one.scope.early}):
            self._events.seek_stamped(sets.names[topic])

    def _emit_switch(self, switch: TopicSetChange) -> None:
        if not switch.topics and not self._sets.switches:
            self._finish(switch)
        else:
            self._effects.append(Switched(g=switch.g, topics=self.topics))

    def _finish(self, switch: TopicSetChange) -> None:
        assert isinstance(switch.answer, Ended)
        self._over = True
        self._effects.append(Finished(g=switch.g, reason=switch.answer.reason))

    # --- delivery -----------------------------------------------------------------------------------------------------

    def _advance(self) -> None:
        """Deliver events and apply set changes until neither is possible."""
        while self._live and not self._over and not self._has_gap and self._hole is None:
            self._release()
            notice = self._next_notice()
            self._deliver_what_may_go()
            if notice is not None:
                if not self._is_due(notice):
                    return
                self._report_loss(notice)
            elif not self._switch_due():
                return
            elif self._sets.switches[0].lapse:
                # Keep the change: a later process replaces the expiry and delivers the old set up to its own grant.
                self._sets.check_healed(self._id)
                self._finish(self._sets.switches[0])
            else:
                self._switch()

    def _release(self) -> None:
        """Queue the rows of every batch for which all responses up to its end are known."""
        moved = False
        for partition, batch, rows in self._stamps.release(self._answers_g, self._events.number):
            moved = True
            if self._sets.admitted:
                self._follow_admitted()
            if len(rows):
                self._events.mark_pending(rows, batch)
                self._order.add(partition, rows)
        if self._stamps.follow_split() or moved:
            self._settle()

    def _follow_admitted(self) -> None:
        """Prepare for the first rows of topics that a pattern has added to a set."""
        admitted, self._sets.admitted = self._sets.admitted, []
        assert isinstance(self._order, Line), "a pattern adds topics before their grant only with m = 1"
        for topic, clock in admitted:
            self._events.seek_stamped(self._sets.names[topic])
            if clock is not None:
                self._clock[topic] = clock
                self._order.admit(topic, clock)
                self._effects.append(Switched(g=self._g, topics=self.topics))

    def _settle(self) -> None:
        """Update the order after new stamps or a set change."""
        last = self._sets.switches[0].g if self._sets.switches else _NEVER
        wrong = self._order.settle(self._stamps.complete_g, last, by_entries=not self._sets.in_frontier_order)
        if wrong is not None:
            at = record_label(self._events.sources[int(wrong.source[0])], int(wrong.offset[0]))
            raise self._contradicts(f"{at} has g {wrong.g[0]}, but its entries put events with a greater g before it")
        self._events.frontier_moved(self._stamps.read_batch, self._stamps.read_g)

    def _deliver_what_may_go(self) -> None:
        last = [notice.g for notice in self._notices] + [switch.g for switch in self._sets.switches]
        # With m = 2, only the buffered events show that another topic has an earlier offset in a shared partition.
        # Compaction may have removed that event, so its stamp must be known before later offsets are delivered.
        if self._sets.in_frontier_order or (self._sets.min_subscriptions == 2 and self._sets.topic_by != "topic"):
            last.append(self._stamps.complete_g)
        through = min(last, default=_NEVER)
        while self._acked.unskipped < self._limits["max_waiting"]:
            if (taken := self._order.take(through, self._events)) is None:
                return
            for piece in pieces(*taken, self._events.state):
                self._deliver(*piece)
        self._is_throttled = True

    def _deliver(self, rows: Rows, found: Found) -> None:
        lost = np.flatnonzero(found == LOST)
        self._follow(rows)
        after = {at: self._events.found_after(int(rows.source[at]), int(rows.offset[at])) for at in lost.tolist()}
        first = self._acked.count(rows, int(np.count_nonzero(found == COMPACTED)))
        released, partitions = self._events.release(rows, found == HERE)
        assert len(rows) == self._acked.delivered - first + 1, "each delivery must have a number"
        for status, start, end, records in runs(rows, found, released):
            run = rows.part(start, end)
            if status == HERE:
                self._effects.append(self._deliveries(run, records, first + start))
            elif status == LOST:
                self._effects.append(self._loss(run, first + start, after[start]))
            else:
                sources, names = self._events.sources, self._sets.names
                self._effects.append(
                    DeliverCompacted(
                        rows=run, first=first + start, sources=sources, names=names, early=self._sets.early
                    )
                )
        self._events.after_delivery(partitions)
        self._stamps.deliver(rows.mark)

    def _follow(self, rows: Rows) -> None:
        """Check that the rows continue the deliveries so far, and advance the clock and g."""
        for topic, at in groups(rows.topic):
            n, before = rows.n[at], self._clock[topic]
            wrong = np.flatnonzero(differences(n, before) != 1)
            if len(wrong):
                follows = int(n[wrong[0] - 1]) if wrong[0] else before
                raise self._contradicts(f"event {n[wrong[0]]} of {self._sets.names[topic]!r} follows {follows}")
            self._clock[topic] = int(n[-1])
        wrong = np.flatnonzero(differences(rows.g, self._g) <= 0)
        if len(wrong) and self._sets.min_subscriptions == 1:
            first = int(wrong[0])
            event = record_label(self._events.sources[int(rows.source[first])], int(rows.offset[first]))
            passed = int(rows.g[first - 1]) if first else self._g
            raise self._contradicts(f"{event} has g {rows.g[first]}, but delivery has already passed g {passed}")
        self._g = max(self._g, int(rows.g.max()))

    def _deliveries(self, rows: Rows, records: RecordBlock, first: int) -> Deliveries:
        return Deliveries(
            rows=rows,
            records=records,
            first=first,
            sources=self._events.sources,
            names=self._sets.names,
            delivered_through=self._delivered_through,
            early=self._sets.early,
        )

    def _loss(self, row: Rows, sequence: int, found: int) -> DeliverLost:
        topic, n, g, source, offset, _, _ = row.table[:, 0].tolist()
        return DeliverLost(
            topic=self._sets.names[topic],
            source=self._events.sources[source],
            begin=offset,
            end=offset + 1,
            n=n,
            g=g,
            tag=self._tag(g),
            sequence=sequence,
            found=found,
            is_early=topic in self._sets.early,
            cause=self._events.cause_of(self._events.sources[source], offset),
        )

    def _tag(self, g: int) -> Tag | None:
        return "redelivered" if g <= self._delivered_through else None

    # --- losses of unstamped records ----------------------------------------------------------------------------------

    def _next_notice(self) -> Skipped | None:
        """Return the next loss that affects the active set, if it comes before the next set change."""
        while self._notices:
            notice = self._notices[0]
            if self._sets.switches and self._sets.switches[0].g < notice.g:
                return None
            if notice.g > self._g and self._concerns(notice):
                return notice
            self._notices.popleft()
        return None

    def _concerns(self, notice: Skipped) -> bool:
        """Return whether a loss may affect the active set. Any loss may if topics come from keys or headers."""
        topics, scope = self._sets.topics, self._sets.scope
        if scope is not None and notice.g > scope.after_g and scope.admits(notice.topic):
            return True
        return bool(topics) and (self._sets.topic_by != "topic" or notice.topic in topics.values())

    def _is_due(self, notice: Skipped) -> bool:
        """Return whether all pending events before the loss are delivered."""
        first = self._order.first_g
        return (first is None or first >= notice.g) and self._stamps.complete_g >= notice.g

    def _report_loss(self, notice: Skipped) -> None:
        self._notices.popleft()
        self._g = max(self._g, notice.g)
        for sequence, (source, begin, end) in enumerate(ranges(notice), self._acked.count(notice)):
            loss = DeliverLost(
                topic=source.topic if self._sets.topic_by == "topic" else None,
                source=source,
                begin=begin,
                end=end,
                n=0,
                g=notice.g,
                tag=self._tag(notice.g),
                sequence=sequence,
                found=end,
            )
            self._effects.append(with_damage(loss, notice))

    # --- helpers ------------------------------------------------------------------------------------------------------

    def _contradicts(self, what: str) -> Contradiction:
        return Contradiction(
            f"subscriber {self._id!r} of domain {self._domain!r}: {what}",
            remedy="No contradictory event was delivered. Check whether another client writes to the domain's "
            "topics or a topic was recreated",
        )

    def _check_whole(self) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py): the components agree with each other."""
        rows = self._order.rows
        self._sets.check_whole(self._g)
        self._stamps.check_whole(rows.mark, np.concatenate((rows.mark, self._acked.rows.mark)))
        self._events.check_whole(rows)
        self._order.check_whole(self._clock)
        self._acked.check_whole(self._g, self._clock)
        assert self._clock.keys() == self._sets.topics.keys(), "the delivery clock does not match the active set"

    def _flush(self) -> list[Effect]:
        if not self._over:
            self._events.regulate(self._order)
        if not self._dropped and due():
            self._check_whole()
        done = [effect for effect in self._effects if self._hole is None or not isinstance(effect, Reads)]
        self._effects.clear()  # the machine's components hold a reference to this list
        return done
