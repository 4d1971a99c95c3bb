"""Takes over a subscriber id at its sites, and writes its records at its home.

A new process writes a claim at every site of its predecessor, and then reads those sites. A running process writes its
delivery reservation at its home, and then reads that site. One of the two therefore sees the other: either the new
process flags the reserved events as redelivered, or the old one stops before it delivers them.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import Future
from dataclasses import replace
from functools import partial

from totalorder.errors import BrokerUnavailable, Fenced, SettingsError, StateError
from totalorder.sites.core.moving_home import later_elsewhere, predecessor
from totalorder.sites.core.saved import (
    MergeProgress,
    Process,
    Saved,
    current,
    decode_saved,
    encode_saved,
    key_of,
    key_prefix,
)
from totalorder.sites.session.client import KafkaSiteClient
from totalorder.sites.session.directory import RETRY_S, WAIT_S, SiteDirectory, unreachable

_LOG = logging.getLogger("totalorder.subscriber")
_ELSEWHERE_S = 10.0
"""How long a start at sealed sites waits for the other sites."""

Found = Mapping[str, list[Saved]]
"""The id's records at each site."""
Request = Callable[[str, KafkaSiteClient], list[Saved]]


class Ownership(ABC):
    """One process's hold on an id. Call `take_over` first."""

    is_fixed = False
    """Whether the records say that the home never moves."""

    def __init__(self, directory: SiteDirectory, subscriber: str, nonce: str) -> None:
        self._directory, self._id = directory, subscriber
        self._prefix = key_prefix(directory.federation.name, subscriber)
        self.process = Process(0, nonce)
        self.sites: set[str] = set()
        """The sites that get this process's records. A successor claims the id at all of them."""
        self.claimed: set[str] = set()
        """The sites that `take_over` has read. It leaves out sealed ones."""
        self._counter = 0
        self._former: dict[str, set[bytes]] = {}
        """The keys of earlier processes at each site that was claimed."""

    @property
    @abstractmethod
    def home(self) -> str:
        """The site that has the authoritative record."""

    @abstractmethod
    def take_over(self, wanted: Collection[str], *, after: int, resumes: bool, timeout_s: float) -> Saved | None:
        """Claim the id with a generation above `after`, and return the newest record of the previous processes.

        Raises:
            Fenced: A later process has claimed the id.
        """

    def use(self, sites: Collection[str], *, only: bool = False) -> None:  # noqa: B027
        """Note that the id reads these sites. With `only`, it reads no others any more."""

    def check_change(self, sites: Collection[str]) -> None:  # noqa: B027
        """Raise SettingsError if a successor that reads only these sites might not find the id's record."""

    def extend(self, sites: Collection[str], history: str, timeout_s: float) -> None:  # noqa: B027
        """Prepare to read further sites. Raises StateError if the id has a position of its own at one of them."""

    def copy(self, progress: MergeProgress) -> None:  # noqa: B027
        """Start writing the record at the sites that could become the home."""

    # --- taking over --------------------------------------------------------------------------------------------------

    def look_at(self, site: str) -> "Future[list[Saved]]":
        """Start reading the id's records at a site, without a claim."""
        return self._directory.links.call(site, partial(self._exchange, None, site))

    def _claim(self, sites: set[str], *, after: int, resumes: bool, timeout_s: float) -> Saved | None:
        """Do `take_over` at these sites, and at all that the records there name."""
        directory = self._directory
        while True:
            directory.connect(sites, timeout_s)
            claim = self._record(None) if self.process.generation else None
            found = self._gather(sites, partial(self._exchange, claim), timeout_s)
            named = self._named(found)
            if resumes and claim is None and named <= sites and not self.is_fixed:
                self._check_unsealed_sites(found, timeout_s)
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
        return predecessor(found, directory.membership, resumes=resumes)

    def _check_unsealed_sites(self, found: Found, timeout_s: float) -> None:
        """If all sites in `found` are sealed, raise StateError if another site has a position that they have missed."""
        membership, links = self._directory.membership, self._directory.links
        if not all(map(membership.is_sealed, found)):
            return

        unsealed = (site for site in self._directory.federation.ranks if not membership.is_sealed(site))
        requests = {site: self.look_at(site) for site in unsealed if site in membership.members}
        deadline = links.now() + min(timeout_s, _ELSEWHERE_S)
        while not all(request.done() for request in requests.values()) and links.now() < deadline:
            links.wait(WAIT_S)
        others = {site: one.result() for site, one in requests.items() if one.done() and one.exception() is None}

        own = [saved for records in found.values() for saved in records]
        who = f"all topics of subscriber {self._id!r} are at sealed sites"
        if (site := later_elsewhere(own, others)) is not None:
            raise StateError(
                f"Position unknown: {who}, but its position is at site {site!r}",
                remedy=f"Start it with a topic of {site!r} too. For a separate subscriber, use another id",
            )
        for site in sorted(requests.keys() - others.keys()):
            if not any(saved.progress is not None for saved in own):
                raise StateError(
                    f"Position unknown: {who}, which have none for it, and site {site!r} cannot be read",
                    remedy='Wait until it is reachable. If the id is new, use start="earliest" or start="now" once',
                )
            _LOG.warning("%s, and it cannot check whether site %r has a later position", who, site)

    def _named(self, found: Found) -> set[str]:
        """Return the sites at which the id must be claimed, given its records so far."""
        return {site for records in found.values() for saved in current(records) for site in saved.sites}

    def _gather(self, sites: Iterable[str], request: Request, timeout_s: float) -> Found:
        return self._directory.gather(sites, request, timeout_s)

    def _replace_former(self, sites: Iterable[str], value: bytes, timeout_s: float) -> None:
        """Write a record at these sites, and delete the records of earlier processes there."""
        former = self._former

        def write(site: str, client: KafkaSiteClient) -> list[Saved]:
            records = self._exchange(value, site, client)
            for key in sorted(former.get(site, ())):
                client.write(self._id, key, None)
            return records

        found = self._gather(sites, write, timeout_s)
        self.check(saved for records in found.values() for saved in records)

    # --- saving -------------------------------------------------------------------------------------------------------

    @abstractmethod
    def publish(self, progress: MergeProgress, timeout_s: float) -> None:
        """Write the record wherever a successor may search for it, and delete the records of earlier processes."""

    def save(self, progress: MergeProgress, timeout_s: float, *, confirms: bool = False) -> None:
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
                raise unreachable(home, timeout_s, None, can_seal=len(self.sites) > 1)
            links.wait(WAIT_S)
            self._directory.poll()

    def submit(self, progress: MergeProgress | None, *, confirms: bool) -> "Future[list[Saved]]":
        """Start writing the record at the home. With `confirms`, the result has the records to pass to `check`."""
        home, value = self.home, None if progress is None else self._record(progress)
        return self._directory.links.call(home, partial(self._exchange if confirms else self._write, value, home))

    def check(self, records: Iterable[Saved]) -> None:
        """Raise Fenced if a later process has written one of the records."""
        if (newest := max((saved.process for saved in records), default=self.process)) > self.process:
            raise Fenced(
                f"Subscriber id taken over: another process holds {self._id!r} with generation {newest.generation}",
                remedy="To run replicas of one service, give them all this id, the same home and standby=True "
                "(--standby). Use separate ids for separate applications or databases",
            )

    def _record(self, progress: MergeProgress | None) -> bytes:
        self._counter += 1
        sites = tuple(sorted(self.sites))
        saved = Saved(process=self.process, counter=self._counter, home=self.home, sites=sites, progress=progress)
        return encode_saved(replace(saved, fixed=self.is_fixed))

    def _write(self, value: bytes | None, _: str, client: KafkaSiteClient) -> list[Saved]:
        if value is not None:
            client.write(self._id, key_of(self._prefix, self.process), value)
        return []

    def _exchange(self, value: bytes | None, site: str, client: KafkaSiteClient) -> list[Saved]:
        self._write(value, site, client)
        return [decode_saved(found) for found in client.read(self._id, self._prefix).values()]


