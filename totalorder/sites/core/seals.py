"""Decides who may seal a site, at which time, and what a seal means for each subscriber id.

The best time is one that every id has read through, and beyond which none has read an event. If there is no such time,
the newest event that was read wins. An id that lacks events can get them from a copy, but one that has delivered too
many must be rebuilt.

An id's record lags its position store. So if such an id's process dies while it reads a site, the record shows only a
range for the stored position. The next process reports the exact one.
"""

from collections.abc import Collection, Mapping
from itertools import combinations
from typing import Literal, NamedTuple

from totalorder.sites.core.membership import Entry, Membership, Seal
from totalorder.sites.core.position import Cursor
from totalorder.sites.core.saved import MergeProgress, Process, Saved, SiteRead, decode_saved, key_prefix
from totalorder.sites.core.schedule import all_topics

RUNNING_MS = 15_000
"""An id whose record is older than this has stopped. A process saves every five seconds."""
NEAR_MS = 10_000
"""The time of a seal is at most this far before the furthest frontier, because Readers leave no record."""
STALE_MS = 600_000
"""Older records do not show how far a site was read when it failed."""


class IdState(NamedTuple):
    """An id's newest record. `progress` is None if the id is fixed at a home that was not read."""

    home: str
    is_fixed: bool
    progress: MergeProgress | None
    age: tuple[Process, int] | None = None
    """The age of the record with `progress`."""
    has_stopped: bool = False
    """Whether the record has not changed for longer than a running process takes to save."""

    def is_running(self, now_ms: int) -> bool:
        """Return whether a process is believed to hold the id."""
        return not self.has_stopped and self.saved_ms >= now_ms - RUNNING_MS

    def merges(self, site: str) -> bool:
        """Return whether the id is known to read this site and another one. A seal affects no other ids."""
        sites = {} if self.progress is None else all_topics(self.progress.schedule)
        return site in sites and len(sites) > 1

    def saved_through(self, site: str) -> int:
        """Return the slice time through which a new process of the id needs nothing from a site that it reads."""
        cursor = self._cursor(site)
        return 0 if cursor is None else cursor.through_ms

    def _cursor(self, site: str) -> Cursor | None:
        assert self.progress is not None, "the id's position is unknown"
        starts = [cursor for phase in self.progress.schedule for cursor in phase.starts]
        return next((cursor for cursor in (*self.progress.position.cursors, *starts) if cursor.site == site), None)

    def unrecorded_ms(self, site: str, now_ms: int) -> int:
        """Return the latest slice time of an event that a dead process may have stored beyond its record, or 0."""
        read = self.read(site)
        if self.progress is None or read is None or not self.progress.stored or self.is_running(now_ms):
            return 0

        delivered_ms = self.progress.reserved.get(site, (0, 0))[0]
        if read.silent_ms:
            delivered_ms = min(delivered_ms, read.event_ms)
        cursor = self._cursor(site)
        return delivered_ms if cursor is not None and delivered_ms > max(cursor.through_ms, cursor.last_ms) else 0

    def event_ms(self, site: str, now_ms: int) -> int:
        """Return the slice time of the site's newest event that has taken effect in the id, or is about to."""
        read, cursor = self.read(site), self._cursor(site)
        if self.progress is None or read is None or cursor is None:
            return 0 if read is None else read.event_ms
        is_exact = self.progress.stored and not self.is_running(now_ms) and not self.unrecorded_ms(site, now_ms)
        return cursor.last_ms if is_exact else read.event_ms

    def read(self, site: str) -> SiteRead | None:
        """Return what the id's process had read of a site. Without `reads`, any slice may have had events."""
        if self.progress is None or (read_ms := self.progress.read_ms.get(site)) is None:
            return None
        return self.progress.reads.get(site, SiteRead(read_ms, read_ms, 0))

    @property
    def saved_ms(self) -> int:
        """A lower bound of the sites' time when the record was written."""
        reads = map(self.read, () if self.progress is None else self.progress.read_ms)
        return max((read.frontier_ms + read.silent_ms for read in reads if read is not None), default=0)


class Effect(NamedTuple):
    """What a seal does to an id that cannot simply continue.

    Attributes:
        id: The subscriber id.
        kind: "beyond" if it has read an event after the seal, "short" if it cannot read up to the seal, "unstamped" if
            it needs the site's job for that, "unsure" if its store may be on either side of the seal, and "unseen"
            if it is fixed at a site that was not read.
        time_ms: The slice time that it has reached, or 0 if that is unknown.
    """

    id: str
    kind: Literal["beyond", "short", "unstamped", "unsure", "unseen"]
    time_ms: int


def id_states(federation: str, records: Mapping[str, Mapping[bytes, bytes]]) -> dict[str, IdState]:
    """Return the state of each id that has not ended, from all the federation's records at the sites that were read."""
    by_id: dict[str, list[Saved]] = {}
    start = len(key_prefix(federation, "")) - 1
    for found in records.values():
        for key, value in found.items():
            name = key[start:].decode(errors="replace").rsplit("/", 2)[0]
            by_id.setdefault(name, []).append(decode_saved(value))

    states = {}
    for name, found_saved in sorted(by_id.items()):
        ordered = sorted(found_saved, key=lambda saved: saved.age, reverse=True)
        home, is_fixed = ordered[0].home, ordered[0].fixed
        newest = next((saved for saved in ordered if saved.progress is not None), ordered[0])
        if is_fixed and home not in records:
            states[name] = IdState(home, is_fixed, None)
        elif newest.progress is not None and all_topics(newest.progress.schedule):
            states[name] = IdState(home, is_fixed, newest.progress, newest.age)
    return states


