"""Only refused credentials end a client. The texts are librdkafka's."""

import pytest
from confluent_kafka import KafkaError

from totalorder.errors import SettingsError
from totalorder.kafka.auth.history import LoginHistory
from totalorder.kafka.librdkafka.last_error import LastError


@pytest.mark.parametrize(
    "text",
    [
        "SASL PLAIN mechanism handshake failed: Local: Broker transport failure: broker's supported mechanisms: (n/a)",
        "SASL OAUTHBEARER mechanism handshake failed: Broker: Request not valid in current SASL state",
    ],
)
def test_an_interrupted_login_is_not_a_refusal(text):
    last = LastError()
    last.of_client(KafkaError._AUTHENTICATION, text)
    last.raise_refusal("b:1", LoginHistory())
    assert text in last.hint()
    last.of_client(KafkaError._AUTHENTICATION, "SASL authentication error: Authentication failed: Invalid username")
    with pytest.raises(SettingsError, match="refused the login"):
        last.raise_refusal("b:1", LoginHistory())
