"""Scribe trees: which relay supplies each tree to this one, and which relays this one supplies.

A relay's parent is always its next hop towards the tree's key. When that changes, the relay keeps its old source, a
parent or Kafka, until the new parent has caught up. A child has a cursor into the ring and no queue.
"""

import math
from bisect import bisect_left
from dataclasses import dataclass, field

from totalorder.relay.core.rings import Outcome, Ring
from totalorder.relay.core.sources import SpanStore
from totalorder.relay.core.spans import LiveSpan, Span
from totalorder.relay.core.tails import Tail
from totalorder.relay.overlay.host import Host
from totalorder.relay.overlay.ids import hash_id
from totalorder.relay.overlay.lag import LagMeter
from totalorder.relay.overlay.messages import Beat, Data, Leave, LiveData, Peer, Want
from totalorder.relay.overlay.pastry import Pastry
from totalorder.relay.overlay.tuning import Tuning


def tree_key(order: str, tree: str) -> int:
    """Returns the key of a tree. `order` identifies the domain and its incarnation."""
    return hash_id(order, tree)


@dataclass(slots=True)
class Child:
    """A relay that this one supplies. It has been sent everything through `cursor`."""

    cursor: int | None
    refreshed_at: float
    needs_beat: bool = True
    is_live: bool = False
    tail: Tail | None = None
    sent_live: LiveSpan | None = None
    """The bounds of the last span that it was sent from `tail`."""


@dataclass(slots=True)
class Uplink:
    """A relay that supplies this one."""

    peer: Peer
    heard_at: float
    """When it last showed that it works. For a new parent this lies in the future, to give it time to start."""
    own_high: int
    """The end of this relay's ring at the last heartbeat. A parent whose next heartbeat reaches it has caught up."""
    reported_high: int | None = None
    requested_at: float = -math.inf
    resend_at: float = -math.inf
    lagging: tuple[float, float] | None = None
    """When the tree was last found lagging under this parent, and by how much."""


@dataclass(slots=True)
class Tree:
    """This relay's part in one tree."""

    name: str
    key: int
    supplied_at: float
    wanted: bool = False
    """Whether this relay's own clients need the tree."""
    parent: Uplink | None = None
    previous: Uplink | None = None
    children: dict[Peer, Child] = field(default_factory=dict)
    reading: bool = False
    avoided: Peer | None = None
    avoided_until: float = -math.inf
    root: str | None = None
    depth: int = 0
    current_at: float = -math.inf
    """When the last heartbeat arrived that found the ring current."""


