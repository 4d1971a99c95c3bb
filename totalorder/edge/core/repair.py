"""Fetches missing entries. One exchange, a digest and a page, repairs losses, catches up and merges."""

from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field
from itertools import batched, islice
from random import Random

from totalorder.edge.core.log import EventLog
from totalorder.edge.core.membership import Membership, Peer
from totalorder.edge.core.messages import MAX_SOURCE, Address, Digest, Holdings, Outbox, Page, PlaceKey, Query, pack
from totalorder.edge.core.store import MemberState

BARRIER_ROUNDS = 25
"""How long delivery waits for something that is missing, if nothing of it arrives."""
DIGEST_ROWS = 48
_RETRY_ROUNDS = 3
_SPREADING_ROUNDS = 2
_MAX_DIGESTS = 8
_RESPONSE_DATAGRAMS = 24
_ROUTINE_DATAGRAMS = 2
_HOLDINGS_ROWS = 30
_MAX_SEARCH_ROUNDS = 250
_START: PlaceKey = (0, 0, 0)


@dataclass(slots=True)
class _Wait:
    """Events after `place` wait until round `until`. `holder` has what is missing and gets the next request."""

    place: PlaceKey
    until: int
    holder: Address | None


@dataclass(slots=True)
class _Search:
    """A search among all peers for a source's next entries, which one peer has trimmed.

    `best` has the least floor that a response named, its time and that peer. `lacking` has the peers that responded.
    """

    since: int
    blocks_delivery: bool
    best: tuple[int, int, Address] | None = None
    lacking: set[int] = field(default_factory=set)


