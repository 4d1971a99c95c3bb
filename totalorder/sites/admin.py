"""Implements `totalorder sites`: joining, sealing and rejoining sites, and reporting their state.

Each operation writes identical records at several sites. If it fails halfway, running it again completes it.
"""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

from totalorder.errors import BrokerUnavailable, Error, SettingsError, StateError
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sites.core.membership import NEVER, NOTICE_MS, Entry, Member, Membership, Rejoin, Seal, encode_entry
from totalorder.sites.core.saved import (
    KEY_PREFIX,
    REJOIN,
    decode_saved,
    encode_saved,
    key_of,
    key_prefix,
    missed_records,
)
from totalorder.sites.federation import Federation, Site
from totalorder.sites.session.directory import WAIT_S, unreachable
from totalorder.sites.session.threads import KafkaLinks

_LOG = logging.getLogger("totalorder.sites")
T = TypeVar("T")
REJOIN_DELAY_MS = 15_000
"""By default, a rejoin takes effect this long after the newest slice of any site."""


@dataclass(frozen=True, kw_only=True)
class SiteStatus:
    """The state of one site. `newest_ms` is the time of its newest slice, and `problem` says what needs attention."""

    site: str
    rank: int
    state: str
    newest_ms: int | None
    sealed_ms: int | None
    problem: str | None


class _Response(NamedTuple):
    log: str
    entries: set[Entry]
    newest_ms: int


