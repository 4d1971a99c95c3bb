"""Keeps a site's clock from falling behind those of the other sites.

A subscriber of several sites waits for the one whose slice times are lowest, so a slow clock would add its error to the
latency. Clocks never affect agreement. A site that is behind therefore appends one heartbeat with the other site's time
to its own slice log, and its samplers continue from there at the normal rate.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import structlog

from totalorder.errors import Error, SettingsError
from totalorder.sites.core.clock import SiteClock
from totalorder.sites.federation import Federation, Site
from totalorder.sites.session.client import KafkaSiteClient

_RETRY_S = 2.0
_WARN_MS = 100


def own_site(federation: Federation, domain: str, name: str | None) -> Site:
    """Return the site with this name and domain, or without a name, the only one with this domain."""
    found = [federation.site(name)] if name else [site for site in federation.sites if site.domain == domain]
    if len(found) != 1 or found[0].domain != domain:
        raise SettingsError(
            f"Cannot identify this site: federation {federation.name!r} does not have exactly one that matches domain "
            f"{domain!r}",
            remedy="Check the domain. If several sites have this domain, name this one with --site",
        )
    return found[0]


@contextmanager
def following_clocks(path: str, domain: str, name: str | None) -> Iterator[None]:
    """Run a ClockFollower for the site of this domain during the block."""
    federation = Federation.load(path)
    with closing(ClockFollower(federation, own_site(federation, domain, name))):
        yield


class ClockFollower:
    """Reads the slice logs of all sites, each in a thread, until it is closed. It outlasts outages."""

    def __init__(self, federation: Federation, own: Site) -> None:
        self._clock, self._closing = SiteClock(), threading.Event()
        self._others: dict[str, int] = dict.fromkeys(federation.ranks.keys() - {own.name}, 0)
        self._threads = [
            threading.Thread(
                target=self._follow,
                args=(site, self._on_own if site is own else self._on_other),
                name=f"totalorder-clock-{site.name}",
                daemon=True,
            )
            for site in federation.sites
        ]
        self._own_ms = self._appended_ms = 0
        for thread in self._threads:
            thread.start()

    def _on_other(self, client: KafkaSiteClient, time_ms: int) -> None:
        self._others[client.site.name] = time_ms

    def _on_own(self, client: KafkaSiteClient, time_ms: int) -> None:
        now_ms = time.monotonic() * 1000
        if time_ms > self._appended_ms:  # so a slice of a sampler has followed the last heartbeat from here
            self._clock.note(time_ms, now_ms)
            site, other_ms = max(self._others.items(), key=lambda pair: pair[1], default=("", 0))
            if time_ms > self._own_ms and (behind_ms := self._clock.behind_ms(other_ms, now_ms)):
                client.append_heartbeat(other_ms)
                self._appended_ms = other_ms
                if behind_ms >= _WARN_MS:
                    structlog.get_logger().warning(
                        "moved the clock forward to another site's", site=site, by_ms=behind_ms
                    )
        self._own_ms = time_ms

    def _follow(self, site: Site, take: Callable[[KafkaSiteClient, int], None]) -> None:
        failures = 0
        while not self._closing.is_set():
            try:
                with closing(KafkaSiteClient(site)) as client:
                    for time_ms in client.slice_times():
                        if self._closing.is_set():
                            return
                        take(client, time_ms)
                        failures = 0
            except Error as error:
                failures += 1
                if failures == 3:  # not at once, because a job creates its slice log as it starts
                    structlog.get_logger().warning("cannot follow a site's clock", site=site.name, reason=error.what)
                self._closing.wait(_RETRY_S)

    def close(self) -> None:
        """Stop reading. A thread that is blocked on an unreachable site ends by itself later."""
        self._closing.set()
        for thread in self._threads:
            thread.join(_RETRY_S / len(self._threads))
