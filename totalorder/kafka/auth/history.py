"""Decides whether a refused login is a wrong setting or a transient error.

Brokers refuse valid credentials while they start, at a connection rate limit, and when a renewed token names another
session. A refusal is therefore final only if this process has never logged in with those credentials.
"""

import hashlib
import math
import re
import time
from collections.abc import Mapping

from totalorder.errors import BrokerUnavailable

_TRANSIENT = re.compile(r"Too many connects|Cannot change principals", re.IGNORECASE)
"""Amazon MSK's refusals that say nothing about the credentials."""
_APART_S = 45.0
"""Refusals further apart are separate faults. librdkafka reports a repeated error only every 30 s."""
_RECENT_S = 10.0
REFUSED_REMEDY = "Check whether the credentials were changed or revoked, and the broker's limit on new connections"


def is_transient_refusal(text: str) -> bool:
    """Returns whether the broker's reason for refusing a login shows that a retry can succeed."""
    return _TRANSIENT.search(text) is not None


class LoginHistory:
    """The outcomes of this process's logins to one cluster with one set of credentials. Any thread may use it."""

    def __init__(self) -> None:
        self._has_succeeded = False
        self._first_s = self._last_s = -math.inf
        self._reason = ""

    def succeeded(self) -> None:
        """Records that a broker accepted the login, or served a client that needed it."""
        self._has_succeeded, self._first_s, self._last_s = True, -math.inf, -math.inf

    def refused(self, reason: str) -> bool:
        """Records a refusal, and returns whether to retry."""
        now_s = time.monotonic()
        if now_s - self._last_s > _APART_S:
            self._first_s = now_s
        self._last_s, self._reason = now_s, reason
        return self._has_succeeded or is_transient_refusal(reason)

    @property
    def recent_refusal(self) -> str:
        """The broker's reason if the latest login was refused a moment ago, and otherwise empty."""
        return self._reason if time.monotonic() - self._last_s < _RECENT_S else ""

    def raise_if_refused_for(self, timeout_s: float, servers: str) -> None:
        """Raises BrokerUnavailable if refusals have continued for this long without a success."""
        first_s, last_s = self._first_s, self._last_s
        if first_s > -math.inf and last_s - first_s > timeout_s:
            raise BrokerUnavailable(
                f"The Kafka broker at {servers} has refused the login for {last_s - first_s:.0f} s: {self._reason}",
                remedy=REFUSED_REMEDY,
            )


_histories: dict[bytes, LoginHistory] = {}


def history_of(bootstrap_servers: str, kafka: Mapping[str, str]) -> LoginHistory:
    """Returns the history that all clients of this process share for these servers and `sasl.*` settings."""
    login = sorted((str(name), str(value)) for name, value in kafka.items() if "sasl." in str(name))
    key = hashlib.sha256(repr((bootstrap_servers, login)).encode()).digest()
    return _histories.get(key) or _histories.setdefault(key, LoginHistory())
