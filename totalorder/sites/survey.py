"""Reads the state of all sites for one `totalorder sites` command, and writes its records to them."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from totalorder.errors import Contradiction, Error, SettingsError
from totalorder.sites.core.membership import BOTH_SIDES, Entry, Membership, encode_entry
from totalorder.sites.core.saved import KEY_PREFIX
from totalorder.sites.core.seals import crossed, electorate
from totalorder.sites.federation import Federation
from totalorder.sites.session.client import KafkaSiteClient, Pulse
from totalorder.sites.session.directory import WAIT_S, at_site, unreachable
from totalorder.sites.session.threads import KafkaLinks

_TAKEOVER_S = 2.0
"""A standby sampler takes over within two heartbeats and this time."""


class Response(NamedTuple):
    """A site's stamps topic id, membership records and newest slices."""

    log: str
    entries: set[Entry]
    pulse: Pulse


class Survey:
    """The constructor reads all sites of the file, and waits `timeout_s` for unreachable ones."""

    def __init__(self, federation: Federation, links: KafkaLinks, timeout_s: float) -> None:
        self.federation, self.links, self.timeout_s = federation, links, timeout_s
        self.membership = Membership(federation.name, federation.ranks)
        self.responses: dict[str, Response] = {}
        results, self.errors = self.request(federation.ranks, lambda client: (*client.membership(), client.pulse()))
        for site, (log, values, pulse) in results.items():
            self.responses[site] = Response(log, self.membership.add(values), pulse)

    # --- requests -----------------------------------------------------------------------------------------------------

    def request[T](
        self, sites: Iterable[str], request: Callable[[KafkaSiteClient], T]
    ) -> tuple[dict[str, T], dict[str, Error]]:
        """Make a request at all these sites at once, and return the results and the errors."""
        running = {site: self.links.call(site, request) for site in sites}
        deadline = self.links.now() + self.timeout_s
        while not all(result.done() for result in running.values()) and self.links.now() < deadline:
            self.links.wait(WAIT_S)

        results: dict[str, T] = {}
        errors: dict[str, Error] = {}
        for site, result in running.items():
            try:
                if not result.done():
                    raise unreachable(site, self.timeout_s, None)
                results[site] = result.result()
            except Error as error:
                errors[site] = at_site(site, error)
        return results, errors

    def require[T](self, sites: Iterable[str], request: Callable[[KafkaSiteClient], T]) -> dict[str, T]:
        """Like `request`, but raise the first error."""
        results, errors = self.request(sites, request)
        for error in errors.values():
            raise error
        return results

    def pause(self, seconds: float) -> None:
        """Wait for this long."""
        deadline = self.links.now() + seconds
        while self.links.now() < deadline:
            self.links.wait(WAIT_S)

    def newest_ms(self, sites: Iterable[str]) -> int:
        """Return the time of the newest slice of any of these sites."""
        return max(self.require(sites, lambda client: client.newest_ms()).values())

    def positions(self, sites: Iterable[str]) -> dict[str, dict[bytes, bytes]]:
        """Return the records of all the federation's subscribers at each site."""
        prefix = f"{KEY_PREFIX}{self.federation.name}/".encode()
        return self.require(sites, lambda client: client.read_all(prefix))

    def is_writing(self, site: str) -> bool:
        """Return whether a usable site appends slices. It takes two heartbeats to see that it does not."""
        before = self.responses[site].pulse
        deadline = self.links.now() + 2 * before.heartbeat_ms / 1000 + _TAKEOVER_S
        while True:
            is_over = self.links.now() >= deadline
            if self.newest_ms([site]) > before.newest_ms:
                return True
            if is_over:
                return False
            self.pause(WAIT_S)

    # --- members ------------------------------------------------------------------------------------------------------

    def error(self, site: str) -> Error | None:
        """Return why the site cannot be used as a member."""
        if site in self.errors:
            return self.errors[site]
        try:
            self.membership.check_site(site, self.responses[site].log, self.responses[site].entries)
        except SettingsError as error:
            return error
        return None

    def split(self) -> Contradiction | None:
        """Return the error for two sites that have sealed each other."""
        if (pair := crossed({site: response.entries for site, response in self.responses.items()})) is None:
            return None
        return sealed_from_both_sides(*pair)

    def omitted(self, left_out: Iterable[str] = ()) -> SettingsError | None:
        """Return the error for an unsealed member that the file lacks, and that would therefore miss a record."""
        known = {*self.federation.ranks, *left_out}
        for site in electorate(self.membership):
            if site not in known and not self.membership.is_sealed(site):
                return SettingsError(
                    f"Member missing from the file: {site!r} belongs to federation {self.federation.name!r}, and is "
                    "not sealed",
                    remedy="Use a federation file that lists all members",
                )
        return None

    def others(self, site: str, absent: Iterable[str] = ()) -> list[str]:
        """Return the other sites that are not sealed. Raises unless all of them are in the file and usable."""
        self.federation.site(site)
        absent = [name if name in self.membership.members else self.federation.site(name).name for name in absent]
        if (problem := self.split() or self.omitted(absent)) is not None:
            raise problem

        others = [s for s in self.federation.ranks if s not in (site, *absent) and not self.membership.is_sealed(s)]
        for other in others:
            if (error := self.error(other)) is not None:
                raise error
        return others

    def spread(self, sites: Iterable[str]) -> None:
        """Write to each site the entries that it lacks."""
        for site in sites:
            entries = self.responses[site].entries
            missing = self.membership.missing(site, entries)
            values = [encode_entry(self.federation.name, entry) for entry in missing]
            self.require([site], lambda client, values=values: [client.announce(value) for value in values])  # type: ignore[misc]
            entries.update(missing)

    def verify(self, sites: Iterable[str]) -> None:
        """Raise Contradiction if another command has written a different record in the meantime."""
        for _, values in self.require(sites, lambda client: client.membership()).values():
            self.membership.add(values)


def sealed_from_both_sides(one: str, other: str) -> Contradiction:
    """Return the error for two sites whose seals were made without knowledge of each other."""
    return Contradiction(
        f"Sealed from both sides: sites {one!r} and {other!r} have sealed each other, so their orders differ",
        remedy="Choose the side that keeps its order. At the other side, delete <domain>.sites and rebuild the "
        f"subscribers. Then run `totalorder sites join`. See {BOTH_SIDES}",
    )
