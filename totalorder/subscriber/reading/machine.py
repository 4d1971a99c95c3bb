"""The Reader's state machine: takes grants records, stamps and events, and returns deliveries in total order."""

from collections import deque
from collections.abc import Mapping, Sequence

from totalorder.errors import Contradiction
from totalorder.kafka.block import RecordBlock
from totalorder.sequencer.wire.control import Answer, Grant, Retired, Skipped
from totalorder.sequencer.wire.damage import Damage, damage_in
from totalorder.sequencer.wire.invariants import due
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.position import StampsMark
from totalorder.sequencer.wire.stamps import KafkaTopic, Source, StampedBatch
from totalorder.subscriber.delivery.budget import pieces
from totalorder.subscriber.delivery.effects import DeliverCompacted, Deliveries, Effect
from totalorder.subscriber.delivery.event_partition import HERE, LOST, MissingEvent, rows_here, runs
from totalorder.subscriber.delivery.events import EventBlock, ranges, unstamped_losses
from totalorder.subscriber.delivery.order import Found, Line
from totalorder.subscriber.delivery.rows import NEVER, Row, Rows
from totalorder.subscriber.delivery.waits import Wait
from totalorder.subscriber.reading.events import ReaderBuffers
from totalorder.subscriber.reading.stamps import Batches, CompleteBatch
from totalorder.subscriber.reading.topic_filter import TopicFilter


def losses_in(answers: Sequence[Answer], choice: TopicFilter) -> list[Skipped]:
    """Return the losses of unstamped records that may have included events of the chosen topics.

    Unless the grants show that pub/sub topics are Kafka topics, a loss may affect any topic.
    """
    topic_by = {answer.topic_by for answer in answers if isinstance(answer, Grant)}
    losses = [answer for answer in answers if isinstance(answer, Skipped) and answer.lost]
    return [loss for loss in losses if topic_by != {"topic"} or choice.selects(loss.topic)]


