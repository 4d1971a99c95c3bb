"""The hold on an id without standbys. Its home moves to another of its sites when it is sealed."""

from collections.abc import Collection
from concurrent.futures import Future
from functools import partial

from totalorder.errors import Fenced, SettingsError
from totalorder.sites.core.moving_home import forked
from totalorder.sites.core.saved import MergeProgress, Saved, current
from totalorder.sites.session.directory import SiteDirectory
from totalorder.sites.session.ownership import Ownership


class MovingOwnership(Ownership):
    """Copies the record to all the id's sites. Without `home`, the first one is the topics' lowest-ranked site."""

    def __init__(self, directory: SiteDirectory, subscriber: str, nonce: str, home: str | None) -> None:
        super().__init__(directory, subscriber, nonce)
        self._home, self._seals = home or "", 0
        """The home, and the number of its seals when it was chosen."""
        self._added: set[str] = set()
        """The sites of a change that the home has not confirmed. A successor would not replace a copy there."""
        self._informed: set[str] = set()
        """The sites that are known to have a record that leads to the home. A sealed site gets no new one."""
        self._copies: dict[str, Future[list[Saved]]] = {}

    @property
    def home(self) -> str:
        """The site that has the authoritative record. It changes only if that site is sealed.

        Raises Fenced if a successor may have claimed the id only at sites that are sealed now.
        """
        absences = self._directory.membership.absences
        # A successor leaves out a sealed site, so its claim is at the other sites only, even after the rejoin.
        if self._directory.is_skipped(self._home) or len(absences(self._home)) > self._seals:
            others = self.sites - {self._home}
            moved = self._first_usable(others)
            if others and moved is None and not self._directory.is_skipped(self._home):
                raise Fenced(
                    f"Subscriber id may have been taken over: {self._home!r}, the home of {self._id!r}, was sealed "
                    "while this process was away, and its other sites are sealed now",
                    remedy="Make sure that no other process holds the id, and start again",
                )
            self._home = moved or self._home
            self._seals = len(absences(self._home))
        return self._home

    def _first_usable(self, sites: Collection[str]) -> str | None:
        usable = (site for site in self._directory.federation.ranks if not self._directory.is_skipped(site))
        return next((site for site in usable if site in sites), None)

    def take_over(self, wanted: Collection[str], *, after: int, resumes: bool, timeout_s: float) -> Saved | None:
        """See Ownership."""
        self.sites = {*wanted, *([self._home] if self._home else [])}
        self._directory.connect(self.sites, timeout_s)
        if (first := self._first_usable(wanted)) is None:
            raise SettingsError(
                f"Site is sealed: all topics of subscriber {self._id!r} are at {', '.join(sorted(wanted))}",
                remedy="Run `totalorder sites rejoin`, or add a topic of another site. An id that has never used "
                "another site can also subscribe without home= and wait_for=",
            )
        self._home = self._home or first
        self._seals = len(self._directory.membership.absences(self._home))
        former = self._claim(set(self.sites), after=after, resumes=resumes, timeout_s=timeout_s)
        if self._first_usable(wanted) is None:  # their records have named an unsealed site
            self._informed = set(wanted)
        return former

    def use(self, sites: Collection[str], *, only: bool = False) -> None:
        """See Ownership."""
        self.sites = {self.home, *sites} if only else {*self.sites, *sites}

    def check_change(self, sites: Collection[str]) -> None:
        """See Ownership."""
        if sites and self._first_usable(sites) is None and self._informed.isdisjoint(sites):
            raise SettingsError(
                f"Site is sealed: all new topics of subscriber {self._id!r} are at {', '.join(sorted(sites))}, "
                "where a restart might not find its position",
                remedy="Keep a topic of an unsealed site until you have run `totalorder sites rejoin`",
            )

    def extend(self, sites: Collection[str], history: str, timeout_s: float) -> None:
        """See Ownership. It claims the id at those that are new."""
        self._added = set(sites) - self.sites
        found = self._gather(self._added, partial(self._exchange, None), timeout_s)
        for site, records in found.items():
            for saved in current(records)[:1]:
                if saved.progress is not None and saved.home == site and saved.progress.history != history:
                    raise forked([self.home, site])

        # An earlier copy of this process is a claim already. Replacing it could uncover a fenced process's record.
        copied = {site for site, records in found.items() if any(one.process == self.process for one in records)}
        found = {**found, **self._gather(self._added - copied, partial(self._exchange, self._record(None)), timeout_s)}
        self.check(saved for records in found.values() for saved in records)

    def publish(self, progress: MergeProgress, timeout_s: float) -> None:
        """See Ownership. The home gets the record first."""
        self.save(progress, timeout_s, confirms=True)
        if self._added:
            self._informed, self._added = set(), set()
        self._replace_former({*self.sites, *self._former}, self._record(progress), timeout_s)
        self._informed |= {site for site in self.sites if not self._directory.is_skipped(site)}
        self._former = {}

    def copy(self, progress: MergeProgress) -> None:
        """Start writing the record at the other sites, except those that are sealed or still busy with a copy."""
        value = self._record(progress)
        for site in sorted(self.sites - self._added - {self.home}):
            if not self._directory.is_skipped(site) and (site not in self._copies or self._copies[site].done()):
                self._copies[site] = self._directory.links.call(site, partial(self._write, value, site))
