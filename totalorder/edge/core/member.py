"""One member of an edge group, as a state machine that is driven by messages and rounds."""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from random import Random

from totalorder.edge.core.events import EdgeEvent, Missed, Place, StoredEvent, Vector
from totalorder.edge.core.log import EventLog, assemble
from totalorder.edge.core.membership import Membership, Peer
from totalorder.edge.core.messages import (
    PART_BYTES,
    Address,
    Ball,
    Digest,
    Entry,
    Gossip,
    Hello,
    Holdings,
    Message,
    Outbox,
    Page,
    PlaceKey,
    Query,
    Roster,
    Welcome,
    Who,
    pack,
)
from totalorder.edge.core.order import OrderQueue, fanout
from totalorder.edge.core.repair import Repair
from totalorder.edge.core.store import Delivery, Outcome, Store

JOIN_ROUNDS = 100
"""How long a newcomer waits for a response before it starts alone."""
UPLINK_HOLD_ROUNDS = 100
_DIGEST_ROUNDS = 5
_PROBE_ROUNDS = 10
_TRIM_ROUNDS = 25
_LAZY_COMMIT_ROUNDS = 5
_MIN_RETENTION_ROUNDS = 250
_TRIM_DELAY_ROUNDS = 400
_PUBLISH_BYTES = 16_000
_BALL_BYTES = 96_000
_READ_BYTES = 1_000_000
_WELCOME_ROWS = 56


@dataclass(frozen=True, kw_only=True)
class MemberSettings:
    """The settings of a member. `EdgeGroup` documents them."""

    name: str
    hold: int = 8
    retention_rounds: int = 180_000
    journal_bytes: int = 256 << 20
    deliver: bool = True
    from_earliest: bool = False
    has_uplink: bool = False
    forget_uplink: bool = False


