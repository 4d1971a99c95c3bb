"""The arguments of a Subscriber or Reader, as a source receives them."""

import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from totalorder.errors import SettingsError
from totalorder.kafka.factory import CLIENTS, Client
from totalorder.kafka.transport import Transport
from totalorder.subscriber.event import Event
from totalorder.subscriber.positions.store import PositionStore
from totalorder.subscriber.validation import (
    check_callback,
    check_choice,
    check_count,
    check_deserializer,
    check_late_limits,
    check_live,
    check_positions,
    check_seconds,
)


@dataclass(frozen=True, kw_only=True, repr=False)  # a repr would show secrets
class Options:
    """See Subscriber and Reader. Construction validates what every source uses, and each source validates the rest."""

    topics: Iterable[str] | None
    start: Any
    pattern: str | None = None
    domain: str = ""
    bootstrap_servers: str = "localhost:9092"
    where: str | None = None
    on_lost: str = "fail"
    live: bool = False
    max_unconfirmed: int = 100_000
    start_timeout_s: float = 60.0
    outage_timeout_s: float = 60.0
    stalled_after_s: float = 10.0
    max_buffered: int = 1_000
    deserializer: Callable[[Event], Any] | None = None
    client: Client = "kafka-python"
    kafka: Mapping[str, Any] | None = None
    federation: Any = None
    wait_for: str = "own"
    max_wait_ms: int | None = None
    max_buffered_events: int | None = None
    # Only for a Reader.
    until: Any = None
    warn_unseen: bool = True
    # Only for a Subscriber.
    id: str = ""
    standby: bool = False
    lease_s: int = 86_400
    save_interval_s: float = 0.0
    positions: PositionStore | None = None
    receipts: bool = True
    control_key: str | None = None
    home: str | None = None
    on_granted: Callable[[Any], object] | None = None
    on_change: Callable[[Any], object] | None = None
    on_stalled: Callable[[Any], object] | None = None
    # For tests. `links` replaces the Kafka clients of a federation.
    transport: Transport | None = None
    live_transport: Transport | None = None
    links: Any = None
    clock: Callable[[], float] = time.monotonic
    wall_clock: Callable[[], float] = time.time
    nonce: str | None = None

    @classmethod
    def of(cls, arguments: Mapping[str, Any]) -> "Options":
        """Create the options from the `locals()` of a constructor, in which `settings` may hold more arguments."""
        given = {name: value for name, value in arguments.items() if name not in ("self", "settings")}
        if isinstance(given["start"], str) and given["start"] == "new" and "id" in given:
            given["start"] = "now"
        return cls(**given, **arguments.get("settings", {}))

    def __post_init__(self) -> None:
        check_choice("on_lost", self.on_lost, "fail", "skip")
        check_choice("client", self.client, *CLIENTS)
        check_count("max_buffered", self.max_buffered)
        check_deserializer(self.deserializer)
        check_positions(self.positions)
        check_seconds("save_interval_s", self.save_interval_s, zero=True)
        for name in ("start_timeout_s", "outage_timeout_s", "stalled_after_s"):
            check_seconds(name, getattr(self, name))
        for name in ("on_granted", "on_change", "on_stalled"):
            check_callback(name, getattr(self, name))

    def changed(self, *names: str) -> list[str]:
        """Return those of the named options that differ from their defaults."""
        return [name for name in names if getattr(self, name) != getattr(Options, name)]

    def check_one_domain(self) -> None:
        """Raise SettingsError unless the options suit a source that reads one domain."""
        if self.domain == "":
            raise SettingsError("Missing argument: domain", remedy="Pass domain=, or federation= for several sites")
        for name in self.changed("wait_for", "home"):
            raise SettingsError(f"{name} needs federation=", remedy="Pass a federation file, or leave it out")
        check_live(self.live, self.max_unconfirmed, self.transport, self.live_transport)
        check_late_limits(self.live, max_wait_ms=self.max_wait_ms, max_buffered_events=self.max_buffered_events)
