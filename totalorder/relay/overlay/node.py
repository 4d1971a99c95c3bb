"""One relay's part in the overlay."""

from collections.abc import Sequence
from typing import Any

from totalorder.relay.core.rings import Outcome
from totalorder.relay.core.sources import SpanStore
from totalorder.relay.core.spans import LiveSpan, Span
from totalorder.relay.overlay.clock import LocalClock
from totalorder.relay.overlay.host import Host
from totalorder.relay.overlay.messages import (
    Beat,
    Data,
    GetPeers,
    Join,
    Leave,
    LiveData,
    Message,
    Peer,
    Peers,
    Ping,
    Pong,
    Replaced,
    Want,
)
from totalorder.relay.overlay.pastry import Pastry
from totalorder.relay.overlay.trees import Trees
from totalorder.relay.overlay.tuning import Tuning


class OverlayNode:
    """Supplies a relay's store with trees, from other relays or from Kafka.

    The host calls `tick` at once and then every `tuning.tick_s`. All times are seconds on one monotonic clock. Late
    ticks show the node that its own relay is suspended or overloaded, and it then waits longer for its peers.

    Args:
        me: This relay. To replace another relay, give its id and a greater incarnation.
        order: Identifies the domain and its incarnation.
        seeds: Addresses of relays through which to join.
        store: Receives spans and heartbeats. Like the host, it must not call the node before it returns.
        host: Sends messages and reads Kafka.
        now: The time.
        tuning: Sizes and timeouts.
    """

    def __init__(
        self,
        me: Peer,
        *,
        order: str,
        seeds: Sequence[str],
        store: SpanStore,
        host: Host,
        now: float,
        tuning: Tuning | None = None,
    ) -> None:
        self.me = me
        self.tuning = tuning or Tuning()
        self.pastry: Pastry = Pastry(me, seeds, host, self.tuning, lambda: self.trees.frontier)
        self.trees: Trees = Trees(order, self.pastry, store, host, self.tuning)
        self._store = store
        self._clock = LocalClock(now, self.tuning.tick_s)
        self._routed_version = self.pastry.version

    @property
    def replaced_by(self) -> Peer | None:
        """The later relay that has taken this relay's id. Once there is one, the host should stop this relay."""
        return self.pastry.replaced_by

    def want(self, tree: str, now: float) -> None:
        """Supplies a tree for this relay's clients."""
        self.trees.want(tree, self._clock.advance(now))

    def release(self, tree: str) -> None:
        """Notes that this relay's clients no longer need a tree."""
        self.trees.release(tree)

    def receive(self, sender: Peer, message: Message, now: float) -> None:
        """Handles a message from another relay. A span in it must be well formed."""
        now, pastry, trees = self._clock.advance(now), self.pastry, self.trees
        if not pastry.admit(sender, now):
            return
        match message:
            case Data():
                trees.on_data(sender, message, now)
            case LiveData():
                trees.on_live_data(sender, message.span, now)
            case Ping():
                trees.meter.observe(message.frontier)
                pastry.on_ping(sender, message, now)
            case Pong():
                trees.meter.observe(message.frontier)
                pastry.on_pong(sender, message, now)
            case Beat():
                trees.on_beat(sender, message, now)
            case Want():
                pastry.consider(sender, now)  # a child hears from this relay constantly, so it never pings
                trees.on_want(sender, message, now)
            case Leave():
                trees.on_leave(sender, message)
            case Join():
                pastry.on_join(message)
            case GetPeers():
                pastry.send_peers(sender)
            case Peers():
                pastry.on_peers(sender, message, now)
            case Replaced():
                pastry.on_replaced(message, now)
        self._follow_routes(now)

    def receiving(self, sender: Peer, now: float) -> None:
        """Notes that a long message is still arriving. The sender's pings and heartbeats are queued after it."""
        now = self._clock.advance(now)
        self.pastry.on_progress(sender, now)
        self.trees.on_progress(sender, now)

    def link_down(self, address: str, now: float) -> None:
        """Handles a link that has closed or could not be opened."""
        now = self._clock.advance(now)
        self.pastry.link_down(address, now)
        self.trees.link_down(address)
        self._follow_routes(now)

    def link_drained(self, address: str, now: float) -> None:
        """Handles a link that has room again."""
        self.trees.link_drained(address, self._clock.advance(now))

    def read_span(self, span: Span, now: float, *, oldest: bool = True) -> Outcome:
        """Takes a span that the host has read from Kafka."""
        return self.trees.on_read(span, oldest, self._clock.advance(now))

    def read_live_span(self, span: LiveSpan, now: float) -> Outcome:
        """Takes a live span that the host has read from Kafka."""
        return self.trees.on_read_live(span, self._clock.advance(now))

    def read_beat(self, tree: str, now: float, *, current: bool = True) -> None:
        """Notes that Kafka answers. The host calls this once a second for each tree that it reads."""
        self.trees.on_read_beat(tree, current, self._clock.advance(now))

    def tick(self, now: float) -> None:
        """Handles timeouts."""
        now = self._clock.tick(now)
        self.pastry.tick(now, self._clock.timeout_factor)
        self._follow_routes(now)
        self.trees.tick(now, self._clock.timeout_factor)

    def status(self) -> dict[str, Any]:
        """Returns this relay's peers and its place in each tree, as JSON data."""
        leaves = self.pastry.routing.leaves
        peers = [
            {
                "id": hex_id,
                "address": contact.peer.address,
                "round_trip_ms": round(contact.round_trip_s * 1000, 1),
                "leaf": contact.peer.id in leaves,
            }
            for hex_id, contact in sorted(self.pastry.contacts.items())
        ]
        trees = {}
        for name, tree in self.trees.trees.items():
            ring = self._store.rings.get(name)
            trees[name] = {
                "root": tree.root,
                "depth": tree.depth,
                "parent": tree.parent and tree.parent.peer.address,
                "children": sorted(child.address for child in tree.children),
                "reads_kafka": tree.reading,
                "behind_s": None if ring is None else round(self.trees.meter.lag(ring.high, self._clock.running_s), 2),
            }
        mesh = {"id": self.me.hex_id, "address": self.me.address, "joined": self.pastry.joined, "peers": peers}
        return {"mesh": mesh, "trees": trees}

    def _follow_routes(self, now: float) -> None:
        if self._routed_version != self.pastry.version:
            self._routed_version = self.pastry.version
            self.trees.reroute(now)
