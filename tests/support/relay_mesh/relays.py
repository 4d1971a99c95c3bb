"""Simulated relays and clients around the product's overlay node, rings and views."""

from dataclasses import dataclass, replace
from functools import cache

import msgspec
from relay_mesh.domain import ORIGIN
from relay_mesh.network import WINDOW

from totalorder.relay.core.lanes import Lane, Lead, live_page
from totalorder.relay.core.rings import Outcome, RingStore
from totalorder.relay.core.spans import WHOLE_DOMAIN, LossEntry, Span
from totalorder.relay.core.views import Page, View
from totalorder.relay.live.chunks import LiveChunker
from totalorder.relay.overlay.ids import format_id
from totalorder.relay.overlay.messages import Peer
from totalorder.relay.overlay.node import OverlayNode
from totalorder.subscriber import LivePosition
from totalorder.subscriber.filters import Filter

ORDER = "shop/log"
HISTORY_S = 3.0
"""How far before the present a new root starts."""


class Relay:
    """The host and the store of one overlay node."""

    def __init__(self, sim, node_id, address, seeds):
        self.sim, self.clock, self.address = sim, sim.clock, address
        self.peer = Peer(format_id(node_id), address, len(sim.started))
        self.place = sim.rng.random()
        self.up, self.vanished = True, False
        self.backlog = None
        """While the relay is stalled, the calls that it has yet to handle."""
        self.send_delay, self.kafka_delay, self.kafka_up = 0.0, 0.0, True
        self.tick_delay = 0.0
        self.links, self.cursors, self.sessions, self.events = {}, {}, [], []
        self.rings = RingStore(sim.ring_bytes, is_live=bool(sim.live_share) and sim.rng.random() < sim.live_share)
        self.live_readers, self.lanes = {}, {}
        self.node = OverlayNode(
            self.peer, order=ORDER, seeds=seeds, store=self, host=self, now=self.clock.now, tuning=sim.tuning
        )
        self._beat_at = 0.0
        self.later(0, self._tick)

    def later(self, delay, call, *args):
        self.clock.after(delay, self._call, call, args)

    def _call(self, call, args):
        if self.backlog is not None:
            self.backlog.append((self._call, (call, args)))
        elif self.up:
            call(*args)

    def _tick(self):
        now = self.clock.now
        if self.node.replaced_by is not None:
            self.sim.count["replaced relays that stopped"] += 1
            self.kill()
            return
        self.later(self.node.tuning.tick_s + self.tick_delay, self._tick)
        self.node.tick(now)
        if self.cursors:
            self.poll_kafka()
            if now >= self._beat_at and self.kafka_up:
                self._beat_at = now + 0.99
                for tree in list(self.cursors):
                    self.node.read_beat(tree, now)

    def kill(self, *, vanish=False):
        """Ends the process. If its machine vanishes, no connection is closed and none is refused."""
        self.up, self.vanished = False, vanish
        self.resume()
        if not vanish:
            self.sim.network.close_links_to(self.address)

    def stall(self, seconds):
        if self.backlog is None:
            self.backlog = []
            self.clock.after(seconds, self.resume)

    def resume(self):
        backlog, self.backlog = self.backlog or (), None
        for call, args in backlog:
            call(*args)

    def link_down(self, address):
        self.node.link_down(address, self.clock.now)

    def link_drained(self, address):
        self.node.link_drained(address, self.clock.now)

    # The host

    def send(self, address, message):
        self.sim.network.send(self, address, message)

    def has_room(self, address):
        link = self.sim.network.link(self, address)
        link.blocked = link.spans >= WINDOW
        return not link.blocked

    def start_reading(self, tree, after):
        assert tree not in self.cursors
        if any(tree in relay.cursors for relay in self.sim.live()):
            self.sim.count["second roots"] += 1
        if after is None:
            after = self.sim.domain.position_at(self.clock.now - HISTORY_S)
        # One Reader serves all trees of a root and starts at the least of their positions, so its spans overlap a ring.
        self.cursors[tree] = max(0, after - self.sim.rng.choice((0, 10)))
        self.later(0.05, self.poll_kafka)

    def stop_reading(self, tree):
        del self.cursors[tree]
        self.live_readers.pop(tree, None)

    def report(self, event, **fields):
        self.events.append((self.clock.now, event, fields))
        self.sim.count[f"{event}: {fields['reason']}" if "reason" in fields else event] += 1

    def poll_kafka(self):
        domain, rng = self.sim.domain, self.sim.rng
        end = domain.position_at(self.clock.now - self.kafka_delay)
        for tree, after in list(self.cursors.items()) if self.kafka_up else ():
            if after < end or tree not in self.rings:
                # A Reader that waits for an event stops in the middle of a batch.
                through = max(after, rng.randint(min(after, end), end) if rng.random() < 0.1 else end)
                entries = domain.entries(tree, after, through)
                self.cursors[tree] = through
                self.sim.count["entries read from Kafka"] += len(entries)
                self.node.read_span(Span(tree, after, through, entries), self.clock.now)
            if self.rings.is_live:
                self._poll_live(tree)

    def _poll_live(self, tree):
        domain, now = self.sim.domain, self.clock.now
        # The two Readers of a root are independent, so either may be ahead.
        time = now - self.kafka_delay * self.sim.rng.choice((0, 2))
        after = domain.position_at(now)
        after, chunker = self.live_readers.get(tree) or (after, LiveChunker(after))
        after, span = domain.read_live(tree, chunker, after, time)
        self.live_readers[tree] = after, chunker
        if self.node.read_live_span(msgspec.structs.replace(span, tree=tree), now) is Outcome.GAP:
            del self.live_readers[tree]

    # The store

    def deliver_live(self, span):
        outcome = self.rings.add_live(span)
        self.sim.count[f"live {outcome.name}"] += 1
        for session in self.sessions:
            if session.view.live and span.tree in session.view.trees:
                self.serve(session)
        return outcome

    def deliver(self, span, *, oldest=False):
        outcome = self.rings.add(span, oldest=oldest)
        if outcome is not Outcome.ADVANCED:
            self.sim.count[outcome.name] += 1
        for session in self.sessions:
            if span.tree in session.view.trees:
                self.serve(session)
        return outcome

    def beat(self, tree, *, current=True):
        pass

    # The clients

    def open(self, session):
        self.sessions.append(session)
        for tree in sorted(session.view.trees):
            self.node.want(tree, self.clock.now)
        self.serve(session)

    def close(self, session):
        self.sessions.remove(session)
        for tree in sorted(session.view.trees):
            if not any(tree in other.view.trees for other in self.sessions):
                self.node.release(tree)

    def serve(self, session):
        if session.busy:
            return
        page, lane = session.view.page(self.rings, session.cursor, 4000), None
        if session.view.live:
            lane = self.lanes.setdefault(session.view, Lane(session.view, ORIGIN))
            lane.advance(self.rings, self.sim.lane_events)
        if page is not None or (lane is not None and lane.has_more(session.cursor, session.lead)):
            self._write(session, page, lane)
        elif session.view.needs_replay(self.rings, session.cursor):
            session.busy = True
            self.later(0.2, self._replay, session)

    def _replay(self, session):
        if not self.kafka_up:
            self.later(0.5, self._replay, session)
            return
        domain = self.sim.domain
        through = max(session.cursor, min(domain.position_at(self.clock.now), session.cursor + 60))
        self.sim.count["replays"] += 1
        self._write(session, Page(through, session.view.select(domain.entries(WHOLE_DOMAIN, session.cursor, through))))

    def _write(self, session, page, lane=None):
        page = live_page(page, lane, session.cursor, session.lead)
        session.cursor, session.lead, session.busy = page.through, page.lead, True
        self.later(0.002 + session.client.delay, self._written, session, page)

    def _written(self, session, page):
        if session is session.client.session:
            session.busy = False
            session.client.take(page)
            self.serve(session)


