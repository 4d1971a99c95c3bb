"""The interface between a relay's server and its source of spans: Kafka, an upstream relay or a mesh of relays.

All methods are called on the event loop's thread. Only `start` and `close` may wait.
"""

from collections.abc import Mapping
from typing import Any, Protocol

from totalorder.errors import Error
from totalorder.relay.core.rings import Outcome, RingStore
from totalorder.relay.core.spans import LiveSpan, Span


class SpanSink(Protocol):
    """Receives spans from a source."""

    def deliver(self, span: Span, *, oldest: bool = False) -> Outcome:
        """Add a span to the rings, as `RingStore.add` does, and serve the clients that wait for it."""

    def deliver_live(self, span: LiveSpan) -> Outcome:
        """Add a live span to the tails, as `RingStore.add_live` does, and serve the live clients that wait for it."""

    def beat(self, tree: str, *, current: bool = True) -> None:
        """Report that the path from Kafka to this tree works. A source calls this about once a second.

        Args:
            tree: The tree.
            current: False while the ring is still catching up. Clients that start at "now" wait until it is true.
        """

    def fail(self, tree: str, error: Error) -> None:
        """Report an error that retrying does not fix. The clients of the tree are disconnected with it."""


class SpanStore(SpanSink, Protocol):
    """The server as its source sees it."""

    @property
    def rings(self) -> RingStore:
        """The rings. A source may read them and drop those that nobody needs."""


class SpanSource(Protocol):
    """Supplies the trees that the server needs."""

    async def start(self, store: SpanStore) -> None:
        """Start supplying `store`."""

    def want(self, tree: str) -> None:
        """Supply a tree from the `high` of its ring or, if it has no ring, from shortly before the present."""

    def release(self, tree: str) -> None:
        """Note that no client needs a tree any longer. The source drops the ring unless it needs it itself."""

    def status(self) -> Mapping[str, Any]:
        """Return JSON data for `relay status`. The keys under "trees" are merged into the server's tree table."""

    async def close(self) -> None:
        """Stop and release all resources."""
