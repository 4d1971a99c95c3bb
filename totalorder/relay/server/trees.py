"""The server's side of the source interface: the rings, the trees that clients need, and how far each tree lags."""

import asyncio
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from totalorder.errors import Error
from totalorder.relay.core.rings import Outcome, RingStore
from totalorder.relay.core.sources import SpanSource
from totalorder.relay.core.spans import LiveSpan, Span

LAG_S = 3
"""A tree counts as lagging when its source has not reported it as current for this long."""


@dataclass(slots=True)
class _Tree:
    current_at: float
    advanced_at: float
    was_current: bool = False
    users: int = 0
    unused_at: float = 0.0
    failure: Error | None = None


class TreeTable:
    """Implements SpanStore, and asks the source for the trees that are in use."""

    def __init__(self, source: SpanSource, *, max_bytes: int, linger_s: float, is_live: bool = False) -> None:
        self.rings = RingStore(max_bytes, is_live=is_live)
        self.highest = 0
        """The highest g that is known to exist."""
        self.on_advance: Callable[[str], None] = lambda _: None
        self.on_live_advance: Callable[[str], None] = lambda _: None
        self.on_failure: Callable[[str, Error], None] = lambda _tree, _error: None
        self._source, self._linger_s = source, linger_s
        self._trees: dict[str, _Tree] = {}
        self._changed = asyncio.Event()

    def deliver(self, span: Span, *, oldest: bool = False) -> Outcome:
        """See SpanSink."""
        outcome = self.rings.add(span, oldest=oldest)
        if outcome in (Outcome.ADVANCED, Outcome.RESTARTED):
            self.highest = max(self.highest, span.through)
            if (tree := self._trees.get(span.tree)) is not None:
                tree.advanced_at = time.monotonic()
                self.on_advance(span.tree)
                self._notify()
        return outcome

    def deliver_live(self, span: LiveSpan) -> Outcome:
        """See SpanSink."""
        outcome = self.rings.add_live(span)
        if outcome is Outcome.ADVANCED and span.tree in self._trees:
            self.on_live_advance(span.tree)
            self._notify()
        return outcome

    def beat(self, tree: str, *, current: bool = True) -> None:
        """See SpanSink."""
        if current and (state := self._trees.get(tree)) is not None:
            state.current_at, state.was_current, state.failure = time.monotonic(), True, None
            self._notify()

    def fail(self, tree: str, error: Error) -> None:
        """See SpanSink."""
        if (state := self._trees.get(tree)) is not None:
            state.failure = error
        self.on_failure(tree, error)
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def changed(self) -> None:
        """Wait for the next change of any tree."""
        await self._changed.wait()

    async def wait_for(self, condition: Callable[[], bool]) -> None:
        """Wait until a condition on the trees holds."""
        while not condition():
            await self._changed.wait()

    def acquire(self, trees: Iterable[str]) -> None:
        """Count one more user of each tree."""
        for name in trees:
            is_new, now = name not in self._trees, time.monotonic()
            self._trees.setdefault(name, _Tree(now, now)).users += 1
            if is_new:
                self._source.want(name)

    def release(self, trees: Iterable[str]) -> None:
        """Count one user fewer for each tree."""
        for name in trees:
            tree = self._trees[name]
            tree.users, tree.unused_at = tree.users - 1, time.monotonic()

    def tick(self, now: float) -> None:
        """Return the trees that have had no user for `linger_s` to the source."""
        for name, tree in list(self._trees.items()):
            if not tree.users and now - tree.unused_at >= self._linger_s:
                del self._trees[name]
                self._source.release(name)

    def are_ready(self, trees: Iterable[str]) -> bool:
        """Return whether each of these acquired trees has a ring that has reached the present at least once."""
        return all(name in self.rings and self._trees[name].was_current for name in trees)

    def failure(self, trees: Iterable[str] | None = None) -> Error | None:
        """Return the error of one of these acquired trees, or of any tree."""
        states = self._trees.values() if trees is None else (self._trees[name] for name in trees)
        return next((state.failure for state in states if state.failure is not None), None)

    def lag_s(self, now: float, trees: Iterable[str] | None = None) -> int:
        """Return for how many seconds the slowest of these trees, or of all, has not been current; 0 below LAG_S."""
        states = self._trees.values() if trees is None else (self._trees[name] for name in trees)
        lag_s = int(now - min((state.current_at for state in states), default=now))
        return lag_s if lag_s >= LAG_S else 0

    def idle_s(self, now: float) -> int:
        """Return for how many seconds no tree has advanced. The domain is idle, or the job is down."""
        return int(now - max((tree.advanced_at for tree in self._trees.values()), default=now))

    def status(self, now: float) -> dict[str, dict[str, Any]]:
        """Return the state of each tree for `relay status`."""
        status: dict[str, dict[str, Any]] = {name: {} for name in sorted({*self._trees, *self.rings})}
        for name, ring in self.rings.items():
            status[name] |= {"low": ring.low, "high": ring.high, "events": len(ring), "bytes": ring.size}
            if self.rings.is_live:
                tail = self.rings.tails.get(name)
                status[name] |= {"live": tail is not None, "unconfirmed": 0 if tail is None else tail.unconfirmed}
        for name, tree in self._trees.items():
            status[name] |= {"lag_s": self.lag_s(now, [name]), "error": tree.failure and tree.failure.what}
        return status
