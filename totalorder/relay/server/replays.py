"""Serves the clients whose cursors the rings no longer reach, by reading the feed again."""

import asyncio
import logging
import time
from collections import defaultdict
from contextlib import aclosing
from dataclasses import dataclass, replace

from totalorder.errors import Error, EventsLost
from totalorder.relay.core.errors import Refusal
from totalorder.relay.core.rings import Ring
from totalorder.relay.core.spans import Span
from totalorder.relay.core.views import View
from totalorder.relay.server.fanout import POLL_S, Fanout
from totalorder.relay.server.feed import Feed
from totalorder.relay.server.sessions import Session
from totalorder.relay.server.trees import TreeTable

TURN_S = 3.0
"""A replay gives way after this long if other clients are waiting for one."""

_LOG = logging.getLogger("totalorder.relay")
_MAX_EXPIRED = 1_000
_CHUNK = "chunk"


@dataclass(eq=False)
class _Replay:
    trees: frozenset[str]
    ring: Ring
    """The chunk that was read last."""

    def covers(self, session: Session) -> bool:
        return self.ring.low <= session.cursor <= self.ring.high and session.view.trees <= self.trees


class Replays:
    """Runs a limited number of replays.

    A replay starts at the cursor of the client that has waited longest, and also serves every other waiting client
    whose cursor it passes. It advances at the pace of its fastest client; slower ones wait for another replay.
    """

    def __init__(self, feed: Feed, trees: TreeTable, fanout: Fanout, *, limit: int) -> None:
        self._feed, self._trees, self._fanout, self._limit = feed, trees, fanout, limit
        self._running: dict[_Replay, asyncio.Task[None]] = {}
        self._expired: dict[frozenset[str], int] = {}
        """For a set of trees, the highest cursor that could not be served. Earlier ones are refused at once."""
        self._is_due = False

    def __len__(self) -> int:
        return len(self._running)

    def check(self, trees: frozenset[str], cursor: int) -> None:
        """Raise Refusal if a replay from this cursor is known to fail."""
        if cursor <= self._expired.get(trees, -1):
            raise position_expired(f"g {cursor}")

    def schedule(self) -> None:
        """Start replays for waiting clients soon, as far as the limit allows."""
        if not self._is_due and self._fanout.replaying:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._start)

    async def close(self) -> None:
        """Stop all replays."""
        self._limit = 0
        tasks = list(self._running.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start(self) -> None:
        self._is_due = False
        while len(self._running) < self._limit and (session := self._next_unserved()) is not None:
            replay = _Replay(session.view.trees, Ring(_CHUNK, session.cursor))
            self._running[replay] = asyncio.create_task(self._run(replay))
            self._fanout.counters["replays"] += 1

    def _next_unserved(self) -> Session | None:
        waiting = (session for session in self._fanout.replaying if session.writable)
        return next((s for s in waiting if not any(replay.covers(s) for replay in self._running)), None)

    def _members(self, replay: _Replay) -> list[Session]:
        return [session for session in self._fanout.replaying if replay.covers(session)]

    async def _run(self, replay: _Replay) -> None:
        try:
            await self._read(replay)
        except EventsLost:
            self._refuse_expired(replay.trees, replay.ring.high)
        except Exception as error:
            _LOG.warning("A replay failed: %s", error, exc_info=not isinstance(error, Error))
            for session in self._members(replay):
                self._fanout.end(session, Refusal("unavailable", "The relay cannot read earlier events at the moment"))
        finally:
            waiting = self._fanout.replaying
            for session in self._members(replay):  # They have had their turn.
                waiting[session] = waiting.pop(session)
            del self._running[replay]
            self.schedule()

    def _refuse_expired(self, trees: frozenset[str], cursor: int) -> None:
        if len(self._expired) >= _MAX_EXPIRED:
            self._expired.clear()
        self._expired[trees] = max(cursor, self._expired.get(trees, -1))
        for session in list(self._fanout.replaying):
            if session.view.trees == trees and session.cursor <= cursor:
                self._fanout.end(session, position_expired(f"g {session.cursor}"))

    async def _read(self, replay: _Replay) -> None:
        async with aclosing(self._feed.read(replay.trees, replay.ring.high)) as chunks:
            await anext(chunks)
            start, turn_ends = replay.ring.high, time.monotonic() + TURN_S
            while members := self._members(replay):
                if self._send(replay, members):
                    await asyncio.sleep(0)
                    continue
                is_wanted = any(session.writable and session.cursor == replay.ring.high for session in members)
                # On a slow feed the first chunk may take longer than a turn. Giving way then would serve nobody.
                had_turn = time.monotonic() >= turn_ends and (replay.ring.high > start or not is_wanted)
                if had_turn and len(self._running) >= self._limit and self._next_unserved() is not None:
                    return
                if not is_wanted:
                    await asyncio.sleep(POLL_S)
                    continue
                chunk = await anext(chunks)
                if chunk.through > chunk.after:
                    replay.ring = Ring(_CHUNK, chunk.after)
                    replay.ring.extend(Span(_CHUNK, chunk.after, chunk.through, chunk.entries))

    def _send(self, replay: _Replay, members: list[Session]) -> bool:
        by_view: dict[View, list[Session]] = defaultdict(list)
        for session in members:
            by_view[session.view].append(session)
        moved = False
        for view, sessions in by_view.items():
            moved |= self._fanout.send_pages(replace(view, trees=frozenset({_CHUNK})), {_CHUNK: replay.ring}, sessions)
            for session in sessions:
                if not view.needs_replay(self._trees.rings, session.cursor):
                    self._fanout.resume(session)
        return moved


def position_expired(start: str) -> Refusal:
    """Return the refusal for a start that Kafka's stamps no longer reach."""
    return Refusal(
        "position_expired",
        f"Position expired: Kafka no longer has the order of the events after {start}",
        remedy='Load a newer snapshot, or start at "earliest" or "now"',
    )