class FixedOwnership(Ownership):
    """The hold on an id that saves and fences only at `home`, even while that site is sealed.

    Its first start claims the id at all its sites, and leaves a claim there that names the home.
    """

    def __init__(self, directory: SiteDirectory, subscriber: str, nonce: str, home: str) -> None:
        super().__init__(directory, subscriber, nonce)
        self._home = home
        self._wanted: set[str] = set()

    @property
    def home(self) -> str:
        """See Ownership."""
        return self._home

    def take_over(self, wanted: Collection[str], *, after: int, resumes: bool, timeout_s: float) -> Saved | None:
        """See Ownership."""
        self._wanted, self.sites = set(wanted), {self._home}
        return self._claim({self._home}, after=after, resumes=resumes, timeout_s=timeout_s)

    def _named(self, found: Found) -> set[str]:
        claims = [saved for records in found.values() for saved in current(records)]
        if (newest := max(claims, key=lambda saved: saved.age, default=None)) and newest.fixed:
            self._check_home(newest.home)

        self.is_fixed = any(saved.fixed and saved.progress for saved in current(found[self._home]))
        if not self.is_fixed:
            self.sites |= self._wanted
        return super()._named(found) | self.sites

    def _check_home(self, home: str) -> None:
        if home != self._home:
            raise SettingsError(
                f"Id has another home: the standbys of {self._id!r} are at site {home!r}, not {self._home!r}",
                remedy="Give each region's replicas an id of their own. To move the id, stop all its processes, and "
                "start it once with the new home and without standby",
            )

    def _gather(self, sites: Iterable[str], request: Request, timeout_s: float) -> Found:
        return self._directory.gather(sites, request, timeout_s, needs=self._home)

    def publish(self, progress: MergeProgress, timeout_s: float) -> None:
        """See Ownership."""
        self.is_fixed, self.sites = True, {self._home}
        self._replace_former([self._home], self._record(progress), timeout_s)
        self._replace_former(self._former.keys() - self.sites, self._record(None), timeout_s)
        self._former = {}
