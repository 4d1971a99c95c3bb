"""Builds an overlay with the relay's own join protocol, to check the directly filled tables against it."""

from functools import partial

import numpy as np

from totalorder.bench.replication.network import Clock
from totalorder.bench.scribe.overlay import Overlay
from totalorder.errors import Error
from totalorder.relay.core.rings import Outcome, RingStore
from totalorder.relay.core.spans import LiveSpan, Span
from totalorder.relay.overlay.ids import format_id
from totalorder.relay.overlay.messages import Message, Peer
from totalorder.relay.overlay.node import OverlayNode

ORDER = "bench"
_JOIN_INTERVAL_MS = 50.0
_SETTLE_MS = 15_000.0


class JoinedNetwork:
    """An `OverlayNode` for each node of an overlay, exchanging messages with the delays of the topology."""

    def __init__(self, overlay: Overlay) -> None:
        self.clock = Clock()
        self.nodes: dict[int, OverlayNode] = {}
        self._overlay = overlay
        everyone = np.arange(len(overlay))
        self._delay_ms = overlay.delay(everyone[:, None], everyone[None, :]).tolist()

    def join_all(self, rng: np.random.Generator) -> None:
        """Join the nodes in random order, each through a random earlier one, and give the overlay their states."""
        order = rng.permutation(len(self._overlay)).tolist()
        for count, number in enumerate(order):
            node = self.nodes[number] = OverlayNode(
                Peer(format_id(self._overlay.ids[number]), str(number)),
                order=ORDER,
                seeds=[str(order[rng.integers(count)])] if count else [],
                store=(adapter := _Adapter(self, number)),
                host=adapter,
                now=self.clock.now / 1_000,
            )
            self._overlay.states[number] = node.pastry.routing
            self.clock.every(1_000 * node.tuning.tick_s, partial(self._tick, node))
            self.run(_JOIN_INTERVAL_MS)
        self.run(_SETTLE_MS)

    def run(self, duration_ms: float) -> None:
        """Let virtual time pass."""
        end_ms = self.clock.now + duration_ms
        self.clock.at(end_ms, lambda: None)
        self.clock.run(until=lambda: self.clock.now >= end_ms)

    def send(self, source: int, target: int, message: Message) -> None:
        """Deliver a message after the delay between the two nodes."""
        self.clock.at(self.clock.now + self._delay_ms[source][target], partial(self._arrive, source, target, message))

    def _arrive(self, source: int, target: int, message: Message) -> None:
        self.nodes[target].receive(self.nodes[source].me, message, self.clock.now / 1_000)

    def _tick(self, node: OverlayNode) -> None:
        node.tick(self.clock.now / 1_000)


class _Adapter:
    """The host and the store of a node in a network that carries no events."""

    def __init__(self, network: JoinedNetwork, number: int) -> None:
        self.rings = RingStore(0)
        self._network, self._number = network, number

    def send(self, address: str, message: Message) -> None:
        self._network.send(self._number, int(address), message)

    def has_room(self, address: str) -> bool:  # noqa: ARG002
        return True

    def start_reading(self, tree: str, after: int | None) -> None:
        pass

    def stop_reading(self, tree: str) -> None:
        pass

    def report(self, event: str, **fields: object) -> None:
        pass

    def deliver(self, span: Span, *, oldest: bool = False) -> Outcome:
        return self.rings.add(span, oldest=oldest)

    def deliver_live(self, span: LiveSpan) -> Outcome:
        return self.rings.add_live(span)

    def beat(self, tree: str, *, current: bool = True) -> None:
        pass

    def fail(self, tree: str, error: Error) -> None:  # noqa: ARG002
        raise error
