"""Selects the Kafka client of a Subscriber. Each client is imported only when it is used."""

from collections.abc import Callable
from typing import Literal

from totalorder.errors import EnvironmentProblem
from totalorder.kafka.transport import Transport

Client = Literal["kafka-python", "confluent"]
CLIENTS: tuple[Client, ...] = ("kafka-python", "confluent")


def transport_of(client: Client) -> Callable[..., Transport]:
    """Returns the client's transport class. Raises EnvironmentProblem if its package is missing or too old."""
    if client == "kafka-python":
        from totalorder.kafka.builtin.transport import BuiltinTransport

        return BuiltinTransport
    try:
        from totalorder.kafka.librdkafka.transport import LibrdkafkaTransport
        from totalorder.kafka.librdkafka.version import require_supported
    except ModuleNotFoundError as error:
        if error.name != "confluent_kafka":
            raise
        raise EnvironmentProblem(
            'client="confluent" needs the package confluent-kafka, which is not installed',
            remedy="Install the `confluent` extra from the checkout or URL that totalorder came from (in a checkout: "
            "pip install '.[confluent]'), or omit client (--client)",
        ) from error
    require_supported()
    return LibrdkafkaTransport


def live_transport_of(client: Client) -> Callable[..., Transport]:
    """Returns the client's transport class for live delivery. Raises like `transport_of`."""
    transport_of(client)
    if client == "kafka-python":
        from totalorder.kafka.builtin.live_transport import BuiltinLiveTransport

        return BuiltinLiveTransport
    from totalorder.kafka.librdkafka.live_transport import LibrdkafkaLiveTransport

    return LibrdkafkaLiveTransport
