"""Follows the events of some trees before their stamps, and delivers a live span for each tree."""

import asyncio
import logging
import time
from contextlib import aclosing

from totalorder.errors import Error
from totalorder.relay.core.rings import Outcome
from totalorder.relay.core.sources import SpanSink
from totalorder.relay.core.spans import WHOLE_DOMAIN, LiveEntry, LiveSpan
from totalorder.relay.server.feed import Feed

_LOG = logging.getLogger("totalorder.relay")
_RETRY_S = 1.0


class LiveRoot:
    """Reads live spans from a feed into a sink. After any problem it starts again at the present.

    That loses nothing, because the rings have every event, and live clients receive them from there meanwhile.
    """

    def __init__(self, feed: Feed, sink: SpanSink) -> None:
        self._feed, self._sink = feed, sink
        self._trees: set[str] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._reported = ""

    def read(self, trees: frozenset[str]) -> None:
        """Read exactly these trees from now on."""
        self._cancel()
        self._trees = set(trees)
        if trees:
            self._tasks.append(asyncio.create_task(self._keep_reading()))

    def stop(self, tree: str) -> None:
        """Deliver nothing more for a tree."""
        self._trees.discard(tree)

    async def close(self) -> None:
        """Stop reading."""
        self._cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _cancel(self) -> None:
        self._tasks = [task for task in self._tasks if task.cancel()]

    async def _keep_reading(self) -> None:
        while self._trees:
            retry_at = time.monotonic() + _RETRY_S
            try:
                await self._follow()
            except Exception as error:
                if str(error) != self._reported:
                    self._reported = str(error)
                    message = "Cannot read live events, so clients wait for the stamps; retrying: %s"
                    _LOG.warning(message, error, exc_info=not isinstance(error, Error))
            await asyncio.sleep(retry_at - time.monotonic())

    async def _follow(self) -> None:
        """Deliver spans until the sink has dropped a tail, which only a new reader can replace."""
        async with aclosing(self._feed.read_live(frozenset(self._trees))) as spans:
            async for span in spans:
                by_tree: dict[str, list[LiveEntry]] = {}
                for entry in span.entries:
                    self._reported = ""
                    by_tree.setdefault(entry.topic, []).append(entry)
                for tree in sorted(self._trees):
                    entries = span.entries if tree == WHOLE_DOMAIN else by_tree.get(tree, ())
                    own = LiveSpan(tree, span.base, span.after, span.through, entries)
                    if tree in self._trees and self._sink.deliver_live(own) is Outcome.GAP:
                        return
