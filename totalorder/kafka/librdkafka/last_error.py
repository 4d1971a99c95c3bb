"""The last error of a librdkafka client, kept to explain a timeout."""

import re
from typing import Any

from confluent_kafka import KafkaError

from totalorder.errors import SettingsError
from totalorder.kafka.auth.history import REFUSED_REMEDY, LoginHistory
from totalorder.kafka.throttling import THROTTLING

_INTERRUPTED = re.compile(
    r"Local: |Disconnected|[Tt]imed out|current SASL state|Failed to acquire|no token available|invalid_token"
)
"""librdkafka uses one error code for every login that does not finish, so only its text shows the cause. These are a
lost connection, a renewal that came too early, and a token that is missing or expired while its source is down."""
_ALL_DOWN = int(KafkaError._ALL_BROKERS_DOWN)


def is_refusal(code: int, text: str) -> bool:
    """Returns whether an error means that a broker refused the credentials."""
    is_login = code in (KafkaError._AUTHENTICATION, KafkaError.SASL_AUTHENTICATION_FAILED)
    return is_login and _INTERRUPTED.search(text) is None


class LastError:
    """Remembers the last error and the last failed login of a client."""

    def __init__(self) -> None:
        self._message, self._refusal = "", ""
        self._refused: str | None = None
        """The last refusal, also after it was handled."""

    def note(self, error: Any) -> None:
        """Records a client-level error. Most of these are transient."""
        self.of_client(error.code(), str(error.str()))

    def of_client(self, code: int, text: str) -> None:
        """Records a client-level error, given its code and text."""
        if not (code == _ALL_DOWN and self._message):  # That code only summarizes the earlier errors of each broker.
            self._message = text
        if is_refusal(code, text):
            self._refusal = self._refused = text

    def raise_refusal(self, servers: str, logins: LoginHistory) -> None:
        """Raises SettingsError if a broker refused the login and that is final. Otherwise librdkafka retries."""
        refusal, self._refusal = self._refusal, ""
        if refusal and not logins.refused(refusal):
            raise SettingsError(
                f"The Kafka broker at {servers} refused the login: {refusal}", remedy="Correct the user and password"
            )

    @property
    def remedy(self) -> str:
        """The remedy for a timeout."""
        return REFUSED_REMEDY if self._message == self._refused else "Check that the brokers run and can be reached"

    def hint(self) -> str:
        """Returns the client's last error as a suffix for a timeout message, or "" if there was none."""
        return (f"; last client error: {self._message}" if self._message else "") + THROTTLING.suffix()
