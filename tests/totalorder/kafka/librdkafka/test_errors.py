"""Only refused credentials end a client. The texts are librdkafka's."""

import pytest
from confluent_kafka import KafkaError

from totalorder.kafka.librdkafka.errors import is_refusal


@pytest.mark.parametrize(
    "text",
    [
        "SASL PLAIN mechanism handshake failed: Local: Broker transport failure: broker's supported mechanisms: (n/a)",
        "SASL OAUTHBEARER mechanism handshake failed: Broker: Request not valid in current SASL state",
    ],
)
def test_an_interrupted_login_is_not_a_refusal(text):
    assert not is_refusal(KafkaError._AUTHENTICATION, text)
    assert is_refusal(KafkaError._AUTHENTICATION, "SASL authentication error: Authentication failed: Invalid username")
