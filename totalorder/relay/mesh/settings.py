"""The settings of a relay in a mesh."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from totalorder.common.user_input import format_address, parse_address
from totalorder.errors import SettingsError
from totalorder.relay.overlay.messages import Address
from totalorder.relay.server.settings import is_loopback

DEFAULT_PEER_PORT = 8471


@dataclass(frozen=True, kw_only=True)
class MeshSettings:
    """How a relay reaches and authenticates other relays. Addresses have the form `HOST:PORT`.

    Attributes:
        listen: Where to accept links. Port 0 chooses a free port.
        advertise: The address that other relays connect to, if it is not `listen`.
        join: Addresses of relays that are already in the mesh. The list may include this relay.
        cert: This relay's certificate chain, in PEM format. It is optional only if all addresses are on loopback.
        key: Its private key, if that is not in `cert`.
        ca: The certificates of the authorities that sign relays' certificates.
        replaces: The id of a dead or slow relay whose place this relay takes.

    Raises:
        SettingsError: A value is invalid, or the settings contradict each other.
    """

    listen: str = f"127.0.0.1:{DEFAULT_PEER_PORT}"
    advertise: str | None = None
    join: Sequence[str] = ()
    cert: Path | None = None
    key: Path | None = None
    ca: Path | None = None
    replaces: str | None = None

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.ca is None) or (self.key is not None and self.cert is None):
            raise SettingsError("Incomplete TLS settings for peers", remedy="Give both --peer-cert and --peer-ca")
        host, _ = split_address("--peer-listen", self.listen)
        if self.advertise is None and host in ("0.0.0.0", "::"):  # noqa: S104
            raise SettingsError(
                f"Other relays cannot connect to {host}",
                remedy="Add --peer-advertise HOST:PORT, or give this machine's name in --peer-listen",
            )
        remote = [("--join", address) for address in self.join]
        remote += [] if self.advertise is None else [("--peer-advertise", self.advertise)]
        for option, address in remote:
            if split_address(option, address)[1] == 0:
                raise SettingsError(f"Invalid {option} address: {address!r}", remedy="Use a port other than 0")
        for option, address in [("--peer-listen", self.listen), *remote]:
            if self.cert is None and not is_loopback(split_address(option, address)[0]):
                raise SettingsError(
                    f"Mutual TLS is required beyond loopback: {option} {address}",
                    remedy="Add --peer-cert and --peer-ca",
                )
        if self.replaces is not None and not re.fullmatch(r"[0-9a-f]{32}", self.replaces):
            raise SettingsError(
                f"Invalid relay id for --replaces: {self.replaces!r}",
                remedy="Use the 32 hexadecimal digits that `totalorder relay status` or the relay's log shows",
            )
        if self.replaces is not None and not self.join:
            raise SettingsError("--replaces needs --join", remedy="Add the address of a relay that is running")


def split_address(option: str, text: str) -> tuple[str, int]:
    """Returns the host and the port of a relay's peer address."""
    host, port = parse_address(option, text, DEFAULT_PEER_PORT)
    try:
        msgspec.convert(format_address((host, port)), Address)
        host.encode("idna")
    except msgspec.ValidationError, UnicodeError:
        raise SettingsError(
            f"Invalid {option} address: {text!r}", remedy="Use an ASCII host name or an IP address"
        ) from None
    return host, port
