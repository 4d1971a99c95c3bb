"""Tracks unacknowledged deliveries and the position up to which everything is acknowledged."""

from collections import deque
from collections.abc import Mapping

from totalorder.errors import LimitExceeded
from totalorder.sequencer.wire.control import Skipped
from totalorder.sequencer.wire.loops import kernel
from totalorder.sequencer.wire.position import AcknowledgedProgress
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.events import SubscriptionBuffers
from totalorder.subscriber.delivery.rows import Rows, counts
from totalorder.subscriber.delivery.stamps import Stamps
from totalorder.subscriber.delivery.topic_set_change import PatternScope, TopicSetChange, granted
from totalorder.subscriber.delivery.topic_sets import TopicSets

MAX_UNACKNOWLEDGED = 1_000_000
"""More unacknowledged deliveries than this mean that the application is not calling `ack`."""
MAX_COMPACTED = 10_000_000
"""The limit for compacted events after an unacknowledged delivery. Each takes about 100 bytes of memory."""
_MAX_UNSETTLED = 10_000
"""Acknowledged stamps stay in memory until they are settled, so settle at this count even if nobody needs a position.
"""


class AckTracker:
    """The active set, clocks and offsets at the point that the application has acknowledged.

    An acknowledgement only stores a number. `settle` turns it into a position when one is needed.
    """

    def __init__(self, sets: TopicSets, stamps: Stamps, events: SubscriptionBuffers) -> None:
        self._sets = sets
        self._stamps = stamps
        self._events = events

        self.generation = self.switched_g = self.g = 0
        self.topics: Mapping[int, str] = {}
        """The granted topics. A later process finds the others that match `scope` in the stamps again."""
        self.scope: PatternScope | None = None
        self.clock: dict[int, int] = {}
        self.sources: dict[Source, int] = {}

        self.delivered = 0
        """The number of the last delivery."""
        self.sequence = 0
        """The number of the last acknowledged delivery."""
        self.passed: deque[TopicSetChange] = deque()
        """The set changes that are not settled yet."""
        self._waiting: deque[Rows | Skipped | TopicSetChange] = deque()
        self._settled = 0

        self.compacted = 0
        """The number of compacted events among the unacknowledged deliveries."""
        self.unskipped = 0
        """The number of compacted events that have not been passed to `skip` yet."""
        self._skipped: deque[range] = deque()
        """The delivery numbers of skipped events that follow an unacknowledged delivery."""

    def begin(self, position: AcknowledgedProgress) -> None:
        """Resume from a saved position."""
        self.generation = position.generation
        self.switched_g = position.switched_g
        self.g = position.g
        self.topics = position.topics
        self.clock = dict(position.clock)
        self.sources = dict(position.sources)
        self.scope = self._sets.scope

    def count_on(self, delivered: int) -> None:
        """Continue numbering after the `delivered` deliveries of a previous machine."""
        self.delivered = self.sequence = self._settled = delivered

    def count(self, item: Rows | Skipped, compacted: int = 0) -> int:
        """Record deliveries, of which `compacted` are compacted events, and return the first one's number.

        Raises LimitExceeded if too many are unacknowledged.
        """
        first = self.delivered + 1
        count = _size(item)
        unacknowledged = self.delivered - self.sequence - self.compacted
        if unacknowledged + count - compacted > MAX_UNACKNOWLEDGED:
            raise LimitExceeded(
                f"Too many unacknowledged events: {unacknowledged} were delivered and not acknowledged",
                remedy="Call ack() as you process events",
            )
        if self.compacted + compacted > MAX_COMPACTED:
            raise LimitExceeded(
                f"Too many compacted events: {self.compacted} were skipped after an event that is not acknowledged",
                remedy="Call ack() more often",
            )

        self.compacted += compacted
        self.unskipped += compacted
        assert self._settled <= self.sequence <= self.delivered, "only delivered events can be acknowledged"
        if self.sequence - self._settled > _MAX_UNSETTLED:
            self.settle()

        self.delivered += count
        self._waiting.append(item)
        return first

    def switch(self, switch: TopicSetChange) -> None:
        """Record that delivery has passed a set change."""
        self._waiting.append(switch)
        self.passed.append(switch)
        self.settle()

    def acknowledge(self, sequence: int) -> None:
        """Acknowledge everything up to delivery number `sequence`."""
        if sequence > self.sequence:
            self.sequence = min(sequence, self.delivered)
        while self._skipped and self._skipped[0].start <= self.sequence + 1:
            numbers = self._skipped.popleft()
            self.sequence = max(self.sequence, numbers[-1])
            self.compacted -= len(numbers)
        if self.passed:
            self.settle()  # do it now: the topics that a change drops depend on the changes currently ahead

    def skip(self, numbers: range) -> None:
        """Acknowledge the compacted events with these delivery numbers as soon as everything before them is."""
        self.unskipped -= len(numbers)
        assert self.unskipped >= 0, "only compacted events can be skipped"
        if self._skipped and self._skipped[-1].stop == numbers.start:
            numbers = range(self._skipped.pop().start, numbers.stop)
        self._skipped.append(numbers)
        self.acknowledge(self.sequence)

    def settle(self) -> None:
        """Advance the position to the last acknowledgement."""
        while self._waiting:
            item = self._waiting[0]
            count = self.sequence - self._settled
            if isinstance(item, TopicSetChange):
                self._pass(item)
            elif not count:
                break
            elif isinstance(item, Rows) and count < len(item):
                self._settle(item.part(0, count))
                self._waiting[0] = item.part(count, len(item))
                break
            else:
                self._settle(item)
            self._waiting.popleft()
        assert self._settled <= self.sequence, "only acknowledged events can be settled"

    def drop(self, generation: int, g: int) -> None:
        """Discard pending events: count everything as acknowledged, with no active set from `g` on."""
        self._waiting.clear()
        self.passed.clear()
        self._skipped.clear()
        self.compacted = self.unskipped = 0
        self.sequence = self._settled = self.delivered
        self.generation = generation
        self.switched_g = g
        self.g = g
        self.topics = {}
        self.clock = {}
        self.sources = {}
        self.scope = None

    def resume_offsets(self) -> dict[Source, int]:
        """Return each event partition's resume offset: the oldest unacknowledged record, or else the stamped frontier.

        Using the frontier keeps the offset within retention for a partition that has no events for this subscriber.
        """
        frontiers = self._stamps.frontiers
        offsets = {}
        names = None if self.scope is None else set(self.topics.values())
        for source, acked_to in self.sources.items():
            if names is not None and source.topic not in names:
                continue
            known = min((frontier.get(source, 0) for frontier in frontiers), default=0)
            oldest_pending = self._events.oldest_pending(source)
            if source in self._events.closed and oldest_pending is None:
                continue
            offsets[source] = max(acked_to, known if oldest_pending is None else min(known, oldest_pending))
        return offsets

    @property
    def rows(self) -> Rows:
        """The stamped rows that are delivered but not settled."""
        return Rows.joined([item for item in self._waiting if isinstance(item, Rows)])

    def check_whole(self, g: int, clock: Mapping[int, int]) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py). Delivery has reached `g` and `clock`."""
        assert self._settled <= self.sequence <= self.delivered, "more is settled or acknowledged than was delivered"
        waiting = sum(_size(item) for item in self._waiting if not isinstance(item, TopicSetChange))
        assert waiting == self.delivered - self._settled, (
            f"{waiting} deliveries are unsettled, but the counters disagree"
        )

        assert self.g <= g, f"g {self.g} is acknowledged, but only {g} is delivered"
        assert self.clock.keys() == self.topics.keys(), "the acknowledged clock does not match its topic set"
        changes = [item for item in self._waiting if isinstance(item, TopicSetChange)]
        assert changes == list(self.passed), "the passed changes differ from the unsettled changes"

        if not changes:
            reached = dict(self.clock)
            for topic, count in counts(self.rows.topic):
                reached[topic] = reached.get(topic, 0) + count
            reached |= {topic: clock[topic] for topic in self._sets.early}
            assert reached == dict(clock), f"the delivered clock is {dict(clock)}, but the rows give {reached}"

    def _settle(self, item: Rows | Skipped) -> None:
        self._settled += _size(item)
        if isinstance(item, Skipped):
            self.g = max(self.g, item.g)
            return
        self.g = max(self.g, item.g.item(-1))
        for topic, _, last in kernel.tally(item.topic):
            if topic in self.clock:
                self.clock[topic] = item.n.item(last)
        offsets = item.offset
        for number, count, last in kernel.tally(item.source):
            self.sources[self._events.sources[number]] = offsets.item(last) + 1
            self._events.pending_offsets[number].acknowledge(count)
        self._stamps.acknowledge(item.mark)

    def _pass(self, switch: TopicSetChange) -> None:
        self.passed.popleft()
        self.generation = switch.answer.generation
        self.switched_g = switch.g
        self.g = max(self.g, switch.g)
        self.topics = granted(switch.topics, switch.scope)
        self.scope = switch.scope
        self.clock = {topic: switch.clock[topic] for topic in self.topics}
        for source, offset in switch.next_offsets.items():
            self.sources[source] = max(self.sources.get(source, 0), offset)
        if self._sets.topic_by == "topic":
            pending = [switch.topics for switch in (*self.passed, *self._sets.switches)]
            names = {name for topics in (self.topics, *pending) for name in topics.values()}
            self.sources = {source: offset for source, offset in self.sources.items() if source.topic in names}


def _size(item: Rows | Skipped) -> int:
    """Return the number of deliveries in an item. An unstamped loss counts one per offset range."""
    return len(item) if isinstance(item, Rows) else len(item.lost)