@dataclass(eq=False)
class Session:
    client: "Client"
    relay: Relay
    view: View
    cursor: int
    lead: Lead | None = None
    busy: bool = False


class Client:
    """Resumes at a random relay from its position. `history` has each subscription and what arrived under it.

    `position` is always a g, for the checker. A live client resumes from `live_position` while it has one.
    """

    def __init__(self, sim, topics, above=None, relay=None, *, live=False):
        self.sim, self.position, self.delay = sim, sim.domain.g if relay else 0, 0.0
        self.session, self.history, self.live, self.live_position = None, [], live, None
        self.subscribe(topics, above, relay)

    def subscribe(self, topics, above, relay=None):
        self.history.append((self.position, topics, above, []))
        trees = {WHOLE_DOMAIN} if self.sim.one_tree else topics
        self.view = View(frozenset(trees), frozenset(topics), None if above is None else _filter(above), self.live)
        self.live_position = None  # The relay finds its g in Kafka, because it was issued for another view.
        self.connect(relay)

    def connect(self, relay=None):
        self.disconnect()
        relay = relay or self.sim.rng.choice(self.sim.live())
        self.session, self.moved_at = Session(self, relay, self.view, self.position), self.sim.clock.now
        if self.live_position is not None:
            start = LivePosition.parse(self.live_position)
            lead = Lead(start.window.events, start.window.checksum, start.key, self.live_position)
            self.session = replace(self.session, cursor=start.confirmed.g, lead=lead)
            self.sim.count[f"live positions resumed at a {'live' if relay.rings.is_live else 'plain'} relay"] += 1
        relay.later(0, relay.open, self.session)

    def disconnect(self):
        if self.session is not None:
            self.session.relay.later(0.001, self.session.relay.close, self.session)
        self.session = None

    def take(self, page):
        facts = self.sim.domain.facts
        entries = [*page.stamped, *(msgspec.structs.replace(e, g=facts[e.offset].g) for _, e in page.live)]
        self.live_position, self.moved_at = page.lead and page.lead.position, self.sim.clock.now
        self.position = max(self.position, page.through, *(e.g for e in entries))
        self.sim.count["live deliveries"] += len(page.live)
        self.history[-1][3].extend(
            (e.g, e.topic, e.first_offset, None) if isinstance(e, LossEntry) else (e.g, e.topic, e.offset, e.value)
            for e in entries
        )


@cache
def _filter(above):
    return Filter.parse(f"amount > {above}")
