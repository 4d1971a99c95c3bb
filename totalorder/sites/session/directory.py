"""Keeps track of which sites are members and which are sealed, and sends requests to several sites at once."""

from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import Future
from functools import partial
from typing import NamedTuple

from totalorder.errors import BrokerUnavailable, Error, SettingsError, SubscriptionEnded
from totalorder.sites.core.membership import Entry, Membership
from totalorder.sites.core.merge import Merge
from totalorder.sites.federation import Federation
from totalorder.sites.session.client import KafkaSiteClient
from totalorder.sites.session.threads import KafkaLinks
from totalorder.subscriber.cancellation import is_cancelled

WAIT_S = 0.1
RETRY_S = 1.0
"""How often the membership is read at each site, and how soon a failed request is repeated."""


class _Poll(NamedTuple):
    result: "Future[tuple[str, list[bytes | None]]]"
    frontier_ms: int


class SiteDirectory:
    """Reads the membership records of the sites in use, and passes them to `merge` once it is set."""

    def __init__(self, federation: Federation, links: KafkaLinks) -> None:
        self.federation, self.links = federation, links
        self.membership = Membership(federation.name, federation.ranks)
        self.merge: Merge | None = None
        self._due: dict[str, float] = {}
        """When to read the membership next, for each site in use."""
        self._polls: dict[str, _Poll] = {}
        self._verified: set[str] = set()
        self._failures: dict[str, Error] = {}
        self._counts: dict[str, int] = {}
        """The number of membership records that have been read at each site."""

    def connect(self, sites: Iterable[str], timeout_s: float) -> None:
        """Wait until each site is verified as a member, or is known to be sealed.

        Raises:
            BrokerUnavailable: A site did not respond in time.
            SettingsError: A site is not the member that the federation file describes.
        """
        wanted, deadline = sorted(sites), self.links.now() + timeout_s
        self.check_listed(wanted)
        self.use(wanted)
        while True:
            self.poll()
            if not (pending := self.pending(wanted)):
                return
            # A site that has not responded yet may still report that a refused one is sealed.
            refusals = [error for site in pending if (error := self._refusal(site)) is not None]
            is_over = self.links.now() >= deadline
            if refusals and (is_over or len(refusals) == len(pending)):
                raise refusals[0]
            if is_over:
                raise unreachable(pending[0], timeout_s, self._failures.get(pending[0]))
            if is_cancelled():
                raise SubscriptionEnded(f"Start was stopped: site {pending[0]!r} had not responded")
            self.links.wait(WAIT_S)

    def pending(self, sites: Iterable[str]) -> list[str]:
        """Return the sites for which `connect` would wait."""
        return sorted(site for site in sites if site not in self._verified and not self.is_skipped(site))

    def use(self, sites: Iterable[str]) -> None:
        """Read the membership at these sites too, as far as the file has them."""
        for site in sorted(self.federation.ranks.keys() & set(sites)):
            self._due.setdefault(site, 0.0)

    def check_listed(self, sites: Iterable[str]) -> None:
        """Raise SettingsError if the file lacks one of these sites, unless that is sealed."""
        for site in sorted(set(sites) - self.federation.ranks.keys()):
            if site not in self.membership.members:
                self.federation.site(site)
            if not self.membership.is_sealed(site):
                raise SettingsError(
                    f"Site missing from the file: this subscriber has read {site!r}, which is still in the federation",
                    remedy=f"Put {site!r} back into the file. To remove it at one point for all replicas, run "
                    f"`totalorder sites leave {site}` while they are running, and then delete it from the file",
                )

    def keep(self, sites: Collection[str]) -> None:
        """Stop reading the membership at all other sites."""
        self._due = {site: due for site, due in self._due.items() if site in sites}
        self._verified &= set(sites)

    def is_skipped(self, site: str) -> bool:
        """Return whether a site is sealed, and another site in use is not. Nothing waits for a skipped site."""
        is_sealed = self.membership.is_sealed
        return is_sealed(site) and not all(map(is_sealed, self._due))

    def has_read(self, counts: Mapping[str, int]) -> bool:
        """Return whether this many membership records have been read at each site. If not, read them again soon."""
        unread = [site for site, count in counts.items() if site in self._due and count > self._counts.get(site, 0)]
        unread = [site for site in unread if not self.is_skipped(site)]
        self._due |= dict.fromkeys(set(unread) - self._failures.keys(), 0.0)
        return not unread

    def check(self) -> None:
        """Raise the error of a site that is no longer the member that it was."""
        for site in self._due:
            if (error := self._refusal(site)) is not None and not self.is_skipped(site):
                raise error

    def _refusal(self, site: str) -> Error | None:
        error = self._failures.get(site)
        return None if isinstance(error, BrokerUnavailable) else error

    def poll(self) -> None:
        """Process the membership records that have arrived, and request them again where that is due."""
        for site in [site for site, poll in self._polls.items() if poll.result.done()]:
            self._take(site, self._polls.pop(site))
        now, lanes = self.links.now(), {} if self.merge is None else self.merge.lanes
        is_urgent = self.merge is not None and self.merge.needs_check
        for site, due in self._due.items():
            is_useful = is_urgent and site in lanes and not lanes[site].is_sealed and site not in self._failures
            if site not in self._polls and (now >= due or is_useful):
                frontier_ms = lanes[site].frontier_ms if site in lanes else 0
                self._polls[site] = _Poll(self.links.call(site, lambda client: client.membership()), frontier_ms)
                self._due[site] = now + RETRY_S

    def _take(self, site: str, poll: _Poll) -> None:
        try:
            log, values = poll.result.result()
        except Error as error:
            self._failures[site] = error if isinstance(error, BrokerUnavailable) else at_site(site, error)
            return
        entries = self._add(values)
        self._counts[site] = len(values)
        try:
            self.membership.check_site(site, log, entries)
        except SettingsError as error:
            self._failures[site] = error
            return
        self._failures.pop(site, None)
        self._verified.add(site)
        if self.merge is not None:
            self.merge.checked(site, poll.frontier_ms)

    def _add(self, values: list[bytes | None]) -> set[Entry]:
        known = len(self.membership.entries)
        entries = self.membership.add(values)
        if self.merge is not None and len(self.membership.entries) > known:
            self.merge.learn(self.membership)
        return entries

    def refresh(self, sites: Iterable[str], timeout_s: float) -> None:
        """Read the membership records of these sites now, except of those that are skipped."""
        for _, values in self.gather(sites, lambda _, client: client.membership(), timeout_s).values():
            self._add(values)

    def gather[T](
        self,
        sites: Iterable[str],
        request: Callable[[str, KafkaSiteClient], T],
        timeout_s: float,
        *,
        skips: bool = True,
        needs: str = "",
    ) -> dict[str, T]:
        """Make a request at each site, with retries, and return the results. With `skips`, sealed sites are left out.

        The site `needs` is never left out.

        Raises:
            BrokerUnavailable: A site did not respond in time.
        """
        deadline, due = self.links.now() + timeout_s, dict.fromkeys(sorted(sites), 0.0)
        running: dict[str, Future[T]] = {}
        results: dict[str, T] = {}
        failures: dict[str, Error] = {}
        while True:
            for site in list(due):
                if skips and site != needs and self.is_skipped(site):
                    del due[site]
                elif site not in running:
                    if self.links.now() >= due[site]:
                        running[site] = self.links.call(site, partial(request, site))
                elif running[site].done():
                    try:
                        results[site] = running.pop(site).result()
                        del due[site]
                    except BrokerUnavailable as error:
                        due[site], failures[site] = self.links.now() + RETRY_S, error
                    except Error as error:
                        raise at_site(site, error) from error.__cause__
            if not due:
                return results
            if self.links.now() >= deadline:
                site = next(iter(due))
                raise unreachable(site, timeout_s, failures.get(site), can_seal=skips and site != needs)
            self.links.wait(WAIT_S)
            self.poll()


def at_site[E: Exception](site: str, error: E) -> E:
    """Add the name of its site to an error's message, and return the error."""
    if isinstance(error, Error) and repr(site) not in error.what:
        Error.__init__(error, f"{error.what} (site {site!r})", remedy=error.remedy)
    return error


def unreachable(site: str, timeout_s: float, cause: Error | None, *, can_seal: bool = True) -> BrokerUnavailable:
    """Return the error for a site that did not respond. `can_seal` says whether a seal would end the need for it."""
    seal = f". If it will stay down, run `totalorder sites seal {site}`" if can_seal else ", and start again"
    return BrokerUnavailable(
        f"Site unreachable: {site!r} did not respond within {timeout_s:g} s" + (f" ({cause.what})" if cause else ""),
        remedy=f"Check its brokers and the link{seal}",
    )
