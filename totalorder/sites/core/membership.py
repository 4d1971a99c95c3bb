"""The records of `<domain>.sites`, which list a federation's sites and their seals, and the rules for combining them.

Every site keeps a copy of all records, so any reachable site can report the seal of an unreachable one. The records
form a set: their order and repeats do not matter, and two that disagree are a contradiction.

A seal postpones. An event whose slice time is after the seal and before the rejoin takes the time of the rejoin. The
order within the site therefore never changes, and no event is dropped.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from totalorder.errors import Contradiction, SettingsError, WireError
from totalorder.sequencer.wire.safe_json import number, parse_json, text
from totalorder.sites.core.position import NAME

VERSION = 1
NEVER = 1 << 59
"""The time of a postponed event while its site is sealed."""
NOTICE_MS = 4_000
"""A rejoin takes effect more than this long after each site has its record.

A subscriber that has seen a site's frontier at t, and then finds no rejoin there, can deliver through t + NOTICE_MS.
"""
BOTH_SIDES = "docs/operations/seals.md#sealed-from-both-sides"
_MAX_BYTES = 4_096


class RanksDiffer(SettingsError):
    """The federation file gives a site another rank than the one with which it joined."""


class Member(NamedTuple):
    """A site of the federation. `log` is Kafka's id of its stamps topic, which changes if the domain is recreated."""

    site: str
    rank: int
    log: str


class Seal(NamedTuple):
    """The site's events after `time_ms` are postponed. `number` counts the site's seals from 1.

    A site that leaves for good gets its last seal a second time, with `final`.
    """

    site: str
    number: int
    time_ms: int
    final: bool = False


class Rejoin(NamedTuple):
    """The seal with this number ends at `time_ms`."""

    site: str
    number: int
    time_ms: int


class Absence(NamedTuple):
    """The times of a seal and its rejoin, which is NEVER while the site is sealed."""

    sealed_ms: int
    rejoined_ms: int


Entry = Member | Seal | Rejoin


def order_time(absences: Sequence[Absence], slice_ms: int) -> int:
    """Return the time in the federation's order of a slice of a site with these absences."""
    for sealed_ms, rejoined_ms in absences:
        if sealed_ms < slice_ms < rejoined_ms:
            return rejoined_ms
    return slice_ms


def last_slice_time(absences: Sequence[Absence], time_ms: int) -> int:
    """Return the greatest slice time whose time in the order is at most `time_ms`."""
    for sealed_ms, rejoined_ms in absences:
        if sealed_ms < time_ms < rejoined_ms:
            return sealed_ms
    return time_ms


def encode_entry(federation: str, entry: Entry) -> bytes:
    """Return the value of a record."""
    head = {"version": VERSION, "kind": type(entry).__name__.lower(), "federation": federation}
    fields = {name: value for name, value in entry._asdict().items() if value is not False}
    return json.dumps(head | fields, separators=(",", ":")).encode()


def decode_entry(value: bytes | None) -> tuple[str, Entry]:
    """Return the federation's name and the entry of a record. Raises WireError."""
    try:
        found = parse_json(value or b"", _MAX_BYTES)
        if found["version"] != VERSION:
            raise ValueError(f"it has version {found['version']!r:.20}, but this release reads version {VERSION}")
        federation, site = text(found["federation"]), text(found["site"])
        if not re.fullmatch(NAME, federation) or not re.fullmatch(NAME, site):
            raise ValueError("a name is invalid")
        if found["kind"] == "member":
            return federation, Member(site, number(found["rank"]), text(found["log"]))
        if not number(found["number"]) or number(found["time_ms"]) >= NEVER:
            raise ValueError("a number is out of range")
        values = site, found["number"], found["time_ms"]
        kinds: dict[str, Entry] = {"seal": Seal(*values, found.get("final") is True), "rejoin": Rejoin(*values)}
        return federation, kinds[found["kind"]]
    except (ValueError, KeyError, TypeError) as error:
        raise WireError(
            f"Invalid record in a federation's membership topic: {error!r:.200}",
            remedy="Only `totalorder sites` may write to <domain>.sites. Upgrade this release, or find the writer",
        ) from None