class FederationAdmin:
    """One operation on a federation. The constructor reads all sites, and waits `timeout_s` for unreachable ones."""

    def __init__(self, federation: Federation, links: KafkaLinks, timeout_s: float) -> None:
        self._federation, self._links, self._timeout_s = federation, links, timeout_s
        self._membership = Membership(federation.name, federation.ranks)
        self._responses: dict[str, _Response] = {}
        results, self._errors = self._request(
            federation.ranks, lambda client: (*client.membership(), client.newest_ms())
        )
        for site, (log, values, newest_ms) in results.items():
            self._responses[site] = _Response(log, self._membership.add(values), newest_ms)

    def _request(self, sites: Iterable[str], request: Callable[[Any], T]) -> tuple[dict[str, T], dict[str, Error]]:
        running = {site: self._links.call(site, request) for site in sites}
        deadline = self._links.now() + self._timeout_s
        while not all(result.done() for result in running.values()) and self._links.now() < deadline:
            self._links.wait(WAIT_S)
        results: dict[str, T] = {}
        errors: dict[str, Error] = {}
        for site, result in running.items():
            try:
                if not result.done():
                    raise unreachable(site, self._timeout_s, None)
                results[site] = result.result()
            except Error as error:
                errors[site] = error
        return results, errors

    def _require(self, sites: Iterable[str], request: Callable[[Any], T]) -> dict[str, T]:
        results, errors = self._request(sites, request)
        for site, error in errors.items():
            raise _at_site(site, error)
        return results

    def _error(self, site: str) -> Error | None:
        """Return why the site cannot be used as a member."""
        if site in self._errors:
            return _at_site(site, self._errors[site])
        try:
            self._membership.check_site(site, self._responses[site].log, self._responses[site].entries)
        except SettingsError as error:
            return error
        return None

    def _others(self, site: str, absent: Iterable[str] = ()) -> list[str]:
        """Return the other sites that are not sealed. Raises unless all of them are usable."""
        self._federation.site(site)
        left_out = {site, *(self._federation.site(name).name for name in absent)}
        others = [s for s in self._federation.ranks if s not in left_out and not self._membership.is_sealed(s)]
        for other in others:
            if (error := self._error(other)) is not None:
                raise error
        return others

    def _spread(self, sites: Iterable[str]) -> None:
        """Write to each site the entries that it lacks. Seals go before their rejoins."""
        kinds = {Member: 0, Seal: 1, Rejoin: 2}
        for site in sites:
            missing = self._membership.entries - self._responses[site].entries
            ordered = sorted(
                missing, key=lambda entry: (0 if isinstance(entry, Member) else entry.number, kinds[type(entry)], entry)
            )
            values = [encode_entry(self._federation.name, entry) for entry in ordered]
            self._require([site], lambda client, values=values: [client.announce(value) for value in values])  # type: ignore[misc]

    def status(self) -> list[SiteStatus]:
        """Return the state of each site."""
        found = []
        for site, rank in self._federation.ranks.items():
            answer, error = self._responses.get(site), self._error(site)
            sealed_ms = self._membership.absences(site)[-1].sealed_ms if self._membership.is_sealed(site) else None
            state = "sealed" if sealed_ms is not None else "member" if error is None else "refused"
            if sealed_ms is None and answer is None:
                state = "unreachable"
            problem = None if error is None or sealed_ms is not None else str(error)
            if error is None and answer is not None:
                if sealed_ms is not None and answer.newest_ms > sealed_ms:
                    problem = f"{_still_writing(site, answer.newest_ms, sealed_ms)}. {_postponed(site)}"
                elif sealed_ms is None and self._membership.entries - answer.entries:
                    problem = f"Records missing: {site!r} lacks some that other sites have. Run `totalorder sites join`"
            newest_ms = None if answer is None else answer.newest_ms
            found.append(
                SiteStatus(site=site, rank=rank, state=state, newest_ms=newest_ms, sealed_ms=sealed_ms, problem=problem)
            )
        return found

    def join(self, create_topic: Callable[[Site], None]) -> list[str]:
        """Make all sites of the file members, and give each one all records. Returns the sites that are new."""
        sites = [site for site in self._federation.ranks if not self._membership.is_sealed(site)]
        new = [site for site in sites if site not in self._membership.members]
        for site in sites:
            if site in self._errors:
                raise _at_site(site, self._errors[site])
            self._membership.add_entry(Member(site, self._federation.ranks[site], self._responses[site].log))
        for site in sites:
            if not self._responses[site].entries:
                create_topic(self._federation.site(site))
        self._spread(sites)
        return new

    def seal(self, site: str, time_ms: int | None = None, *, absent: Iterable[str] = ()) -> int:
        """Seal a site, and return the time of the seal. The sites in `absent` are down too, and get no record."""
        others, absences = self._others(site, absent), self._membership.absences(site)
        if not others:
            raise SettingsError(f"Cannot seal the last site: no site other than {site!r} would remain")
        is_usable = self._error(site) is None
        if self._membership.is_sealed(site):
            if time_ms not in (None, absences[-1].sealed_ms):
                raise SettingsError(
                    f"Two different seals: {site!r} is already sealed at {absences[-1].sealed_ms}, not {time_ms}",
                    remedy="A seal cannot be changed. Omit --at to complete it at all sites",
                )
            time_ms = absences[-1].sealed_ms
        else:
            newest_ms = self._check_stopped(site) if is_usable else None
            least_ms = absences[-1].rejoined_ms if absences else 0
            if time_ms is None:
                time_ms = max(least_ms, self._furthest_read(site, others) if newest_ms is None else newest_ms)
            if not least_ms <= time_ms < NEVER:
                raise SettingsError(f"Invalid time for a seal: {time_ms} is before {least_ms}, or too large")
            self._membership.add_entry(Seal(site, len(absences) + 1, time_ms))
        self._spread([*others, *([site] if is_usable else [])])
        self._verify(others)
        return time_ms

    def _check_stopped(self, site: str) -> int:
        """Return the time of a reachable site's newest slice. Raises StateError if it still appends slices."""
        deadline = self._links.now() + min(2.0, self._timeout_s)
        while self._links.now() < deadline:
            self._links.wait(WAIT_S)
        before_ms, now_ms = self._responses[site].newest_ms, self._require([site], lambda c: c.newest_ms())[site]
        if now_ms > before_ms:
            raise StateError(
                f"Site is still writing: the slice log of {site!r} advanced from {before_ms} to {now_ms}",
                remedy="Stop its job and its samplers first. Subscribers would deliver events beyond the seal",
            )
        return before_ms

    def _furthest_read(self, site: str, others: list[str]) -> int:
        """Return the latest slice time of an unreachable site that any subscriber has read."""
        times = []
        for records in self._read_positions(others).values():
            read = (saved.progress.read_ms for saved in map(decode_saved, records.values()) if saved.progress)
            times += [read_ms[site] for read_ms in read if site in read_ms]
        if not times:
            raise SettingsError(
                f"Time of the seal unknown: {site!r} is unreachable, and no subscriber has recorded its progress there",
                remedy="Pass --at with the slice time in the subscribers' warnings",
            )
        return max(times)

    def rejoin(self, site: str, delay_ms: int = REJOIN_DELAY_MS) -> int:
        """End a site's seal, and return the time at which its postponed events enter the order."""
        others, absences = self._others(site), self._membership.absences(site)
        if (error := self._error(site)) is not None:
            raise error
        if not absences:
            raise SettingsError(f"Site is not sealed: {site!r} has no seal to end")
        if delay_ms <= NOTICE_MS:
            raise SettingsError(f"Delay too short: subscribers need more than {NOTICE_MS / 1000:g} s of notice")
        try:
            self._copy_positions(site, others)
        except BrokerUnavailable:
            raise
        except Error as error:  # the rejoin itself needs no access to positions
            _LOG.warning(
                "%s. Until you repeat the rejoin, an id that changed its sites during the seal must restart with a "
                "topic of a site other than %r",
                error,
                site,
            )
        time_ms, unaware = absences[-1].rejoined_ms, others
        if time_ms == NEVER:
            newest_ms = self._require([site, *others], lambda client: client.newest_ms())
            time_ms = max(absences[-1].sealed_ms, *newest_ms.values()) + delay_ms
            self._membership.add_entry(Rejoin(site, len(absences), time_ms))
        else:
            unaware = [s for s in others if Rejoin(site, len(absences), time_ms) not in self._responses[s].entries]
        self._spread([*others, site])
        self._verify(others)
        for other, other_ms in self._require(unaware, lambda client: client.newest_ms()).items():
            if other_ms + NOTICE_MS >= time_ms:
                raise StateError(
                    f"Rejoin announced too late: it is at {time_ms}, and site {other!r} was already at {other_ms}",
                    remedy="The rejoin stands. A subscriber that had passed that time stops with an error",
                )
        return time_ms

    def _copy_positions(self, site: str, others: list[str]) -> None:
        """Give a returning site the subscribers' records that it has missed."""
        name = self._federation.name
        found = self._read_positions([site, *others])
        missing = missed_records(name, site, found[site], [found[other] for other in others])

        def write(client: Any) -> None:
            for subscriber, saved in missing.items():
                client.write(subscriber, key_of(key_prefix(name, subscriber), REJOIN), encode_saved(saved))

        if missing:
            self._require([site], write)

    def _read_positions(self, sites: list[str]) -> dict[str, dict[bytes, bytes]]:
        """Return the records of all the federation's subscribers at each site."""
        prefix = f"{KEY_PREFIX}{self._federation.name}/".encode()
        return self._require(sites, lambda client: client.read_all(prefix))

    def _verify(self, sites: list[str]) -> None:
        """Raise Contradiction if another command has written a different record in the meantime."""
        for _, values in self._require(sites, lambda client: client.membership()).values():
            self._membership.add(values)


