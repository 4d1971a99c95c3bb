"""The settings of a relay."""

import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from totalorder.errors import SettingsError
from totalorder.relay.core.spans import WHOLE_DOMAIN
from totalorder.sequencer.wire.names import valid_topic

DEFAULT_PORT = 8470


@dataclass(frozen=True, kw_only=True)
class RelaySettings:
    """The settings of a relay. docs/reference/cli.md describes the flags of the same names.

    Attributes:
        topics: The topics to serve, each as a tree of its own. None serves the whole domain as one tree.
        where: The filter that the feed has already applied, in a leaf relay.
        live: Whether clients may receive events before their stamps.
        publish: The Kafka topics that clients may write to.
        heartbeat_s: A client that was sent nothing for this long receives an empty frame.
        request_timeout_s: The time for a WebSocket request, and the longest pause in a published value.
        idle_timeout_s: A connection without a request is closed after this time. A load balancer must close it
            first, or a request may meet the close. Their usual timeouts range from 60 to 900 s.
        start_timeout_s: The relay must find a client's start position within this time.
        stall_timeout_s: A client that accepts no data for this long is disconnected.
        linger_s: A tree stays this long after its last client has left, unless the relay reads all trees.
    """

    host: str = "127.0.0.1"
    port: int = DEFAULT_PORT
    topics: Sequence[str] | None = None
    where: str | None = None
    live: bool = False
    publish: Sequence[str] = ()
    jwks: Path | None = None
    audience: str | None = None
    issuer: str | None = None
    clock_skew_s: float = 30.0
    public: bool = False
    origins: Sequence[str] = ()
    tls_cert: Path | None = None
    tls_key: Path | None = None
    reuse_port: bool = False
    history_mb: float = 256
    replays: int = 4
    max_clients: int = 10_000
    drain_s: float = 5.0
    heartbeat_s: float = 5.0
    request_timeout_s: float = 10.0
    idle_timeout_s: float = 920.0
    start_timeout_s: float = 30.0
    stall_timeout_s: float = 60.0
    linger_s: float = 60.0

    def __post_init__(self) -> None:
        if self.topics is not None and not self.topics:
            raise SettingsError("--topics is empty", remedy="Name a topic, or omit it to serve the whole domain")
        for topic in (*(self.topics or ()), *self.publish):
            if not valid_topic(topic) or topic == WHOLE_DOMAIN:
                raise SettingsError(f"Invalid topic name: {topic!r}", remedy="List the topics by name")
        if self.jwks is not None and self.public:
            raise SettingsError("--jwks and --public exclude each other", remedy="Use one of them")
        if self.jwks is None and (self.audience or self.issuer):
            raise SettingsError("--audience and --issuer need --jwks", remedy="Add --jwks FILE")
        if self.jwks is None and not self.public and not is_loopback(self.host):
            raise SettingsError(
                f"Authentication is required to listen on {self.host}",
                remedy="Use --jwks FILE to require tokens, or --public to let anyone read the events",
            )
        if self.tls_key is not None and self.tls_cert is None:
            raise SettingsError("--tls-key needs --tls-cert", remedy="Add --tls-cert FILE")
        for name in ("history_mb", "replays", "max_clients", "heartbeat_s"):
            if not 0 < getattr(self, name) < 1e9:
                raise SettingsError(f"--{name.replace('_', '-')} must be positive: {getattr(self, name)}")
        for name in ("clock_skew_s", "drain_s"):
            if not 0 <= getattr(self, name) <= 3_600:
                raise SettingsError(f"--{name.replace('_', '-')} must be between 0 and 3600: {getattr(self, name)}")

    @property
    def trees(self) -> frozenset[str]:
        """All trees that the relay may need."""
        return frozenset(self.topics or (WHOLE_DOMAIN,))


def is_loopback(host: str) -> bool:
    """Return whether a host name or address can only mean this machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"
