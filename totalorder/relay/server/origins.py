"""Decides which web pages may use a relay from a visitor's browser."""

import re
from urllib.parse import urlsplit

from totalorder.errors import SettingsError
from totalorder.relay.core.errors import Refusal, quoted
from totalorder.relay.server.settings import RelaySettings, is_loopback

_DEFAULT_PORTS = {"http": ":80", "https": ":443"}
_SCHEME = re.compile(r"(?!(wss?|file)$)[a-z][a-z0-9+.-]*")
"""Apps and browser extensions have schemes of their own, such as `capacitor`. A page from a file has no origin."""


class OriginPolicy:
    """Allows the relay's own page and the configured origins.

    A relay on loopback without authentication also allows pages on loopback. It refuses other names in the Host
    header, because a web site could point its own name at 127.0.0.1 and would then count as the relay's own page.
    """

    def __init__(self, settings: RelaySettings) -> None:
        self._allows_any = "*" in settings.origins
        self._origins = {_normalized(origin) for origin in settings.origins if origin != "*"}
        self._hosts = {_host_of(origin) for origin in self._origins}
        self._is_local = settings.jwks is None and not settings.public

    def check(self, origin: str | None, host: str | None) -> bool:
        """Raise Refusal for a foreign request. Return whether the request's cookie may be used."""
        if self._is_local and host is not None:
            name = _host_of(f"//{host}")
            if not is_loopback(name) and name not in self._hosts:
                raise Refusal(
                    "forbidden",
                    f"Host not allowed: {quoted(host)}",
                    remedy="Connect to localhost, or start the relay with --jwks or --public",
                )
        if origin is None or origin.lower() in self._origins or origin in (f"http://{host}", f"https://{host}"):
            return True
        if self._allows_any or (self._is_local and is_loopback(_host_of(origin))):
            return False
        raise Refusal(
            "forbidden", f"Origin not allowed: {quoted(origin)}", remedy="Start the relay with --origin for this site"
        )


def _host_of(url: str) -> str:
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""


def _normalized(origin: str) -> str:
    text = origin.lower().removesuffix("/")
    scheme, _, address = text.partition("://")
    if not _SCHEME.fullmatch(scheme) or not _host_of(text) or any(char in address for char in "/*?#@"):
        raise SettingsError(
            f"Invalid origin: {origin!r}",
            remedy="Use a scheme and a host, such as https://shop.example or capacitor://localhost",
        )
    return text.removesuffix(_DEFAULT_PORTS.get(scheme, ""))
