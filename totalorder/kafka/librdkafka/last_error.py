"""The last error of a librdkafka client, kept to explain a timeout."""

from typing import Any

from confluent_kafka import KafkaError

from totalorder.errors import SettingsError

_LOGIN = {KafkaError._AUTHENTICATION, KafkaError.SASL_AUTHENTICATION_FAILED}
_ALL_DOWN = int(KafkaError._ALL_BROKERS_DOWN)


class LastError:
    """Remembers the last error and the last failed login of a client."""

    def __init__(self) -> None:
        self._said, self._refusal = "", ""

    def note(self, error: Any) -> None:
        """Records a client-level error. Most of these are transient."""
        self.of_client(error.code(), str(error.str()))

    def of_client(self, code: int, text: str) -> None:
        """Records a client-level error, given its code and text."""
        if not (code == _ALL_DOWN and self._said):  # That code only summarizes the earlier errors of each broker.
            self._said = text
        if code in _LOGIN:
            self._refusal = text

    def raise_refusal(self, servers: str) -> None:
        """Raises SettingsError if a broker refused the login."""
        if self._refusal:
            refusal, self._refusal = self._refusal, ""
            raise SettingsError(
                f"The Kafka broker at {servers} refused the login: {refusal}", remedy="Correct the user and password"
            )

    def said(self) -> str:
        """Returns the client's last error as a suffix for a timeout message, or "" if there was none."""
        return f"; last client error: {self._said}" if self._said else ""
