"""Supplies a relay's trees from the mesh."""

import asyncio
import logging
import secrets
import time
from collections.abc import Callable, Mapping
from typing import Any

from totalorder.common.user_input import format_address
from totalorder.errors import Error
from totalorder.relay.core.rings import Outcome
from totalorder.relay.core.sources import SpanStore
from totalorder.relay.core.spans import LiveSpan, Span
from totalorder.relay.mesh.links import Links, bind
from totalorder.relay.mesh.settings import MeshSettings, split_address
from totalorder.relay.mesh.tls import load_contexts
from totalorder.relay.overlay.messages import Data, Message, Peer
from totalorder.relay.overlay.node import OverlayNode
from totalorder.relay.overlay.tuning import Tuning
from totalorder.relay.server.feed import Feed
from totalorder.relay.server.root import RootReader
from totalorder.subscriber.position import add_witness, stamped_witness
from totalorder.subscriber.witness import Witness

_LOG = logging.getLogger("totalorder.relay.mesh")
_LEVELS = {
    "parent chosen": logging.DEBUG,
    "parent left": logging.WARNING,
    "running alone until a relay answers": logging.WARNING,
}


class MeshSource:
    """A `SpanSource` that takes each tree from a parent relay, or from the feed where this relay is the root.

    Args:
        settings: Addresses and certificates.
        feed: Reads the order. It must not be filtered, because other relays rely on its spans.
        tuning: The overlay's sizes and timeouts.

    Attributes:
        on_replaced: Called once when a later relay has taken this relay's id. It should stop the relay.

    Raises:
        SettingsError: The certificates are not usable.
    """

    def __init__(self, settings: MeshSettings, feed: Feed, *, tuning: Tuning | None = None) -> None:
        self.on_replaced: Callable[[], None] = lambda: None
        self._settings, self._feed, self._tuning = settings, feed, tuning
        self._tls = load_contexts(settings.cert, settings.key, settings.ca) if settings.cert and settings.ca else None

    async def start(self, store: SpanStore) -> None:
        """Listens for other relays and starts to join. It does not wait for them."""
        settings, origin = self._settings, await self._feed.open()
        order = f"{origin.domain}/{origin.log}"
        host, port = split_address("--peer-listen", settings.listen)
        listener = bind(host, port)
        address = format_address((host, listener.getsockname()[1]))
        if settings.advertise is not None:
            address = format_address(split_address("--peer-advertise", settings.advertise))
        self.peer = Peer(settings.replaces or secrets.token_hex(16), address, time.time_ns() // 1000)
        """This relay's id and address."""
        self._store, self._origin = store, origin
        self._root = RootReader(self._feed, self, is_live=store.rings.is_live)
        self._node = OverlayNode(
            self.peer,
            order=order,
            seeds=[format_address(split_address("--join", seed)) for seed in settings.join],
            store=store,
            host=self,
            now=time.monotonic(),
            tuning=self._tuning,
        )
        self._links = Links(listener, self._node, order, self._tls)
        self._links.on_message = self._note_witness
        self._ticker = asyncio.create_task(self._keep_ticking())
        _LOG.info("Listening for relays on %s with id %s", address, self.peer.hex_id)

    def want(self, tree: str) -> None:
        """See SpanSource."""
        self._soon(lambda: self._node.want(tree, time.monotonic()))

    def release(self, tree: str) -> None:
        """See SpanSource."""
        self._soon(lambda: self._node.release(tree))

    def status(self) -> Mapping[str, Any]:
        """See SpanSource."""
        status = self._node.status()
        status["mesh"]["problems"] = self._links.problems
        return status

    async def close(self) -> None:
        """See SpanSource."""
        self._ticker.cancel()
        await self._links.close()
        await self._root.close()

    def _note_witness(self, message: Message) -> None:
        if isinstance(message, Data):
            add_witness(self._origin, Witness.parse(message.witness))

    def _soon(self, call: Callable[[], None]) -> None:
        # The server may call while the node is delivering a span to it.
        asyncio.get_running_loop().call_soon(lambda: None if self._ticker.cancelling() else call())

    async def _keep_ticking(self) -> None:
        while (successor := self._node.replaced_by) is None:
            try:
                self._links.tick(time.monotonic())
                self._node.tick(time.monotonic())
            except Exception:  # without ticks, no failure would ever be noticed
                _LOG.exception("Unexpected error in the mesh's timer")
            await asyncio.sleep(self._node.tuning.tick_s)
        _LOG.warning("Stopping: the relay at %s started later and has this relay's id", successor.address)
        self.on_replaced()

    # The node's Host

    def send(self, address: str, message: Message) -> None:
        """See Host."""
        if isinstance(message, Data) and (witness := stamped_witness(self._origin.at(message.span.through))):
            message = Data(message.span, message.oldest, str(witness))
        self._links.send(address, message)

    def has_room(self, address: str) -> bool:
        """See Host."""
        return self._links.has_room(address)

    def start_reading(self, tree: str, after: int | None) -> None:
        """See Host."""
        self._root.read(tree, after)

    def stop_reading(self, tree: str) -> None:
        """See Host."""
        self._root.stop(tree)

    def report(self, event: str, **fields: object) -> None:
        """See Host."""
        details = ", ".join(f"{name}={value!r}" for name, value in fields.items())
        _LOG.log(_LEVELS.get(event, logging.INFO), "%s: %s", event[0].upper() + event[1:], details)

    # The root reader's SpanSink

    def deliver(self, span: Span, *, oldest: bool = False) -> Outcome:
        """See SpanSink."""
        return self._node.read_span(span, time.monotonic(), oldest=oldest)

    def deliver_live(self, span: LiveSpan) -> Outcome:
        """See SpanSink."""
        return self._node.read_live_span(span, time.monotonic())

    def beat(self, tree: str, *, current: bool = True) -> None:
        """See SpanSink."""
        self._node.read_beat(tree, time.monotonic(), current=current)

    def fail(self, tree: str, error: Error) -> None:
        """See SpanSink. Children get no heartbeat meanwhile, so they find another source or the same error."""
        self._store.fail(tree, error)
