"""Moves the cursors of all clients through the rings, and writes their frames."""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping

from totalorder.relay.core.errors import Refusal
from totalorder.relay.core.frames import FrameEncoder
from totalorder.relay.core.lanes import MAX_UNCONFIRMED, Lane, Lead, LivePage, LossInLead, live_page
from totalorder.relay.core.rings import Ring
from totalorder.relay.core.views import Page, View
from totalorder.relay.server.sessions import SOCKET_BYTES, Session, WireFormat, abort_sessions, send_progress
from totalorder.relay.server.trees import LAG_S, TreeTable
from totalorder.subscriber import Position
from totalorder.subscriber.live_position import witness_of

POLL_S = 0.02
"""How often full sockets are checked for room."""

_LOG = logging.getLogger("totalorder.relay")
_WARN_SHARE, _WARN_EVERY_S = 0.5, 60.0
_SLICE_S = 0.005
_LANE_LINGER_S = 5.0
"""How long a lane without sessions is kept after its last use. A client that resumes has no session yet."""


class Fanout:
    """Serves sessions from the rings.

    A session is in one of four states. It is *current* when it has all that the relay has; these are served
    first whenever a ring advances. It is *behind* when more pages are ready; these sessions take turns in short time
    slices. It is *blocked* while its socket is full, and *replaying* while the rings do not reach back to its cursor.

    One callback serves many sessions, so each loop over them confines an error to the session or view that caused it.
    """

    def __init__(self, trees: TreeTable, origin: Position, *, heartbeat_s: float, stall_timeout_s: float) -> None:
        self.replaying: dict[Session, None] = {}
        """The sessions that need a replay, with the one that has waited longest first."""
        self.on_replay_needed: Callable[[], None] = lambda: None
        self.counters = Counter[str]()
        self._trees, self._origin = trees, origin
        self._encoder = FrameEncoder(f"{origin.domain}/{origin.log}", lambda g: witness_of(origin.at(g)))
        self._lanes: dict[View, Lane] = {}
        self._lane_used_at: dict[View, float] = {}
        self._heartbeat_s, self._stall_timeout_s = heartbeat_s, stall_timeout_s
        self._loop = asyncio.get_running_loop()
        self._sessions: dict[View, set[Session]] = {}
        self._current: dict[View, set[Session]] = {}
        self._behind: dict[Session, None] = {}
        self._blocked: set[Session] = set()
        self._unsent: dict[Session, tuple[object, float]] = {}
        """For each full socket, its `send_progress` and when that last changed."""
        self._advanced: set[str] = set()
        self._advanced_live: set[str] = set()
        self._round_is_due = self._poll_is_due = False
        self._round_s = self._warn_at = 0.0

    def __iter__(self) -> Iterator[Session]:
        return iter([session for sessions in self._sessions.values() for session in sessions])

    def add(self, session: Session) -> None:
        """Start serving a session whose trees are acquired."""
        session.written_at = time.monotonic()
        self._sessions.setdefault(session.view, set()).add(session)
        self._current.setdefault(session.view, set())
        self._behind[session] = None
        self._schedule()

    def remove(self, session: Session) -> bool:
        """Stop serving a session. Return False if it was already removed."""
        sessions = self._sessions.get(session.view, set())
        if session not in sessions:
            return False
        sessions.remove(session)
        self._current[session.view].discard(session)
        self._blocked.discard(session)
        for group in (self._behind, self.replaying, self._unsent):
            group.pop(session, None)
        if not sessions:
            del self._sessions[session.view], self._current[session.view]
        return True

    def end(self, session: Session, refusal: Refusal) -> None:
        """Disconnect a client with a reason."""
        if self.remove(session):
            session.on_end(refusal)

    def advance(self, tree: str) -> None:
        """Note that a ring has advanced. All spans that arrive in one pass of the event loop share a frame."""
        self._advanced.add(tree)
        self._schedule()

    def advance_live(self, tree: str) -> None:
        """Note that a tail has advanced."""
        self._advanced_live.add(tree)
        self._schedule()

    def lane(self, view: View) -> Lane:
        """Return the lane of a live view, after advancing it. If it is still behind, the next round continues."""
        if view not in self._lanes:
            self._lanes[view] = Lane(view, self._origin)
        lane = self._lanes[view]
        lane.advance(self._trees.rings, MAX_UNCONFIRMED // len(self._lanes))
        if lane.is_behind:
            self.advance_live(min(view.trees))
        if view not in self._sessions:
            self._lane_used_at[view] = time.monotonic()
        return lane

    @property
    def unconfirmed_share(self) -> float:
        """How full the tails or the longest lane are. At 1, live clients wait for the stamps."""
        rings, longest = self._trees.rings, max(map(len, self._lanes.values()), default=0)
        return max(rings.unconfirmed_bytes / max(1, rings.max_bytes), longest * len(self._lanes) / MAX_UNCONFIRMED)

    def resume(self, session: Session) -> None:
        """Take a session back from the replays."""
        del self.replaying[session]
        self._behind[session] = None
        self._schedule()

    def _schedule(self) -> None:
        if not self._round_is_due:
            self._round_is_due = True
            self._loop.call_soon(self._round)

    def _round(self) -> None:
        self._round_is_due = False
        started, advanced, self._advanced = time.monotonic(), self._advanced, set()
        advanced_live, self._advanced_live = self._advanced_live, set()
        if advanced or advanced_live:
            for view, current in self._current.items():
                try:
                    if current and (not view.trees.isdisjoint(advanced) or self._has_live_events(view, advanced_live)):
                        self._serve_current(view, current)
                except Exception as error:
                    abort_sessions(current, error)
            self._round_s = time.monotonic() - started
        deadline = time.monotonic() + _SLICE_S
        while self._behind and time.monotonic() < deadline:
            session = next(iter(self._behind))
            del self._behind[session]
            try:
                self.send_pages(session.view, self._trees.rings, [session])
                self._classify(session)
            except Exception as error:
                abort_sessions([session], error)
        if self._behind:
            self._schedule()

    def _has_live_events(self, view: View, advanced: set[str]) -> bool:
        """Return whether these tails have brought events for a view. Most slices only move its frontier."""
        return view.live and not view.trees.isdisjoint(advanced) and self.lane(view).has_grown

    def _serve_current(self, view: View, current: set[Session]) -> None:
        bounds = view.bounds(self._trees.rings)
        if bounds is None:
            return
        self.send_pages(view, self._trees.rings, current)
        head, lane = max(bounds), self.lane(view) if view.live else None
        if lane is not None:
            lane.has_grown = False
        for session in [
            session
            for session in current
            if session.cursor < head or not session.caught_up or (lane and lane.has_more(session.cursor, session.lead))
        ]:
            current.remove(session)
            try:
                self._classify(session)
            except Exception as error:
                abort_sessions([session], error)

    def _classify(self, session: Session) -> None:
        bounds = session.view.bounds(self._trees.rings)
        if bounds is not None and session.cursor < bounds[0]:
            self.replaying[session] = None
            self.on_replay_needed()
        elif bounds is None or (session.cursor >= bounds[1] and not self._lacks_live_events(session)):
            self._current[session.view].add(session)
            if bounds is not None and not session.caught_up:
                session.caught_up = True
                self._send_heartbeat(session, time.monotonic())
        elif session.writable:
            self._behind[session] = None
        else:
            self._blocked.add(session)
            self._schedule_poll()

    def _lacks_live_events(self, session: Session) -> bool:
        return session.view.live and self.lane(session.view).has_more(session.cursor, session.lead)

    def _schedule_poll(self) -> None:
        if not self._poll_is_due:
            self._poll_is_due = True
            self._loop.call_later(POLL_S, self._poll)

    def _poll(self) -> None:
        self._poll_is_due = False
        for session in [session for session in self._blocked if session.writable]:
            self._blocked.remove(session)
            self._behind[session] = None
            self._schedule()
        if self._blocked:
            self._schedule_poll()

    def send_pages(self, view: View, rings: Mapping[str, Ring], sessions: Iterable[Session]) -> bool:
        """Send the next page to each of these sessions of one view. Return whether any cursor moved.

        This is the hot path. A page is selected once for each distinct cursor, and a frame is built once for each
        distinct cursor, previous frame and wire format.
        """
        if view.live:
            return self._send_live_pages(view, rings, sessions)
        now, moved, frames_sent, events_sent = time.monotonic(), False, 0, 0
        pages: dict[int, Page | None] = {}
        frames: dict[tuple[int, int, WireFormat], bytes] = {}
        for session in sessions:
            try:
                cursor, transport = session.cursor, session.transport
                if session.is_ending or transport.is_closing() or transport.get_write_buffer_size() >= SOCKET_BYTES:
                    continue
                if cursor not in pages:
                    pages[cursor] = view.page(rings, cursor)
                page = pages[cursor]
                if page is None:
                    continue
                through, entries = page
                session.cursor, moved = through, True
                if entries:
                    key = (cursor, session.sent, session.format)
                    frame = frames.get(key)
                    if frame is None:
                        frame = frames[key] = self._frame(session, page, now)
                    transport.write(frame)
                    session.sent, session.written_at = through, now
                    frames_sent += 1
                    events_sent += len(entries)
            except Exception as error:
                abort_sessions([session], error)
        self.counters["frames"] += frames_sent
        self.counters["events"] += events_sent
        return moved

    def _send_live_pages(self, view: View, rings: Mapping[str, Ring], sessions: Iterable[Session]) -> bool:
        """Like `send_pages`. Sessions share a page if they also have the same lead. A replay has no lane."""
        now, moved, lane = time.monotonic(), False, self.lane(view) if rings is self._trees.rings else None
        pages: dict[tuple[int, Lead | None], LivePage | Refusal] = {}
        frames: dict[tuple[int, Lead | None, str, WireFormat], bytes] = {}
        for session in sessions:
            if not session.writable:
                continue
            try:
                resume_point = (session.cursor, session.lead)
                if resume_point not in pages:
                    pages[resume_point] = _live_page(view.page(rings, session.cursor), lane, *resume_point)
                page = pages[resume_point]
                if isinstance(page, Refusal):
                    session.is_ending = True
                    self._loop.call_soon(self.end, session, page)  # The caller is iterating over the sessions.
                    continue
                moved |= page.through > session.cursor
                session.cursor, session.lead = page.through, page.lead
                if page.stamped or page.live:
                    key = (*resume_point, session.position, session.format)
                    if key not in frames:
                        frames[key] = self._live_frame(session, page, now)
                    session.transport.write(frames[key])
                    session.position, session.written_at = self._encoder.end_of(page), now
                    self.counters["frames"] += 1
                    self.counters["events"] += len(page.stamped) + len(page.live)
                    self.counters["live_events"] += len(page.live)
            except Exception as error:
                abort_sessions([session], error)
        return moved

    def _live_frame(self, session: Session, page: LivePage, now: float) -> bytes:
        lag_s = self._lag_s(session, now)
        self.counters["frames_built"] += 1
        if session.format.is_websocket:
            return session.format.wrap(self._encoder.live_websocket(session.position, page, lag_s))
        return session.format.wrap(self._encoder.live_sse(page, lag_s, bookmarks=session.view.bookmarks))

    def _lag_s(self, session: Session, now: float) -> int:
        return max(self._trees.lag_s(now, session.view.trees), self.overload_s)

    def _frame(self, session: Session, page: Page, now: float) -> bytes:
        lag_s = self._lag_s(session, now)
        self.counters["frames_built"] += 1
        if session.format.is_websocket:
            return session.format.wrap(self._encoder.websocket(session.sent, page.through, page.entries, lag_s))
        return session.format.wrap(
            self._encoder.sse(page.through, page.entries, lag_s, bookmarks=session.view.bookmarks)
        )

    def _send_heartbeat(self, session: Session, now: float) -> None:
        if session.writable and session.view.live:
            page = LivePage(session.cursor, session.lead)
            session.transport.write(self._live_frame(session, page, now))
            session.position, session.written_at = self._encoder.end_of(page), now
        elif session.writable:
            session.transport.write(self._frame(session, Page(session.cursor, []), now))
            session.sent, session.written_at = session.cursor, now

    @property
    def overload_s(self) -> int:
        """How many seconds it took to serve the current sessions the last time; 0 below LAG_S."""
        return int(self._round_s) if self._round_s >= LAG_S else 0

    def tick(self, now: float, wall_time: float) -> None:
        """Send heartbeats, and disconnect clients whose tokens have expired or that accept no data."""
        if self._trees.idle_s(now) > self._round_s + LAG_S:
            self._round_s = 0.0
        self._lane_used_at = {view: at for view, at in self._lane_used_at.items() if now - at < _LANE_LINGER_S}
        for view in self._lanes.keys() - self._sessions.keys() - self._lane_used_at.keys():
            del self._lanes[view]
        self._warn_if_full(now)
        for session in self:
            try:
                self._tick_session(session, now, wall_time)
            except Exception as error:
                abort_sessions([session], error)

    def _warn_if_full(self, now: float) -> None:
        if now >= self._warn_at and (share := self.unconfirmed_share) >= _WARN_SHARE:
            self._warn_at = now + _WARN_EVERY_S
            _LOG.warning(
                "Unstamped events fill %.0f%% of their limit, at which live clients wait for the job. "
                "Start the job, raise --history-mb, or spread the clients over more relays",
                100 * min(share, 1),
            )

    def _tick_session(self, session: Session, now: float, wall_time: float) -> None:
        if wall_time >= session.expires_at:
            self.end(session, Refusal("token_expired", "The token has expired", remedy="Reconnect with a new one"))
        elif not session.writable:
            self._check_stall(session, now)
        else:
            self._unsent.pop(session, None)
            if now - session.written_at >= self._heartbeat_s:
                self._send_heartbeat(session, now)

    def _check_stall(self, session: Session, now: float) -> None:
        progress = send_progress(session.transport)
        previous, since = self._unsent.get(session, (None, now))
        if progress != previous or session.written_at > since:
            self._unsent[session] = (progress, now)
        elif now - since >= self._stall_timeout_s:
            self.counters["stalled_clients"] += 1
            self.remove(session)
            session.transport.abort()

    def status(self) -> dict[str, int]:
        """Return the numbers of clients by state."""
        return {
            "connected": sum(map(len, self._sessions.values())),
            "views": len(self._sessions),
            "behind": len(self._behind) + len(self._blocked),
            "replaying": len(self.replaying),
        }


def _live_page(page: Page | None, lane: Lane | None, cursor: int, lead: Lead | None) -> LivePage | Refusal:
    try:
        return live_page(page, lane, cursor, lead)
    except Refusal as refusal:
        return refusal
    except LossInLead:
        return Refusal(
            "unavailable",
            "Kafka has deleted events near the client's live position, which must therefore be checked again",
            remedy="Resume from that position",
        )
