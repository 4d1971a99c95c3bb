"""Builds an overlay with the relay's own join protocol, to check the directly filled tables against it."""

from functools import partial

import numpy as np

from totalorder.bench.scribe.overlay import Overlay
from totalorder.bench.simulation import Clock, NodeAdapter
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
                store=(adapter := NodeAdapter(partial(self.send, number), history_bytes=0)),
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

    def send(self, source: int, address: str, message: Message) -> None:
        """Deliver a message after the delay between the two nodes."""
        target = int(address)
        self.clock.at(self.clock.now + self._delay_ms[source][target], partial(self._arrive, source, target, message))

    def _arrive(self, source: int, target: int, message: Message) -> None:
        self.nodes[target].receive(self.nodes[source].me, message, self.clock.now / 1_000)

    def _tick(self, node: OverlayNode) -> None:
        node.tick(self.clock.now / 1_000)
