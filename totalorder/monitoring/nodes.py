"""The metrics and health of relays and edge members, made from the status that each already reports."""

import asyncio
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from typing import Any, Protocol

from prometheus_client.core import Metric

from totalorder.errors import Error
from totalorder.monitoring.families import Families
from totalorder.monitoring.server import Health

Status = Mapping[str, Any]
_LOOP_TIMEOUT_S = 4.0
_STALE_S = 30.0
"""An edge member writes its status every second. One that has not done so for this long is stuck."""


class RunningRelay(Protocol):
    """What the metrics need from a `Relay`."""

    def health(self) -> Status: ...
    def status(self) -> Status: ...


class RelayMetrics:
    """The component for a relay."""

    name = "relay"

    def __init__(self, domain: str) -> None:
        self.families = Families(domain=domain)
        self._running: tuple[RunningRelay, asyncio.AbstractEventLoop] | None = None

    def watch(self, relay: RunningRelay, domain: str) -> None:
        """Starts to report on a relay. Call this in its event loop. A leaf learns its domain from its upstream."""
        self.families, self._running = Families(domain=domain), (relay, asyncio.get_running_loop())

    def _call_in_loop(self, question: Callable[[RunningRelay], Status]) -> Status | None:
        """Runs a function in the relay's event loop. Returns None if there is none or it does not respond."""
        if self._running is None:
            return None
        relay, loop = self._running
        answer: Future[Status] = Future()
        try:
            loop.call_soon_threadsafe(lambda: answer.set_result(question(relay)))
            return answer.result(_LOOP_TIMEOUT_S)
        except TimeoutError, RuntimeError:
            return None

    def health(self) -> Health:
        """A relay is live if its event loop responds, and ready if its own `/health` succeeds."""
        if self._running is None:
            return Health(state="starting")
        found = self._call_in_loop(lambda relay: relay.health())
        if found is None:
            return Health(state="unresponsive", live=False)
        return Health(state="ok" if found["status"] == "lagging" else found["status"])  # It still serves from memory.

    def collect(self) -> Iterator[Metric]:
        """See `Component`."""
        if (status := self._call_in_loop(lambda relay: relay.status())) is None:
            return
        gauge, counter, counts = self.families.gauge, self.families.counter, status["counters"]
        clients = {state: status["clients"][state] for state in ("connected", "behind", "replaying")}
        yield gauge("relay_clients", "Connected clients, and those of them that lag or replay.", clients, "state")
        yield gauge("relay_lag_seconds", "For how long the relay has not been current, or 0.", status["lag_s"])
        yield gauge("relay_idle_seconds", "The time since the order last advanced.", status["idle_s"])
        yield gauge("relay_trees", "Trees that the relay holds.", len(status["trees"]))
        yield gauge("relay_history_bytes", "Memory that recent events use.", status["history_bytes"])
        yield gauge(
            "relay_unconfirmed_ratio", "Unstamped events, as a share of their limit.", status["unconfirmed_share"]
        )
        yield counter("relay_events", "Events that were sent to clients.", counts.get("events", 0))
        yield counter("relay_published", "Events that clients published.", counts.get("published", 0))
        yield counter("relay_replays", "Replays of older events.", counts.get("replays", 0))
        yield counter("relay_stalled_clients", "Clients dropped for not reading.", counts.get("stalled_clients", 0))
        refused = {name.partition(".")[2]: count for name, count in counts.items() if name.startswith("refused.")}
        yield counter("relay_refusals", "Requests that were refused, by error code.", refused, "code")


class EdgeMetrics:
    """The component for an edge member. `read_status` returns the content of its status file."""

    name = "edge"

    def __init__(self, group: str, read_status: Callable[[], Status]) -> None:
        self.families = Families(group=group)
        self._read_status, self._started_s = read_status, time.monotonic()

    def _status(self) -> Status | None:
        """Returns the status, unless it is missing or an earlier process wrote it, possibly before a reboot."""
        try:
            status = self._read_status()
        except Error:
            return None
        return status if self._started_s <= status.get("monotonic_s", -1) <= time.monotonic() else None

    def health(self) -> Health:
        """A member is ready while it can accept events, even if it is alone."""
        if (status := self._status()) is None:
            return Health(state="starting")
        if time.monotonic() - status["monotonic_s"] > _STALE_S:
            return Health(state="unresponsive", live=False)
        is_full = any(problem.startswith("Journal is full") for problem in status["problems"])
        return Health(state="journal full" if is_full else "ok")

    def collect(self) -> Iterator[Metric]:
        """See `Component`."""
        if (status := self._status()) is None:
            return
        gauge, counter = self.families.gauge, self.families.counter
        events = {kind: status[kind] for kind in ("published", "delivered", "late", "missed")}
        yield counter("edge_events", "Events that were published, delivered, late or missed.", events, "kind")
        datagrams = {kind: status["datagrams"][kind] for kind in ("sent", "received", "rejected", "replayed")}
        yield counter("edge_datagrams", "Datagrams by kind.", datagrams, "kind")
        yield gauge("edge_members", "Reachable members, including this one.", len(status["members"]))
        yield gauge("edge_uplink_backlog_events", "Events that are not in Kafka yet.", status["uplink_backlog"])
        yield gauge("edge_journal_bytes", "The size of the journal.", status["journal_bytes"])
        yield gauge("edge_journal_limit_bytes", "The size limit of the journal.", status["journal_limit_bytes"])
        yield gauge("edge_problems", "Problems that `totalorder edge status` lists.", len(status["problems"]))