def create_membership_topic(site: Site) -> None:
    """Create `<domain>.sites`, unless it exists. It never expires, and is replicated like the domain's stamps."""
    from totalorder.kafka.kafka_python import clients
    from totalorder.kafka.kafka_python.topic_creation import APPEND_TIME, TIMESTAMP_TYPE, NewTopic, create

    configs = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1", TIMESTAMP_TYPE: APPEND_TIME}
    with clients.kafka_errors(site.bootstrap_servers), clients.admin(site.bootstrap_servers, site.kafka) as admin:
        (stamps,) = admin.describe_topics([DomainTopics(domain=site.domain).stamps])
        replicas = min(len(partition["replica_nodes"]) for partition in stamps["partitions"])
        topic = NewTopic(
            name=site.membership_topic, partitions=1, replicas=replicas, configs=configs, optional=((TIMESTAMP_TYPE,),)
        )
        create(admin, [topic])


def _at_site(site: str, error: Error) -> Error:
    return error if repr(site) in error.what else type(error)(f"{error.what} (site {site!r})", remedy=error.remedy)


def _still_writing(site: str, newest_ms: int, sealed_ms: int) -> str:
    return f"Sealed site is writing: {site!r} has slices {(newest_ms - sealed_ms) / 1000:,.1f} s beyond its seal"


def _postponed(site: str) -> str:
    return f"Subscribers of several sites do not get those events until `totalorder sites rejoin {site}`"
