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
        """Takes what is amiss with the client as a whole; most of it passes."""
        self.of_client(error.code(), str(error.str()))

    def of_client(self, code: int, text: str) -> None:
        """The same by its code."""
        if not (code == _ALL_DOWN and self._said):  # that only counts what was said of each broker before
            self._said = text
        if code in _LOGIN:
            self._refusal = text

    def raise_refusal(self, servers: str) -> None:
        """Raises SettingsError where a broker refused the login."""
        if self._refusal:
            refusal, self._refusal = self._refusal, ""
            raise SettingsError(
                f"The Kafka broker at {servers} refused the login: {refusal}", remedy="Correct user and password"
            )

    def said(self) -> str:
        """The end of a message about a broker that is silent: what the client said last, or nothing."""
        return f"; last it was said: {self._said}" if self._said else ""