class ReaderMachine:
    """Delivers the events of `choice` with `after` < g <= `through`, in total order.

    `marks` give the batch after which each needed stamps partition is read; those batches all end at or before `after`.
    Batches stamped at or after `until_ms` are left out. A deleted event is reported in its place as DeliverLost, and
    one that compaction has removed as DeliverCompacted. The machine must not be used after an error.
    """

    def __init__(
        self,
        *,
        domain: str,
        partitions: int,
        choice: TopicFilter,
        marks: Mapping[int, StampsMark],
        after: int = 0,
        through: int = NEVER,
        until_ms: int = NEVER,
        max_buffered: int = 1_000,
        max_waiting: int = 50_000,
    ) -> None:
        self._domain = domain
        self._choice = choice
        self._after = after
        self._through = through
        self._until_ms = until_ms

        self._effects: list[Effect] = []
        self._batches = Batches(
            domain,
            partitions,
            choice,
            marks,
            after=after,
            effects=self._effects,
            contradicts=self._contradicts,
            max_waiting=max_waiting,
        )
        self._events = ReaderBuffers(self._effects, self._contradicts, max_buffered=max_buffered)
        self._line = Line({})

        self._answers_g = 0
        self._topic_by = ""
        """The `topic_by` setting from the grants; empty until one has been read."""
        self._retiring: dict[KafkaTopic, int] = {}
        self._skipped: dict[tuple[int, str], Skipped] = {}
        """Losses of unstamped records that lie after the batches processed so far."""
        self._notices: deque[Skipped] = deque()
        """Losses of unstamped records that lie among the queued rows."""
        self._losses: set[tuple[int, str]] = set()
        """The keys of all losses seen, to ignore duplicate responses."""

        self.delivered = 0
        """The number of the last delivery."""
        self.compacted = 0
        """The number of stamped events that were skipped because compaction had removed them."""
        self.g = after
        """The g that delivery has reached."""
        self._complete_g = after
        """Every wanted event through this position is delivered or waits in line."""
        self.done = False
        """Whether every wanted event is delivered and no more will follow."""
        self._all_known = self._has_gap = False

    # --- inputs -------------------------------------------------------------------------------------------------------

    def start(self) -> list[Effect]:
        """Return the initial read effects."""
        return self._flush()

    def answer(self, answer: Answer) -> list[Effect]:
        """Process the next grants record, starting from the oldest."""
        self._answers_g = max(self._answers_g, answer.g)
        if (damage := damage_in(answer)) is not None:
            self._events.note_damage(damage)
        if isinstance(answer, Grant):
            self._topic_by = answer.topic_by
        elif isinstance(answer, Retired):
            self._retiring[KafkaTopic(answer.topic, answer.topic_id)] = answer.g
        elif isinstance(answer, Skipped) and answer.lost and self._after < answer.g <= self._through:
            self._note_loss(answer)
        self._advance()
        return self._flush()

    def _note_loss(self, answer: Skipped) -> None:
        key = answer.g, str(ranges(answer))
        if key in self._losses:
            return
        if answer.g <= self._batches.g:
            raise Contradiction(
                f"Loss reported out of order: a Reader of domain {self._domain!r} found a loss of {answer.topic!r} "
                f"at g {answer.g} after later responses. The record was missing when the grants topic was first read",
                remedy="Later events may already have been delivered. A new Reader that starts before the loss "
                "reports it in order",
            )
        self._losses.add(key)
        self._skipped[key] = answer

    def gap(self, *, is_open: bool) -> list[Effect]:
        """Open or close a gap in grants. While it is open, responses may arrive in any order and no batch is taken."""
        self._has_gap = is_open
        self._advance()
        return self._flush()

    def stamped(self, batch: StampedBatch) -> list[Effect]:
        """Process the next complete batch of a stamps partition."""
        if not self._all_known:
            self._batches.admit(batch)
            self._advance()
        return self._flush()

    def events(self, *blocks: EventBlock) -> list[Effect]:
        """Process the next records of event partitions. Their `topics` are ignored."""
        if sum(map(self._events.take, blocks)):
            self._deliver_what_may_go()
        return self._flush()

    def delivered_live(self, ends: Mapping[Source, int]) -> list[Effect]:
        """See DeliveryMachine.delivered_live."""
        if self._events.skip_live(ends):
            self._deliver_what_may_go()
        return self._flush()

    def note_deleted(self, source: Source, offset: int) -> list[Effect]:
        """Process the deletion of an event partition's records below `offset`, or of its topic if that is `GONE`."""
        if self._events.note_deleted(source, offset):
            self._deliver_what_may_go()
        return self._flush()

    def note_damage(self, damage: Damage) -> list[Effect]:
        """See DeliveryMachine.note_damage."""
        self._events.note_damage(damage)
        self._deliver_what_may_go()
        return self._flush()

    def note_truncated(self, source: Source) -> list[Effect]:
        """See DeliveryMachine.note_truncated."""
        self._events.refetch(source)
        return self._flush()

    def removed(self, source: Source, end: int, *, is_compacted: bool) -> list[Effect]:
        """See DeliveryMachine.removed."""
        self._events.remove(source, end, is_compacted=is_compacted)
        self._deliver_what_may_go()
        return self._flush()

    def end_here(self, g: int = 0) -> list[Effect]:
        """End reading after the batches that are complete now, or at `g` if that is later."""
        self._through = min(self._through, max(self._batches.g, self._after, g))
        self._advance()
        return self._flush()

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def missing(self) -> MissingEvent | None:
        """See DeliveryMachine.missing."""
        return None if (first := self._line.first) is None else self._events.missing(first)

    @property
    def frontier(self) -> int:
        """The position through which everything wanted is delivered. It also advances while the topics are idle."""
        waiting = (self._line.first_g, self._notices[0].g if self._notices else None)
        return min([self._complete_g, *(g - 1 for g in waiting if g is not None)])

    @property
    def stamps_partitions(self) -> int:
        """The number of stamps partitions at the point being read."""
        return self._batches.partitions

    @property
    def seen(self) -> set[str]:
        """The chosen topics that have had an event."""
        return set(self._batches.names.values())

    @property
    def kafka_topics(self) -> frozenset[str]:
        """The topics chosen by name, if they are Kafka topics as far as the grants show."""
        return self._choice.topics if self._by_topic else frozenset()

    @property
    def awaited(self) -> frozenset[str]:
        """The Kafka topics chosen by name, as long as more of their events may follow."""
        return frozenset() if self._all_known else self.kafka_topics

    def waits(self) -> list[Wait]:
        """Return what delivery is waiting for: the next event, or else the stamps of fetched events.

        If topics come from keys or headers, a fetched event may have no topic and never be stamped, so it is not
        listed.
        """
        first = self._line.first
        if first is not None:
            row = first.row(0)
            topic = self._batches.names[row.topic]
            source = self._events.sources[row.source]
            return [Wait(kind="event", topic=topic, source=source, offset=row.offset, g=row.g)]

        if self._all_known:
            return []
        return [
            Wait(
                kind="stamps",
                topic=source.topic,
                source=source,
                offset=offset,
                stamps_partition=stamps_partition(source.topic, self.stamps_partitions),
            )
            for source, offset in self._events.awaiting_stamps()
            if self._by_topic and self._choice.selects(source.topic)
        ]

    @property
    def _by_topic(self) -> bool:
        """Whether pub/sub topics are Kafka topics, as far as the grants show."""
        return self._topic_by in ("", "topic")

    @property
    def held(self) -> tuple[int, int]:
        """The numbers of buffered events and buffered stamps."""
        return self._events.held, self.waiting_stamps

    @property
    def waiting_stamps(self) -> int:
        """See DeliveryMachine."""
        return len(self._line) + self._batches.held

    # --- ordering -----------------------------------------------------------------------------------------------------

    def _advance(self) -> None:
        while not self._all_known and not self._has_gap and self._batches.g < self._through:
            whole = self._batches.take(self._answers_g)
            if whole is None:
                break
            self._take(whole)
        if self._batches.g >= self._through or self._after >= self._through:
            self._know_all()
        self._deliver_what_may_go()

    def _take(self, whole: CompleteBatch) -> None:
        if whole.time_ms >= self._until_ms:
            self._know_all()
            return

        rows = self._events.mark_pending(whole)
        beyond = int(rows.g.searchsorted(self._through, side="right"))
        if beyond < len(rows):
            rows = rows.part(0, beyond)
        if len(rows):
            self._line.add(0, rows)
            self._line.settle(NEVER, NEVER, by_entries=False)

        for key in sorted(key for key in self._skipped if key[0] <= min(whole.g, self._through)):
            notice = self._skipped.pop(key)
            if self._concerns(notice):
                self._notices.append(notice)
        self._complete_g = max(self._complete_g, min(whole.g, self._through))

        over = {topic for topic, g in self._retiring.items() if g <= whole.g}
        self._retiring = {topic: g for topic, g in self._retiring.items() if topic not in over}
        self._events.retire(over)

    def _know_all(self) -> None:
        if not self._all_known:
            self._all_known = True
            self._batches.stop()

    def _concerns(self, notice: Skipped) -> bool:
        """Return whether a loss may affect the chosen topics. Any loss may, unless pub/sub topics are Kafka topics."""
        return self._topic_by != "topic" or self._choice.selects(notice.topic)

    def _deliver_what_may_go(self) -> None:
        while True:
            through = self._notices[0].g if self._notices else NEVER
            while taken := self._line.take(through, self._events):
                for piece in pieces(*taken, self._events.state):
                    self._deliver(*piece)
            first = self._line.first_g
            if not self._notices or (first is not None and first < through):
                break
            self._report_loss(self._notices.popleft())
        self._batches.regulate(len(self._line))
        if self._all_known and not self.done and not self._notices and not len(self._line):
            self.done = True
            self._events.stop()

    # --- delivery -----------------------------------------------------------------------------------------------------

    def _deliver(self, rows: Rows, found: Found) -> None:
        lost = (found == LOST).nonzero()[0]
        if int(rows.g[0]) <= self.g:
            raise self._contradicts(f"g {rows.g[0]} comes after {self.g}")
        after = {at: self._events.found_after(int(rows.source[at]), int(rows.offset[at])) for at in lost.tolist()}
        released = self._events.release(rows, rows_here(found))
        for status, start, end, records in runs(rows, found, released):
            if status == HERE:
                self._effects.append(self._deliveries(rows.part(start, end), records))
            elif status == LOST:
                self._lose_event(rows.row(start), after[start])
            else:
                self._skip_compacted(rows.part(start, end))
        self.g = int(rows.g[-1])

    def _skip_compacted(self, rows: Rows) -> None:
        self.compacted += len(rows)
        sources = self._events.sources
        names = self._batches.names
        self._effects.append(DeliverCompacted(rows=rows, first=self.delivered + 1, sources=sources, names=names))

    def _deliveries(self, rows: Rows, records: RecordBlock) -> Deliveries:
        first = self.delivered + 1
        self.delivered += len(rows)
        return Deliveries(
            rows=rows,
            records=records,
            first=first,
            sources=self._events.sources,
            names=self._batches.names,
            delivered_through=0,
        )

    def _lose_event(self, row: Row, found: int) -> None:
        self.delivered += 1
        self._effects.append(self._events.loss_of(row, self._batches.names[row.topic], self.delivered, found))

    def _report_loss(self, notice: Skipped) -> None:
        self._effects.extend(unstamped_losses(notice, self._topic_by, self.delivered + 1, None))
        self.delivered += len(notice.lost)
        self.g = max(self.g, notice.g)

    def _contradicts(self, what: str) -> Contradiction:
        return Contradiction(
            f"a reader of domain {self._domain!r}: {what}",
            remedy="No contradictory event was delivered. Check whether another client writes to the domain's "
            "topics or a topic was recreated",
        )

    def _check_whole(self) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py): the components agree with each other."""
        rows = self._line.rows
        self._batches.check_whole(len(rows))
        self._events.check_whole(rows)
        losses = [notice.g for notice in self._notices]
        assert losses == sorted(losses), "queued losses are not in g order"
        first = min([*losses[:1], *rows.g[:1].tolist()], default=self.g + 1)
        assert self.g <= first, f"delivery has reached g {self.g}, but g {first} is still queued"

    def _flush(self) -> list[Effect]:
        self._events.regulate(self._line)
        if due():
            self._check_whole()
        done = list(self._effects)
        self._effects.clear()  # the machine's components hold a reference to this list
        return done