class Membership:
    """What the records that were read so far say about the federation `name`, checked against the file's `ranks`."""

    def __init__(self, name: str, ranks: Mapping[str, int]) -> None:
        self.name, self._ranks = name, ranks
        self.members: dict[str, Member] = {}
        self.entries: set[Entry] = set()
        self._times: dict[tuple[type[Entry], str, int], int] = {}

    def add(self, values: Iterable[bytes | None]) -> set[Entry]:
        """Add the records of one site, and return their entries.

        Raises:
            SettingsError: The records belong to another federation, or the file has other ranks.
            Contradiction: Two records disagree.
        """
        found: set[Entry] = set()
        for value in values:
            federation, entry = decode_entry(value)
            if federation != self.name:
                raise SettingsError(
                    f"Site belongs to another federation: its records name {federation!r}, not {self.name!r}",
                    remedy="A domain can join one federation. Check the name in the federation file",
                )
            self.add_entry(entry)
            found.add(entry)
        return found

    def add_entry(self, entry: Entry) -> None:
        """Add one entry. Raises like `add`."""
        if isinstance(entry, Member):
            self._add_member(entry)
        elif (known := self._times.setdefault((type(entry), entry.site, entry.number), entry.time_ms)) != entry.time_ms:
            raise Contradiction(
                f"Two different {type(entry).__name__.lower()}s: site {entry.site!r} has one at {known} and one at "
                f"{entry.time_ms}, both with number {entry.number}",
                remedy="Subscribers may have followed different orders. Keep the records of one side, as "
                f"{BOTH_SIDES} describes",
            )
        self.entries.add(entry)

    def _add_member(self, member: Member) -> None:
        if self._ranks.get(member.site, member.rank) != member.rank:
            raise RanksDiffer(
                f"Ranks differ: the federation file gives site {member.site!r} rank {self._ranks[member.site]}, but it "
                f"joined with rank {member.rank}",
                remedy="Ranks never change. Correct this copy of the file",
            )
        for other in self.members.values():
            if other.site != member.site and other.rank == member.rank:
                raise SettingsError(
                    f"Duplicate rank: sites {other.site!r} and {member.site!r} both have rank {member.rank}",
                    remedy="Give the new site a rank that no site has had",
                )
            if other.site != member.site and other.log == member.log:
                raise SettingsError(
                    f"Site listed twice: {other.site!r} and {member.site!r} are the same domain",
                    remedy="List each domain once, with the name under which it joined",
                )
        if self.members.setdefault(member.site, member) != member:
            raise _recreated(member.site)

    def check_site(self, site: str, log: str, entries: set[Entry]) -> None:
        """Raise SettingsError unless the domain with this stamps topic id and these records joined as `site`."""
        if site in self.members and self.members[site].log != log:
            for other in self.members.values():
                if other.log == log:
                    raise SettingsError(
                        f"Wrong site: the domain that the file calls {site!r} joined as {other.site!r}",
                        remedy="Correct its domain and bootstrap_servers",
                    )
            raise _recreated(site)
        if self.members.get(site) not in entries:
            raise SettingsError(
                f"Site has not joined: {site!r} is not a member of federation {self.name!r}",
                remedy="Run `totalorder sites join` with this federation file",
            )

    def absences(self, site: str) -> tuple[Absence, ...]:
        """Return the site's seals with their rejoins, oldest first."""
        found: list[Absence] = []
        while (sealed_ms := self._times.get((Seal, site, len(found) + 1))) is not None:
            found.append(Absence(sealed_ms, self._times.get((Rejoin, site, len(found) + 1), NEVER)))
        return tuple(found)

    def is_sealed(self, site: str) -> bool:
        """Return whether the site's last seal has no rejoin."""
        return any(absence.rejoined_ms == NEVER for absence in self.absences(site))

    def is_new(self, site: str) -> bool:
        """Return whether the site joined sealed, and has not rejoined. None of its events is in the order yet."""
        return self.absences(site) == (Absence(0, NEVER),)

    def has_left(self, site: str) -> bool:
        """Return whether the site is sealed for good."""
        absences = self.absences(site)
        return self.is_sealed(site) and Seal(site, len(absences), absences[-1].sealed_ms, final=True) in self.entries

    def missing(self, site: str, entries: set[Entry]) -> list[Entry]:
        """Return the entries that a site lacks, in the order in which to write them.

        A site that joins sealed is never seen as an unsealed member, and each seal precedes its rejoin.
        """

        def place(entry: Entry) -> tuple[int, bool, bool, Entry]:
            if isinstance(entry, Member):
                return 0, False, False, entry
            return entry.number if entry.time_ms else -1, isinstance(entry, Rejoin), entry.site != site, entry

        return sorted(self.entries - entries, key=place)


def _recreated(site: str) -> SettingsError:
    return SettingsError(
        f"Site was recreated: the domain of {site!r} is not the one that joined the federation",
        remedy="A recreated domain has different events. Seal this site, and join the domain under a new name and rank",
    )