def seal_time(site: str, ids: Collection[IdState], now_ms: int) -> int | None:
    """Return the time at which to seal an unreachable site, or None if no id has read it."""
    reads = [(state, read) for state in ids if (read := state.read(site)) is not None]
    if not reads:
        return None

    furthest_ms = max(read.frontier_ms for _, read in reads)
    reached = (_reached(state, site, now_ms) for state, _ in reads if state.merges(site))
    common_ms = min((time_ms for time_ms in reached if time_ms >= furthest_ms - NEAR_MS), default=furthest_ms)
    return max(common_ms, *(state.event_ms(site, now_ms) for state, _ in reads))


def _reached(state: IdState, site: str, now_ms: int) -> int:
    """A running process continues from what it has read, and a new one from the saved position."""
    read, through_ms = state.read(site), state.saved_through(site)
    return max(through_ms, read.frontier_ms) if read and state.is_running(now_ms) else through_ms


def unsettled(site: str, ids: Mapping[str, IdState], unchanged: Collection[str], now_ms: int) -> list[str]:
    """Return the ids whose next record is needed to seal an unreachable site.

    An id must have saved since it last received something from the site. If it has read beyond its saved position, it
    must also show that it still runs, which the ids in `unchanged` have not done yet.
    """
    found = []
    for name, state in ids.items():
        if (read := state.read(site)) is not None and state.is_running(now_ms):
            needs_process = state.saved_through(site) < max(read.frontier_ms, read.event_ms)
            if not read.silent_ms or (needs_process and name in unchanged):
                found.append(name)
    return found


def effects(site: str, time_ms: int, ids: Mapping[str, IdState], now_ms: int, *, is_reachable: bool) -> list[Effect]:
    """Return the ids that would not simply continue after a seal at `time_ms`."""
    found = []
    for name, state in ids.items():
        if state.progress is None:
            found.append(Effect(name, "unseen", 0))
        elif state.merges(site):
            read, reached_ms = state.read(site), _reached(state, site, now_ms)
            is_waiting = read is not None and read.silent_ms > 0 and state.is_running(now_ms)
            unrecorded_ms = 0 if is_reachable else state.unrecorded_ms(site, now_ms)
            if unrecorded_ms and reached_ms <= time_ms <= unrecorded_ms:
                found.append(Effect(name, "unsure", reached_ms))
            elif (event_ms := state.event_ms(site, now_ms)) > time_ms:
                found.append(Effect(name, "beyond", event_ms))
            elif reached_ms < time_ms and not is_reachable:
                found.append(Effect(name, "short", reached_ms))
            elif reached_ms < time_ms and is_waiting:
                found.append(Effect(name, "unstamped", reached_ms))
    return found


def electorate(membership: Membership) -> list[str]:
    """Return the members that have not left, in order of rank."""
    members = sorted(membership.members.values(), key=lambda member: member.rank)
    return [member.site for member in members if not membership.has_left(member.site)]


def is_majority(membership: Membership, sites: Collection[str]) -> bool:
    """Return whether these are more than half of the members, or half with the lowest rank. Two such sets overlap."""
    members = electorate(membership)
    votes = 2 * sum(site in sites for site in members)
    return votes > len(members) or (votes == len(members) > 0 and members[0] in sites)


def crossed(entries: Mapping[str, set[Entry]]) -> tuple[str, str] | None:
    """Return two sites that have each sealed the other without its knowledge, given the records at each site."""

    def has_sealed(one: str, other: str) -> bool:
        unknown = entries[one] - entries[other]
        return any(isinstance(entry, Seal) and entry.site == other and entry.time_ms for entry in unknown)

    pairs = combinations(entries, 2)
    return next(((one, other) for one, other in pairs if has_sealed(one, other) and has_sealed(other, one)), None)


def lacking(site: str, ids: Mapping[str, IdState], *, is_new: bool) -> list[str]:
    """Return the ids that should read a returning site and do not.

    Any id may be meant to read a new site, even one that is fixed at an unreachable home. Otherwise only the fixed ids
    of several sites count.
    """
    found = []
    for name, state in ids.items():
        sites = {} if state.progress is None else state.progress.schedule[-1].topics
        if site not in sites and (is_new or (state.is_fixed and len(sites) > 1)):
            found.append(name)
    return found


def undrained(site: str, time_ms: int, ids: Mapping[str, IdState]) -> list[str]:
    """Return the ids that may still need a leaving site's slices through `time_ms`. Those fixed there leave with it."""
    return [
        name
        for name, state in ids.items()
        if not (state.is_fixed and state.home == site)
        and (state.progress is None or (state.merges(site) and state.saved_through(site) < time_ms))
    ]