class Trees:
    """All trees that one relay is part of."""

    def __init__(self, order: str, pastry: Pastry, store: SpanStore, host: Host, tuning: Tuning) -> None:
        self.trees: dict[str, Tree] = {}
        self.meter = LagMeter()
        self.frontier = 0
        """The furthest position that any ring of this relay has reached."""
        self._order, self._pastry, self._store, self._host, self._tuning = order, pastry, store, host, tuning
        self._rings = store.rings

    def want(self, name: str, now: float) -> None:
        """Joins a tree for this relay's clients."""
        tree = self.trees.get(name) or self._join(name, now)
        tree.wanted = True
        if self._is_current(tree, now):
            self._store.beat(name, current=True)

    def release(self, name: str) -> None:
        """Leaves a tree unless children need it."""
        if tree := self.trees.get(name):
            tree.wanted = False
            self._prune(tree)

    def reroute(self, now: float) -> None:
        """Moves every tree to its present next hop."""
        for tree in self.trees.values():
            self._route(tree, now)

    def on_want(self, sender: Peer, want: Want, now: float) -> None:
        """Adds or refreshes a child. The request goes further only if this relay is not yet in the tree."""
        tree = self.trees.get(want.tree)
        if tree is None:
            if len(self.trees) >= self._tuning.max_trees:
                return
            tree = self._join(want.tree, now)
        child = tree.children.get(sender)
        if child is not None and want.refresh:
            child.refreshed_at = now
        else:
            child = tree.children[sender] = Child(want.after, now, is_live=want.live)
            self._push(tree, sender, child, now)

    def on_leave(self, sender: Peer, leave: Leave) -> None:
        """Removes a child."""
        if tree := self.trees.get(leave.tree):
            tree.children.pop(sender, None)
            self._prune(tree)

    def on_data(self, sender: Peer, data: Data, now: float) -> None:
        """Takes a span from a parent."""
        if (found := self._uplink(sender, data.span.tree)) is None:
            return
        tree, uplink = found
        # A former parent that has fallen out of step must not make the ring discard its history.
        outcome = self._deliver(tree, data.span, data.oldest and uplink is tree.parent, now)
        if outcome is Outcome.GAP:
            self._request_again(tree, uplink, now)
        elif outcome is not Outcome.KNOWN:
            uplink.heard_at = max(uplink.heard_at, now)

    def on_live_data(self, sender: Peer, span: LiveSpan, now: float) -> None:
        """Takes a live span. A tail has one source at a time, because two would keep restarting it."""
        if (found := self._uplink(sender, span.tree)) is None or not self._rings.is_live:
            return
        tree, uplink = found
        if uplink is tree.parent and not tree.reading and self._deliver_live(tree, span, now) is Outcome.GAP:
            self._request_again(tree, uplink, now)

    def on_read_live(self, span: LiveSpan, now: float) -> Outcome:
        """Takes a live span from Kafka."""
        tree = self.trees.get(span.tree)
        return Outcome.KNOWN if tree is None else self._deliver_live(tree, span, now)

    def on_beat(self, sender: Peer, beat: Beat, now: float) -> None:
        """Takes a heartbeat from a parent, and ends a handover if that parent has caught up."""
        if (found := self._uplink(sender, beat.tree)) is None:
            return
        tree, uplink = found
        high = self._high(tree)
        if high is None or high < beat.sent:
            self._request_again(tree, uplink, now)
            return
        if high >= beat.high:  # otherwise only the spans that are still to come show that the parent works
            tree.supplied_at = now
            uplink.heard_at = max(uplink.heard_at, now)
        caught_up = beat.current and beat.high >= uplink.own_high
        current = caught_up and high >= min(beat.high, uplink.reported_high or beat.high)
        uplink.own_high, uplink.reported_high = high, beat.high
        if current and uplink is tree.parent and self.meter.lag(beat.high, now) < self._tuning.slow_s:
            self._drop_previous(tree)
            self._stop_reading(tree)
        self._beat(tree, beat.root, min(beat.depth + 1, 255), current, now)

    def on_progress(self, sender: Peer, now: float) -> None:
        """Takes a busy link as a parent's heartbeat. A tree that gets nothing from it is still found to be slow."""
        for tree in self.trees.values():
            for uplink in (tree.parent, tree.previous):
                if uplink is not None and uplink.peer == sender:
                    uplink.heard_at = max(uplink.heard_at, now)
                    if tree.name in self._rings:  # without a ring, no lag is measured
                        tree.supplied_at = max(tree.supplied_at, now)

    def on_read(self, span: Span, oldest: bool, now: float) -> Outcome:
        """Takes a span from Kafka."""
        tree = self.trees.get(span.tree)
        return Outcome.KNOWN if tree is None else self._deliver(tree, span, oldest, now)

    def on_read_beat(self, name: str, current: bool, now: float) -> None:
        """Starts a heartbeat, because Kafka answers."""
        tree = self.trees.get(name)
        if tree is not None and tree.reading:
            tree.supplied_at = now
            self._beat(tree, self._pastry.me.hex_id, 0, current, now)

    def link_drained(self, address: str, now: float) -> None:
        """Continues sending to the children at an address. Those that are furthest behind go first."""
        waiting = [
            (tree, peer, child)
            for tree in self.trees.values()
            for peer, child in tree.children.items()
            if peer.address == address
        ]
        for tree, peer, child in sorted(waiting, key=lambda each: each[2].cursor or 0):
            self._push(tree, peer, child, now)

    def link_down(self, address: str) -> None:
        """Removes the children at an address to which the link has failed."""
        for tree in list(self.trees.values()):
            tree.children = {peer: child for peer, child in tree.children.items() if peer.address != address}
            self._prune(tree)

    def tick(self, now: float, timeout_factor: float) -> None:
        """Expires children, refreshes requests, and replaces sources that are silent or slow."""
        tuning = self._tuning
        expired_before = now - tuning.child_timeout_s * timeout_factor
        self.meter.observe(self.frontier)
        self.meter.sample(now)
        for tree in list(self.trees.values()):
            for peer in [peer for peer, child in tree.children.items() if child.refreshed_at < expired_before]:
                del tree.children[peer]
            if self._prune(tree):
                continue
            if tree.avoided is not None and now >= tree.avoided_until:
                tree.avoided = None
                self._route(tree, now)
            extra_s = tuning.level_s * max(0, tree.depth - 1)
            if tree.parent is not None:
                self._check_parent(tree, tree.parent, extra_s, timeout_factor, now)
            if now - tree.supplied_at > tuning.fallback_s * timeout_factor + extra_s:
                self._start_reading(tree, "no heartbeat")
            for uplink in (tree.parent, tree.previous):
                if uplink is not None and now - uplink.requested_at >= tuning.refresh_s:
                    self._request(tree, uplink, now, refresh=True)

    def _join(self, name: str, now: float) -> Tree:
        # The root of a new tree must first find its start in Kafka. Its children get no further by all doing the same.
        tree = self.trees[name] = Tree(name, tree_key(self._order, name), supplied_at=now + self._tuning.fallback_s)
        self._route(tree, now)
        return tree

    def _prune(self, tree: Tree) -> bool:
        if tree.wanted or tree.children:
            return False
        self._drop_previous(tree)
        if tree.parent is not None:
            self._host.send(tree.parent.peer.address, Leave(tree.name))
        self._stop_reading(tree)
        self._rings.drop(tree.name)
        del self.trees[tree.name]
        return True

    def _route(self, tree: Tree, now: float) -> None:
        if tree.avoided is not None and not self._pastry.knows(tree.avoided):
            tree.avoided = None
        hop = self._pastry.next_hop(tree.key, () if tree.avoided is None else (tree.avoided.id,))
        old = tree.parent
        if hop != (old and old.peer):
            if tree.previous is not None and tree.previous.peer == hop:
                tree.previous = None
            if old is not None and tree.previous is None:
                tree.previous = old
            elif old is not None:
                self._host.send(old.peer.address, Leave(tree.name))
            tree.parent = None
            if hop is not None:
                tree.parent = Uplink(hop, now + self._tuning.beat_timeout_s, self._high(tree) or 0)
                self._request(tree, tree.parent, now)
                self._host.report("parent chosen", tree=tree.name, parent=hop.address)
        if hop is None and self._pastry.joined:
            self._start_reading(tree, "root")

    def _check_parent(self, tree: Tree, parent: Uplink, extra_s: float, timeout_factor: float, now: float) -> None:
        tuning, high = self._tuning, self._high(tree)
        lag = 0.0 if high is None else self.meter.lag(high, now) / timeout_factor
        if now - parent.heard_at > tuning.beat_timeout_s * timeout_factor + extra_s:
            self._avoid(tree, parent.peer, "no heartbeat", now)
        if lag < tuning.slow_s or now < parent.heard_at:
            parent.lagging = None
        elif parent.lagging is None:
            parent.lagging = now, lag
        elif now - parent.lagging[0] >= tuning.slow_s * timeout_factor + extra_s:
            gaining, parent.lagging = lag < parent.lagging[1] - tuning.tick_s, (now, lag)
            if not gaining and not self._avoid(tree, parent.peer, "slow", now) and lag > tuning.stuck_s:
                self._start_reading(tree, "slow")

    def _avoid(self, tree: Tree, parent: Peer, reason: str, now: float) -> bool:
        """Routes around one parent at a time, so that a fault in Kafka does not make every relay a root."""
        if tree.avoided is not None:
            return False
        tree.avoided, tree.avoided_until = parent, now + self._tuning.avoid_s
        self._host.report("parent left", tree=tree.name, parent=parent.address, reason=reason)
        self._route(tree, now)
        return True

    def _drop_previous(self, tree: Tree) -> None:
        if tree.previous is not None:
            self._host.send(tree.previous.peer.address, Leave(tree.name))
            tree.previous = None

    def _start_reading(self, tree: Tree, reason: str) -> None:
        if not tree.reading:
            tree.reading = True
            self._host.start_reading(tree.name, self._high(tree))
            self._host.report("reading Kafka", tree=tree.name, reason=reason)

    def _stop_reading(self, tree: Tree) -> None:
        if tree.reading:
            tree.reading = False
            self._host.stop_reading(tree.name)
            self._host.report("stopped reading Kafka", tree=tree.name)

    def _request(self, tree: Tree, uplink: Uplink, now: float, *, refresh: bool = False) -> None:
        uplink.requested_at = now
        self._host.send(uplink.peer.address, Want(tree.name, self._high(tree), refresh, self._rings.is_live))

    def _request_again(self, tree: Tree, uplink: Uplink, now: float) -> None:
        # All spans that follow a lost one leave a gap, and one request serves them all.
        if now >= uplink.resend_at:
            uplink.resend_at = now + self._tuning.ping_s
            self._request(tree, uplink, now)

    def _uplink(self, sender: Peer, name: str) -> tuple[Tree, Uplink] | None:
        """Returns the tree and the uplink of a message. A sender that is not a parent gets a `Leave`."""
        if tree := self.trees.get(name):
            for uplink in (tree.parent, tree.previous):
                if uplink is not None and uplink.peer == sender:
                    return tree, uplink
        self._host.send(sender.address, Leave(name))
        return None

    def _high(self, tree: Tree) -> int | None:
        ring = self._rings.get(tree.name)
        return None if ring is None else ring.high

    def _is_current(self, tree: Tree, now: float) -> bool:
        return now - tree.current_at < self._tuning.beat_timeout_s

    def _deliver(self, tree: Tree, span: Span, oldest: bool, now: float) -> Outcome:
        outcome = self._store.deliver(span, oldest=oldest)
        if outcome is Outcome.ADVANCED or outcome is Outcome.RESTARTED:
            tree.supplied_at = now
            self.frontier = max(self.frontier, span.through)
            for peer, child in tree.children.items():
                self._push(tree, peer, child, now)
        return outcome

    def _deliver_live(self, tree: Tree, span: LiveSpan, now: float) -> Outcome:
        outcome = self._store.deliver_live(span)
        if outcome is Outcome.ADVANCED:
            for peer, child in tree.children.items():
                self._push(tree, peer, child, now)
        return outcome

    def _push(self, tree: Tree, peer: Peer, child: Child, now: float) -> None:
        ring = self._rings.get(tree.name)
        if ring is None:
            return
        while child.cursor is None or child.cursor < ring.high:
            if not self._host.has_room(peer.address):
                return
            span = ring.span(self._history(ring) if child.cursor is None else child.cursor, self._tuning.page_bytes)
            child.cursor = span.through
            self._host.send(peer.address, Data(span, span.after == ring.low))
        if child.needs_beat and self._is_current(tree, now):
            self._send_beat(tree, ring, peer, child, current=True)
        if child.is_live and (tail := self._rings.tails.get(tree.name)) is not None:
            self._push_tail(tree, tail, peer, child)

    def _push_tail(self, tree: Tree, tail: Tail, peer: Peer, child: Child) -> None:
        if child.tail is not tail or (child.sent_live is not None and not tail.has(child.sent_live.through)):
            child.tail, child.sent_live = tail, None
        while (child.sent_live is None or child.sent_live.through < tail.through) and self._host.has_room(peer.address):
            span = tail.span(tree.name, child.sent_live, self._tuning.page_bytes)
            child.sent_live = LiveSpan(span.tree, span.base, span.after, span.through)
            self._host.send(peer.address, LiveData(span))

    def _history(self, ring: Ring) -> int:
        """Returns the position from which a child without a ring is supplied."""
        limit, positions = self._tuning.history_bytes, range(ring.low, ring.high)
        return ring.low + bisect_left(positions, True, key=lambda after: ring.reach(after, limit) == ring.high)

    def _beat(self, tree: Tree, root: str, depth: int, current: bool, now: float) -> None:
        if current:
            tree.current_at = now
            if depth == 0 and tree.parent is None:
                self._drop_previous(tree)
        elif self._is_current(tree, now):
            return  # the old source still supplies the tree while the new one catches up
        tree.root, tree.depth = root, depth
        self._store.beat(tree.name, current=current)
        if (ring := self._rings.get(tree.name)) is not None:
            for peer, child in tree.children.items():
                self._send_beat(tree, ring, peer, child, current=current)

    def _send_beat(self, tree: Tree, ring: Ring, peer: Peer, child: Child, *, current: bool) -> None:
        if tree.root is not None and child.cursor is not None:
            child.needs_beat = child.needs_beat and not (current and child.cursor >= ring.high)
            self._host.send(peer.address, Beat(tree.name, tree.root, tree.depth, ring.high, child.cursor, current))
