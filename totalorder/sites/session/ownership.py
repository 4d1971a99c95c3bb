"""Takes over a subscriber id at its sites, and writes its records there.

A new process writes a claim at every site of its predecessor, and then reads those sites. A running process writes its
delivery reservation at its home, and then reads that site. One of the two therefore sees the other: either the new
process flags the reserved events as redelivered, or the old one stops before it delivers them.
"""

from collections.abc import Collection, Iterable
from concurrent.futures import Future
from functools import partial

from totalorder.errors import BrokerUnavailable, Fenced, SettingsError
from totalorder.sites.core.saved import (
    Process,
    Progress,
    Saved,
    current,
    decode_saved,
    encode_saved,
    forked,
    key_of,
    key_prefix,
    predecessor,
)
from totalorder.sites.session.client import KafkaSiteClient
from totalorder.sites.session.directory import RETRY_S, WAIT_S, SiteDirectory, unreachable


class Ownership:
    """One process's hold on an id. Call `take_over` first."""

    def __init__(self, directory: SiteDirectory, subscriber: str, nonce: str) -> None:
        self._directory, self._id = directory, subscriber
        self._prefix = key_prefix(directory.federation.name, subscriber)
        self.process = Process(0, nonce)
        self._home, self._seals = "", 0
        """The home, and the number of its seals when it was chosen."""
        self.sites: set[str] = set()
        """The sites that get this process's records. A successor claims the id at all of them."""
        self.claimed: set[str] = set()
        """The sites that `take_over` has read. It leaves out sealed ones."""
        self._counter = 0
        self._former: dict[str, set[bytes]] = {}
        """The keys of earlier processes at each site that was claimed."""
        self._added: set[str] = set()
        """The sites of a change that the home has not confirmed. A successor would not replace a copy there."""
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

    def take_over(
        self, wanted: Collection[str], home: str | None, *, after: int, resumes: bool, timeout_s: float
    ) -> Saved | None:
        """Claim the id with a generation above `after`, and return the newest record of the previous processes.

        Raises:
            Fenced: A later process has claimed the id.
        """
        self.sites = {*wanted, *([home] if home else [])}
        self._directory.connect(self.sites, timeout_s)
        if (first := self._first_usable(wanted)) is None:
            raise SettingsError(
                f"Site is sealed: all topics of subscriber {self._id!r} are at {', '.join(sorted(wanted))}",
                remedy="Run `totalorder sites rejoin`, or add a topic of another site. An id that has never used "
                "another site can also subscribe without home= and wait_for=",
            )
        self._home, sites = home or first, set(self.sites)
        self._seals = len(self._directory.membership.absences(self._home))
        while True:
            self._directory.connect(sites, timeout_s)
            claim = self._record(None) if self.process.generation else None
            found = self._directory.gather(sites, partial(self._exchange, claim), timeout_s)
            named = {site for records in found.values() for saved in current(records) for site in saved.sites}
            if claim is not None:
                self.check(saved for records in found.values() for saved in records)
            if not named <= sites:
                sites |= named
            elif claim is None:
                last = max((saved.process.generation for records in found.values() for saved in records), default=0)
                self.process = self.process._replace(generation=max(last, after) + 1)
            else:
                break
        for site, records in found.items():
            self._former[site] = {key_of(self._prefix, one.process) for one in records if one.process < self.process}
        self.claimed = set(found)
        return predecessor(found, self._directory.membership, resumes=resumes)

    def extend(self, sites: Collection[str], history: str, timeout_s: float) -> None:
        """Claim the id at further sites. Raises StateError if it has a position of its own at one of them."""
        self._added = set(sites)
        found = self._directory.gather(sites, partial(self._exchange, None), timeout_s)
        for site, records in found.items():
            for saved in current(records)[:1]:
                if saved.progress is not None and saved.home == site and saved.progress.history != history:
                    raise forked([self.home, site])
        found = self._directory.gather(sites, partial(self._exchange, self._record(None)), timeout_s)
        self.check(saved for records in found.values() for saved in records)

    def publish(self, progress: Progress, timeout_s: float) -> None:
        """Write the record at the home and then at all other sites, and delete the records of earlier processes."""
        self.save(progress, timeout_s, confirms=True)
        self._added = set()
        former, self._former, value = self._former, {}, self._record(progress)

        def replace(site: str, client: KafkaSiteClient) -> list[Saved]:
            records = self._exchange(value, site, client)
            for key in sorted(former.get(site, ())):
                client.write(self._id, key, None)
            return records

        found = self._directory.gather({*self.sites, *former}, replace, timeout_s)
        self.check(saved for records in found.values() for saved in records)

    def save(self, progress: Progress, timeout_s: float, *, confirms: bool = False) -> None:
        """Write the record at the home and wait. With `confirms`, also check for a successor."""
        links = self._directory.links
        deadline, copy_at = links.now() + timeout_s, links.now() + RETRY_S
        while True:
            home, result = self.home, self.submit(progress, confirms=confirms)
            while not result.done() and self.home == home and links.now() < deadline:
                links.wait(WAIT_S)
                self._directory.poll()
                if links.now() >= copy_at and not self._former:  # the home may be down, and be sealed next
                    copy_at = deadline
                    self.copy(progress)
            if result.done() and not isinstance(result.exception(), BrokerUnavailable):
                self.check(result.result())
                return
            if links.now() >= deadline:
                raise unreachable(home, timeout_s, None)
            links.wait(WAIT_S)
            self._directory.poll()

    def submit(self, progress: Progress | None, *, confirms: bool) -> "Future[list[Saved]]":
        """Start writing the record at the home. With `confirms`, the result has the records to pass to `check`."""
        home, value = self.home, None if progress is None else self._record(progress)
        return self._directory.links.call(home, partial(self._exchange if confirms else self._write, value, home))

    def copy(self, progress: Progress) -> None:
        """Start writing the record at the other sites, except those that are sealed or still busy with a copy."""
        value = self._record(progress)
        for site in sorted(self.sites - self._added - {self.home}):
            if not self._directory.is_skipped(site) and (site not in self._copies or self._copies[site].done()):
                self._copies[site] = self._directory.links.call(site, partial(self._write, value, site))

    def check(self, records: Iterable[Saved]) -> None:
        """Raise Fenced if a later process has written one of the records."""
        if (newest := max((saved.process for saved in records), default=self.process)) > self.process:
            raise Fenced(
                f"Subscriber id taken over: another process holds {self._id!r} with generation {newest.generation}",
                remedy="Run one process per id, because a federation has no standbys. Use separate ids only for "
                "separate applications, because each id receives every event",
            )

    def _record(self, progress: Progress | None) -> bytes:
        self._counter += 1
        sites = tuple(sorted(self.sites))
        return encode_saved(
            Saved(process=self.process, counter=self._counter, home=self.home, sites=sites, progress=progress)
        )

    def _write(self, value: bytes | None, _: str, client: KafkaSiteClient) -> list[Saved]:
        if value is not None:
            client.write(self._id, key_of(self._prefix, self.process), value)
        return []

    def _exchange(self, value: bytes | None, site: str, client: KafkaSiteClient) -> list[Saved]:
        self._write(value, site, client)
        return [decode_saved(found) for found in client.read(self._id, self._prefix).values()]
