"""Follows the present of a changing set of trees with one feed reader, and delivers a span for each tree."""

import asyncio
import logging
import time
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

from totalorder.errors import BrokerUnavailable, Error, EventsLost, SettingsError
from totalorder.relay.core.errors import DomainRecreated, RelayUnavailable
from totalorder.relay.core.sources import SpanSink, SpanStore
from totalorder.relay.core.spans import WHOLE_DOMAIN, Entry, Span
from totalorder.relay.live.root import LiveRoot
from totalorder.relay.server.feed import Chunk, Feed, locate

HISTORY_S = 30
"""A tree without a position starts this long before the present, so that the clients of a dead relay need no replay."""

_LOG = logging.getLogger("totalorder.relay")
_BEAT_S = 0.5
_RETRY_S = 1.0
_GATHER_S = 0.02


@dataclass(eq=False)
class _Run:
    """One reader of the feed, for a fixed set of trees."""

    trees: set[str]
    task: "asyncio.Task[None]" = field(init=False)
    started: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the first chunk has arrived or the first attempt has failed."""
    present: int | None = None
    """The end of the order when the run started."""
    beat_at: float = 0.0


class RootReader:
    """Reads trees from a feed into a sink.

    A reader cannot change its topics. When the set of trees changes, a second reader starts at the least position
    and replaces the first once it has caught up, so that the trees that were already flowing do not pause.
    With `is_live`, another reader supplies the tails of the same trees.
    """

    def __init__(self, feed: Feed, sink: SpanSink, *, is_live: bool = False) -> None:
        self._feed, self._sink = feed, sink
        self._live = LiveRoot(feed, sink) if is_live else None
        self._positions: dict[str, int | None] = {}
        self._runs: list[_Run] = []
        self._changed = asyncio.Event()
        self._supervisor: asyncio.Task[None] | None = None

    @property
    def trees(self) -> frozenset[str]:
        """The trees that are being read."""
        return frozenset(self._positions)

    def read(self, tree: str, after: int | None = None) -> None:
        """Start reading a tree after a position, or HISTORY_S before the present. A tree that is read is unchanged."""
        if tree not in self._positions:
            self._positions[tree] = after
            self._changed.set()
            self._supervisor = self._supervisor or asyncio.create_task(self._supervise())

    def stop(self, tree: str) -> None:
        """Stop reading a tree. The sink receives nothing more for it."""
        if tree in self._positions:
            del self._positions[tree]
            for run in self._runs:
                run.trees.discard(tree)
            if self._live is not None:
                self._live.stop(tree)
            self._changed.set()

    async def close(self) -> None:
        """Stop reading."""
        tasks = [run.task for run in self._runs] + ([self._supervisor] if self._supervisor else [])
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._live is not None:
            await self._live.close()

    async def _supervise(self) -> None:
        while True:
            await self._changed.wait()
            await asyncio.sleep(_GATHER_S)
            self._changed.clear()
            self._cancel([run for index, run in enumerate(self._runs) if index or not run.trees])
            if self._live is not None:
                self._live.read(self.trees)
            if self._positions:
                run = _Run(set(self._positions))
                run.task = asyncio.create_task(self._keep_reading(run))
                self._runs.append(run)
                await run.started.wait()

    def _cancel(self, runs: Sequence[_Run]) -> None:
        for run in runs:
            run.task.cancel()
            self._runs.remove(run)

    async def _keep_reading(self, run: _Run) -> None:
        reported = ""
        while run.trees:
            beat_at = run.beat_at
            try:
                await self._read(run)
            except (BrokerUnavailable, RelayUnavailable) as error:
                problem: Error = error
            except Exception as error:
                problem = error if isinstance(error, Error) else Error(f"Reading failed: {error!r}")
                if problem is not error:
                    _LOG.exception("Unexpected error while reading the order")
                for tree in sorted(run.trees):
                    self._sink.fail(tree, problem)
                if isinstance(problem, DomainRecreated):
                    break
            else:
                break
            if str(problem) != reported or run.beat_at != beat_at:
                reported = str(problem)
                _LOG.warning("Cannot read the order, retrying: %s", problem)
            run.started.set()
            await asyncio.sleep(_RETRY_S)
        run.started.set()

    async def _read(self, run: _Run) -> None:
        trees = frozenset(run.trees)
        positions = [self._positions[tree] for tree in trees]
        starts = [position for position in positions if position is not None]
        run.present = None
        present = asyncio.create_task(locate(self._feed, trees, "now"))
        try:
            if None in positions:
                starts.append(await self._recent(trees, await present))
            try:
                await self._follow(run, trees, min(starts), present)
            except (EventsLost, SettingsError) as error:
                # The rings restart. Clients whose cursors are earlier go to a replay, which refuses them.
                start = await self._recent(trees, await locate(self._feed, trees, "now"))
                if start == min(starts):
                    raise
                _LOG.warning("Cannot continue from the last position, restarting at g %d: %s", start, error.what)
                await self._follow(run, trees, start, present)
        finally:
            if not present.cancel() and not present.cancelled():
                present.exception()  # Marks it as retrieved.

    async def _recent(self, trees: frozenset[str], present: int) -> int:
        try:
            return await locate(self._feed, trees, datetime.now(UTC) - timedelta(seconds=HISTORY_S))
        except EventsLost, SettingsError:
            return present

    async def _follow(self, run: _Run, trees: frozenset[str], start: int, present: "asyncio.Task[int]") -> None:
        async with aclosing(self._feed.read(trees, start)) as chunks:
            async for chunk in chunks:
                if not run.trees:
                    return
                run.started.set()
                self._deliver(run, chunk)
                if run.present is None and present.done():
                    run.present = present.result()
                current = run.present is not None and chunk.through >= run.present
                if current and run is self._runs[-1]:
                    self._replace_older(run, chunk.through)
                if chunk.reachable and time.monotonic() - run.beat_at >= _BEAT_S:
                    run.beat_at = time.monotonic() if current else time.monotonic() - _BEAT_S * 0.8
                    self._beat(run, current=current and not chunk.lagging)

    def _replace_older(self, run: _Run, through: int) -> None:
        if all((self._positions[tree] or 0) <= through for tree in run.trees):
            self._cancel(self._runs[:-1])

    def _beat(self, run: _Run, *, current: bool) -> None:
        # While a new run catches up, the older run reports on the trees that it still supplies.
        older = self._runs[0].trees if run is not self._runs[0] and not current else set()
        for tree in sorted(run.trees - older):
            if tree in run.trees:
                self._sink.beat(tree, current=current)

    def _deliver(self, run: _Run, chunk: Chunk) -> None:
        by_tree: dict[str, list[Entry]] = {tree: [] for tree in run.trees}
        for entry in chunk.entries:
            if entry.topic is None:
                for entries in by_tree.values():
                    entries.append(entry)
            elif entry.topic in by_tree:
                by_tree[entry.topic].append(entry)
        if WHOLE_DOMAIN in by_tree:
            by_tree[WHOLE_DOMAIN] = list(chunk.entries)
        for tree, entries in sorted(by_tree.items()):
            if tree not in run.trees:  # The sink has stopped it meanwhile.
                continue
            position = self._positions[tree]
            if position is None or chunk.through > position or (chunk.after == position and not run.beat_at):
                self._positions[tree] = chunk.through
                self._sink.deliver(Span(tree, chunk.after, chunk.through, entries), oldest=True)


class FeedSource:
    """The source of a relay that has no peers: it reads every tree from its own feed."""

    def __init__(self, feed: Feed) -> None:
        self._feed = feed

    async def start(self, store: SpanStore) -> None:
        """See SpanSource."""
        self._store, self._root = store, RootReader(self._feed, store, is_live=store.rings.is_live)

    def want(self, tree: str) -> None:
        """See SpanSource."""
        ring = self._store.rings.get(tree)
        self._root.read(tree, None if ring is None else ring.high)

    def release(self, tree: str) -> None:
        """See SpanSource."""
        self._root.stop(tree)
        self._store.rings.drop(tree)

    def status(self) -> Mapping[str, Any]:
        """See SpanSource."""
        return {}

    async def close(self) -> None:
        """See SpanSource."""
        await self._root.close()