class Member:
    """Spreads, repairs, orders and stores events.

    The caller passes each received message to `receive`, calls `tick` once a round and sends what it returns. The
    member commits its own events before it sends them, and its deliveries before `read` returns them. After an error
    of the store it must be discarded.

    Attributes:
        counts: How many events this run has published, delivered, delivered late and missed.
        used_bytes: The size of the store at the last check.
        was_known: The member joined as a newcomer at an address that the group already knew.
    """

    def __init__(
        self, source: int, settings: MemberSettings, store: Store, random: Random, seeds: list[Address]
    ) -> None:
        self.source, self.settings, self._store, self._random = source, settings, store, random
        self.state, sources = store.load()
        self.state.uplink = settings.has_uplink or (self.state.uplink and not settings.forget_uplink)
        self._outbox: Outbox = []
        self.log = EventLog(store, sources)
        self.membership = Membership(source, settings.name, self.state, random, self._outbox)
        self.membership.seeds = seeds
        self._repair = Repair(self.log, self.membership, self.state, random, self._outbox)
        self._queue: OrderQueue[PlaceKey] = OrderQueue(settings.hold, self.state.last)
        self._fresh: list[Entry] = []
        self._fresh_bytes = self._published_bytes = 0
        self._earlier_balls: deque[list[Entry]] = deque(maxlen=3)
        self._committed_round = self._delivery_round = self.state.round
        self._committed_deliveries = self.state.deliveries
        self._dirty = False
        self._trim_delayed_until = 0
        self._join_low, self._join_until = 0, self.state.round + JOIN_ROUNDS
        self.counts: Counter[str] = Counter()
        self.used_bytes = store.used_bytes()
        self._replicated = 0
        self.was_known = False
        for entry, _ in self.log.scan((s.source, max(s.delivered, s.floor), s.complete) for s in sources):
            if entry.part == entry.parts - 1:
                self._queue.add(entry.key)
        if not settings.deliver:
            self.ack(self.state.deliveries)
        if self.state.joined or settings.from_earliest:
            self._finish_join()

    # Publishing

    @property
    def full(self) -> bool:
        """Whether the store has reached its limit, at which publishing waits."""
        return self.used_bytes >= self.settings.journal_bytes

    @property
    def accepting(self) -> bool:
        """Whether the member stores its peers' events. It falls behind rather than grow beyond twice its limit."""
        return self.state.joined and self.used_bytes < 2 * self.settings.journal_bytes

    @property
    def can_publish(self) -> bool:
        """Whether `publish` may be called now. The bytes of one round are limited so that peers can keep up."""
        return self.state.joined and not self.full and self._published_bytes < _PUBLISH_BYTES

    def publish(self, topic: str, value: bytes, wall_us: int) -> Place:
        """Add an event. It is durable after the next `commit`, which `tick` calls at the latest."""
        assert self.can_publish, "publishing waits for the join and for space"
        time, top = max(self.state.clock + 1, wall_us), self.log.edit(self.source).top
        size = PART_BYTES - len(topic)
        parts = max(1, -(-len(value) // size))
        for part in range(parts):
            entry = Entry(time, self.source, top + part + 1, part, parts, topic, value[part * size : (part + 1) * size])
            self._published_bytes += entry.size
            self._add(entry, relay=True)
        self.counts["published"] += 1
        self._dirty = True
        return Place(time, self.source, top + parts)

    def confirm(self) -> bool:
        """Return whether a peer has confirmed all events of this run. If not, query one in the next round."""
        own = self.log.sources.get(self.source)
        if own is None or own.top <= self._replicated:
            return True
        if live := self.membership.live():
            self._outbox.append((Query([self.source]), [self._random.choice(live).address]))
        return False

    def commit(self) -> None:
        """Make all changes durable."""
        self.state.last = self._queue.last
        self._store.commit(self.state, self.log.changed.values())
        self.log.changed.clear()
        self._dirty = False
        self._committed_round, self._committed_deliveries = self.state.round, self.state.deliveries

    # Receiving

    def receive(self, source: int, address: Address, message: Message) -> None:
        """Handle a message from a peer."""
        sender = self.membership.heard(source, address)
        if sender is None:
            return
        match message:
            case Ball():
                self._on_entries(address, message.entries, relay=True)
            case Page() if self.accepting:
                self._on_entries(address, message.entries, relay=False)
                self._repair.on_page(sender, message)
            case Digest():
                self._on_digest(sender, message)
            case Gossip():
                self.membership.on_gossip(sender, message)
                if message.uplink and not self.state.uplink and not self.settings.forget_uplink:
                    self.state.uplink = self._dirty = True
            case Query():
                self.delay_trimming()
                self._repair.on_query(sender, message)
            case Holdings():
                self._on_holdings(sender, message)
            case Who():
                self.membership.on_who(sender, message)
            case Roster():
                self.membership.on_roster(sender, message)
            case Hello():
                self._on_hello(sender, message)
            case Welcome() if not self.state.joined and (message.to, message.low) == (self.source, self._join_low):
                self._on_welcome(sender, message)

    def _on_entries(self, sender: Address, entries: list[Entry], *, relay: bool) -> None:
        sources = self.log.sources
        for entry in entries:
            state = sources.get(entry.source)
            if (state is None or entry.sequence > state.top) and self.accepting:
                self._repair.note(entry.source, sender, advanced=self._add(entry, relay=relay))

    def _add(self, new: Entry, *, relay: bool) -> bool:
        gained = self.log.add(new, relay, self.state.round)
        for entry, passed_on in gained:
            self.state.clock = max(self.state.clock, entry.time)
            if passed_on and (self._fresh_bytes < _BALL_BYTES or entry.source == self.source):
                self._fresh.append(entry)
                self._fresh_bytes += entry.size
            if entry.part == entry.parts - 1 and entry.sequence > self.log.sources[entry.source].delivered:
                self._queue.add(entry.key)
        return bool(gained)

    def _on_digest(self, sender: Peer, digest: Digest) -> None:
        sources = self.log.sources
        for source, top, waiting in digest.rows:
            if top > waiting and (state := sources.get(source)) and top - waiting > state.uplinked:
                self.log.edit(source).uplinked = top - waiting
        self._repair.on_digest(sender, digest)

    def _on_holdings(self, sender: Peer, holdings: Holdings) -> None:
        self._replicated = max([self._replicated, *(row[3] for row in holdings.rows if row[0] == self.source)])
        if self.accepting:
            self._repair.on_holdings(sender, holdings)

    # Joining

    def _on_hello(self, sender: Peer, hello: Hello) -> None:
        start = bisect_left(self.log.ids, hello.low)
        ids = self.log.ids[start : start + _WELCOME_ROWS + 1]
        rows = [(source, self.log.sources[source].delivered) for source in ids[:_WELCOME_ROWS]]
        following = ids[-1] if len(ids) > _WELCOME_ROWS else None
        welcome = Welcome(
            sender.source, hello.low, following, rows, self._queue.last, self.state.clock, sender.replaced_another
        )
        self._outbox.append((welcome, [sender.address]))

    def _on_welcome(self, sender: Peer, welcome: Welcome) -> None:
        # Pages may come from different peers and times. Each row is valid alone: it precedes the join.
        for source, delivered in welcome.rows:
            state = self.log.edit(source)
            state.delivered = state.acked = delivered
        self.state.clock = max(self.state.clock, welcome.clock)
        if welcome.low == 0:
            self._queue.last = welcome.last
        self.was_known |= welcome.known
        if welcome.following is None:
            self._finish_join()
        else:
            self._join_low, self._join_until = welcome.following, self.state.round + JOIN_ROUNDS
            self._outbox.append((Hello(self._join_low), [sender.address]))

    def _try_join(self) -> None:
        seeds, waited = self.membership.other_seeds(), self.state.round - self._join_until + JOIN_ROUNDS
        if not seeds or waited >= JOIN_ROUNDS:
            self._finish_join()
        elif waited % _DIGEST_ROUNDS == 1:
            self._outbox.append((Hello(self._join_low), seeds))

    def _finish_join(self) -> None:
        self.state.joined = self._dirty = True
        if contacts := self.membership.contacts():
            self.membership.gossip(contacts, brief=True)
            self._repair.catch_up()

    # Rounds

    def tick(self) -> Outbox:
        """Run one round, and return the messages to send."""
        state = self.state
        state.round += 1
        self._queue.tick()
        if not state.joined:
            self._try_join()
        if state.joined:
            self._spread()
            self._exchange()
            self._deliver()
            if state.round % _TRIM_ROUNDS == 0:
                self._trim()
            if self._dirty or (self.log.changed and state.round - self._committed_round >= _LAZY_COMMIT_ROUNDS):
                self.commit()
        outbox = self._outbox.copy()
        self._outbox.clear()
        return outbox

    def _spread(self) -> None:
        fresh, earlier = self._fresh, self._earlier_balls
        if not fresh and not any(earlier):
            return
        self._fresh, self._fresh_bytes, self._published_bytes = [], 0, 0
        earlier.append(fresh)
        peers = [peer.address for peer in self.membership.live()]
        if len(peers) > 5:
            earlier.clear()
        else:  # A small group has few paths to each member, so it repeats each ball to make up for losses.
            fresh = [entry for ball in list(earlier)[0 if len(peers) <= 2 else -2 :] for entry in ball]
        count = fanout(len(peers) + 1)
        if count < len(peers):
            peers = self._random.sample(peers, count)
        if peers:
            self._outbox.extend((Ball(batch), peers) for batch in pack(fresh))

    def _exchange(self) -> None:
        partner, phase = None, self.state.round + self.source
        if phase % _DIGEST_ROUNDS == 0 and (live := self.membership.live()):
            partner = self._random.choice(live).address
            self.membership.gossip([partner])
        if phase % _PROBE_ROUNDS == 0:
            self.membership.probe()
        if not self.accepting:
            self._repair.abandon()
        self._repair.tick(partner)
        for source, floor, time in self._repair.search():
            self.log.skip(source, floor, time)
            self.state.clock = max(self.state.clock, time)
            if floor > self.log.sources[source].delivered:
                self.counts["missed"] += floor - self.log.sources[source].delivered
                self._record(source, floor, Outcome.MISSED)

    def _deliver(self) -> None:
        # Delivering costs a disk sync, so a steady stream is delivered in every second round.
        if self._queue and self.state.round > self._delivery_round + 1:
            for (_, source, sequence), late in self._queue.release(self._repair.barrier()):
                self._delivery_round = self.state.round
                self.counts["delivered"] += 1
                self.counts["late"] += late
                self._record(source, sequence, Outcome.LATE if late else Outcome.IN_ORDER)

    def _record(self, source: int, last: int, outcome: Outcome) -> None:
        state = self.log.edit(source)
        assert last > state.delivered, "each source is delivered in its order, and once"
        if self.settings.deliver:
            self.state.deliveries += 1
            self._store.add_delivery(Delivery(self.state.deliveries, source, state.delivered + 1, last, outcome))
            self._dirty = True
        else:
            state.acked = last
        state.delivered = last

    def delay_trimming(self) -> None:
        """Keep events a little longer, so that steady trimming does not overtake a reader of the oldest."""
        self._trim_delayed_until = self.state.round + _TRIM_DELAY_ROUNDS

    def _trim(self) -> None:
        # A member that has never reached its group cannot know whether the group has an uplink.
        keep = self.state.uplink or (not self.state.addresses and bool(self.membership.other_seeds()))
        now = self.state.round
        cutoff = now - self.settings.retention_rounds
        if self.used_bytes > 0.9 * self.settings.journal_bytes:  # Retention gives way, an eighth at a time.
            oldest = min((arrived for _, _, arrived in self.log.trimmable(keep)), default=now)
            cutoff = max(cutoff, min(oldest + (now - oldest) // 8, now - _MIN_RETENTION_ROUNDS))
        self.log.trim(cutoff - (_TRIM_DELAY_ROUNDS if now < self._trim_delayed_until else 0), keep)
        self.used_bytes = self._store.used_bytes()

    # The application's side

    def read(self, after: int, limit: int, redelivered_up_to: int) -> list[EdgeEvent | Missed]:
        """Return the first unacknowledged deliveries with a number greater than `after`."""
        found: list[EdgeEvent | Missed] = []
        size = 0
        for number, source, first, last, outcome in self._store.deliveries(after, limit):
            assert number <= self._committed_deliveries, "a delivery is durable before the application sees it"
            again = number <= redelivered_up_to
            if outcome == Outcome.MISSED:
                found.append(Missed(source=source, first=first, last=last, redelivered=again, number=number))
                continue
            place, topic, value, _ = assemble([entry for entry, _ in self._store.entries(source, first - 1, last)])
            late = outcome == Outcome.LATE
            found.append(EdgeEvent(place=place, topic=topic, value=value, late=late, redelivered=again, number=number))
            size += len(value)
            if size >= _READ_BYTES:
                break
        return found

    def ack(self, number: int) -> None:
        """Acknowledge all deliveries up to this number. That is durable within five rounds."""
        for source, last in self._store.delivered_vector(number).items():
            state = self.log.edit(source)
            if state.acked < state.floor:  # These entries were kept across a skip, for the application only.
                self._store.delete_entries(source, 0, min(last, state.floor))
            state.acked = last
        self._store.delete_deliveries(number)

    def seen_vector(self, number: int) -> Vector:
        """Return the vector of the stored events that precede the join or were delivered up to this number."""
        delivered = self._store.delivered_vector(number)
        return {s: min(delivered.get(s, state.acked), state.complete) for s, state in self.log.sources.items()}

    def replay(self, after: Mapping[int, int], until: Vector, limit: int) -> list[StoredEvent]:
        """Return the first events between two vectors, by place."""
        return _first((event for event, _ in self.log.events(after, until)), limit)

    # The gateway's side

    def set_reachable(self, reachable: bool) -> None:
        """Say whether this member can be the gateway."""
        self.membership.candidacy += self.membership.candidacy % 2 != reachable

    @property
    def elected(self) -> bool:
        """Whether this member should act as the gateway."""
        return self.state.joined and self.membership.gateway() == (self.settings.name, self.source)

    def read_for_uplink(self, vector: Mapping[int, int], limit: int) -> list[StoredEvent]:
        """Return the first events beyond the vector that were held long enough and precede all known gaps."""
        if self._dirty:
            self.commit()
        barrier, newest = self._repair.barrier(), self.state.round - UPLINK_HOLD_ROUNDS

        def ripe() -> Iterable[StoredEvent]:
            for event, arrived in self.log.events(vector):
                if arrived > newest or (barrier is not None and event.place > barrier):
                    return
                yield event

        return _first(ripe(), limit)

    def report_checkpoint(self, vector: Mapping[int, int]) -> None:
        """Note that Kafka has these events."""
        for source, last in vector.items():
            if (state := self.log.sources.get(source)) is None or last > state.uplinked:
                self.log.edit(source).uplinked = last


def _first(events: Iterable[StoredEvent], limit: int) -> list[StoredEvent]:
    found, size = [], 0
    for event in events:
        found.append(event)
        size += len(event.value)
        if len(found) >= limit or size >= _READ_BYTES:
            break
    return found