class Repair:
    """Sends and serves digests, and tracks what is known to be missing."""

    def __init__(
        self, log: EventLog, membership: Membership, state: MemberState, random: Random, outbox: Outbox
    ) -> None:
        self._log, self._membership, self._state, self._random, self._outbox = log, membership, state, random, outbox
        self._gaps: dict[int, _Wait] = {}
        self._backlogs: dict[int, _Wait] = {}  # By the `low` of a digest.
        self._searches: dict[int, _Search] = {}
        self._busy_until = 0
        self._turn = 0

    def catch_up(self) -> None:
        """Hold delivery back until a peer has said what this member lacks."""
        for index in range(self._digest_count()):
            wait = _Wait(self._state.last or _START, self._state.round + BARRIER_ROUNDS, None)
            self._backlogs[self._range(index)[0]] = wait

    def barrier(self) -> PlaceKey | None:
        """Return the place after which an event is known to be missing, if there is one."""
        if not (self._gaps or self._backlogs or self._searches):
            return None
        places = [wait.place for waits in (self._gaps, self._backlogs) for wait in waits.values()]
        places += [self._end(source) for source, search in self._searches.items() if search.blocks_delivery]
        return min(places, default=None)

    def _end(self, source: int) -> PlaceKey:
        state = self._log.sources[source]
        return state.time, source, state.top

    def note(self, source: int, sender: Address, *, advanced: bool) -> None:
        """Open, extend or close the gap of a source after one of its entries arrived."""
        state = self._log.sources[source]
        if advanced:
            self._searches.pop(source, None)
            if source not in self._log.early and state.complete == state.top:
                self._gaps.pop(source, None)
                return
        if advanced or source not in self._gaps:
            self._gaps[source] = _Wait(self._end(source), self._state.round + BARRIER_ROUNDS, sender)

    def tick(self, routine: Address | None) -> None:
        """Request what is known to be missing. Otherwise send a digest to `routine`, which finds unknown losses."""
        now = self._state.round
        if self._gaps or self._backlogs:
            for source in [source for source, wait in self._gaps.items() if wait.until <= now]:
                del self._gaps[source]
                self._log.early.pop(source, None)
            self._backlogs = {low: wait for low, wait in self._backlogs.items() if wait.until > now}
        if (self._gaps or self._backlogs) and now >= self._busy_until:
            self._request_missing()
        if routine is not None and not self._backlogs:
            self._turn += 1
            self._send_digests([self._turn % self._digest_count()], routine, _ROUTINE_DATAGRAMS, urgent=False)

    def _request_missing(self) -> None:
        waits = [*self._backlogs.values(), *self._gaps.values()]
        holder = next((wait.holder for wait in waits if wait.holder), None)
        if holder is None:
            live = self._membership.live()
            if not live:
                return
            holder = self._random.choice(live).address
        for wait in waits:
            if wait.holder == holder:
                wait.holder = None  # It may be dead, so a retry goes to a random peer.
        count = self._digest_count()
        indexes = [min(bisect_left(self._log.ids, s) // DIGEST_ROWS, count - 1) for s in (*self._gaps, *self._backlogs)]
        if self._backlogs:  # A member that lags in one range of sources probably lags in the others.
            self._turn += 1
            indexes += [(self._turn + step) % count for step in range(min(count, _MAX_DIGESTS))]
        indexes = list(dict.fromkeys(indexes))[:_MAX_DIGESTS]
        self._send_digests(indexes, holder, _RESPONSE_DATAGRAMS // len(indexes), urgent=bool(self._gaps))
        self._busy_until = self._state.round + _RETRY_ROUNDS

    def _digest_count(self) -> int:
        return max(1, -(-len(self._log.ids) // DIGEST_ROWS))

    def _range(self, index: int) -> tuple[int, int]:
        ids, start, end = self._log.ids, index * DIGEST_ROWS, (index + 1) * DIGEST_ROWS
        return ids[start - 1] + 1 if index else 0, ids[end - 1] if end < len(ids) else MAX_SOURCE

    def _send_digests(self, indexes: list[int], to: Address, budget: int, *, urgent: bool) -> None:
        for index in indexes:
            states = [self._log.sources[s] for s in self._log.ids[index * DIGEST_ROWS : (index + 1) * DIGEST_ROWS]]
            rows = [(s.source, s.top, s.top - min(s.uplinked, s.complete)) for s in states]
            self._outbox.append((Digest(*self._range(index), rows, budget, urgent), [to]))

    def on_digest(self, sender: Peer, digest: Digest) -> None:
        log, has = self._log, {source: top for source, top, _ in digest.rows}
        ranges, trimmed = [], []
        for source in log.ids[bisect_left(log.ids, digest.low) : bisect_right(log.ids, digest.high)]:
            state, top = log.sources[source], has.get(source, 0)
            if top < state.floor:
                trimmed.append(source)
            elif top < state.top:
                ranges.append((source, top, state.top))
        if trimmed:
            self._send_holdings(sender, trimmed[: 4 * _HOLDINGS_ROWS], kept=False)
        batches = []
        if ranges:
            newest = self._state.round - (0 if digest.urgent else _SPREADING_ROUNDS)
            entries = (entry for entry, arrived in log.scan(ranges) if arrived <= newest)
            batches = list(islice(pack(entries), digest.budget))
        pending = batches[0][0].key if len(batches) > 1 else None
        for number, batch in enumerate(batches or [[]], 1):
            self._outbox.append(
                (Page(digest.low, digest.high, batch, pending, number >= len(batches)), [sender.address])
            )

    def on_page(self, sender: Peer, page: Page) -> None:
        if self._backlogs:
            self._backlogs = {low: wait for low, wait in self._backlogs.items() if not page.low <= low <= page.high}
        if page.pending is not None:
            self._backlogs[page.low] = _Wait(page.pending, self._state.round + BARRIER_ROUNDS, sender.address)
        if page.final and page.entries:
            self._busy_until = 0

    def on_query(self, sender: Peer, query: Query) -> None:
        self._send_holdings(sender, query.sources, kept=True)

    def _send_holdings(self, to: Peer, sources: list[int], *, kept: bool) -> None:
        rows = [
            (source, s.floor, s.floor_time, s.top) if (s := self._log.sources.get(source)) else (source, 0, 0, 0)
            for source in sources
        ]
        for some in batched(rows, _HOLDINGS_ROWS, strict=False):
            self._outbox.append((Holdings(list(some), kept), [to.address]))

    def on_holdings(self, sender: Peer, holdings: Holdings) -> None:
        now = self._state.round
        for source, floor, floor_time, top in holdings.rows:
            state, search = self._log.sources.get(source) or self._log.edit(source), self._searches.get(source)
            if search is None:
                if floor > state.top:
                    self._searches[source] = _Search(now, blocks_delivery=top > state.delivered)
            elif floor <= state.top < top:
                del self._searches[source]
                self._gaps[source] = _Wait(self._end(source), now + BARRIER_ROUNDS, sender.address)
            elif holdings.kept:
                search.lacking.add(sender.source)
                if floor > state.top and (search.best is None or floor < search.best[0]):
                    search.best = floor, floor_time, sender.address

    def search(self) -> list[tuple[int, int, int]]:
        """Query peers for trimmed entries, and return (source, floor, time) for those that no live peer has."""
        now = self._state.round
        if not self._searches or now % _RETRY_ROUNDS:
            return []
        live, lost = self._membership.live(), []
        queries: dict[Address, list[int]] = {}
        for source, search in list(self._searches.items()):
            state = self._log.sources[source]
            unasked = [peer.address for peer in live if peer.source not in search.lacking]
            # The minimum gives a member that has just started or merged the time to learn who is alive.
            due = now - search.since >= (_MAX_SEARCH_ROUNDS if unasked else BARRIER_ROUNDS)
            if due and state.delivered >= state.complete:
                del self._searches[source]
                if search.best is not None:
                    floor, time, holder = search.best
                    lost.append((source, floor, time))
                    self._gaps[source] = _Wait((time, source, floor), now + 2 * _RETRY_ROUNDS, holder)
            elif due:
                search.blocks_delivery = False  # The source's earlier events must be delivered first.
            for address in unasked:
                queries.setdefault(address, []).append(source)
        for address in self._random.sample(list(queries), min(len(queries), 16)):
            self._outbox.append((Query(queries[address][: 2 * _HOLDINGS_ROWS]), [address]))
        return lost

    def abandon(self) -> None:
        """Forget what is missing, because the member cannot store it now."""
        for table in (self._gaps, self._backlogs, self._searches, self._log.early):
            table.clear()
