"""Every transient Kafka error counts as an outage, and other errors are reported as refusals."""

import inspect

import pytest
from kafka import errors as kafka
from kafka.errors import KafkaError, RetriableError

from totalorder.errors import BrokerUnavailable, Error
from totalorder.kafka.errors import raise_for_code
from totalorder.kafka.kafka_python.clients import kafka_errors

RETRIABLE = [kind for _, kind in inspect.getmembers(kafka, inspect.isclass) if issubclass(kind, RetriableError)]


@pytest.mark.parametrize("kind", RETRIABLE)
def test_retriable_errors_become_broker_unavailable(kind: type[KafkaError]) -> None:
    with pytest.raises(BrokerUnavailable, match="h:1") as caught, kafka_errors("h:1"):
        raise kind
    assert "refused" not in str(caught.value)


def test_timeout_and_leader_election_have_different_messages() -> None:
    with pytest.raises(BrokerUnavailable, match=r"did not answer in time .*after 15000 ms"), kafka_errors("h:1"):
        raise kafka.RequestTimedOutError("Request timed out after 15000 ms")
    says = r"returned a transient error \(LeaderNotAvailableError: describing topic a"
    with pytest.raises(BrokerUnavailable, match=says), kafka_errors("h:1"):
        raise_for_code(5, "describing topic a")


def test_unknown_controller_is_an_outage_and_other_runtime_errors_are_not() -> None:
    with pytest.raises(BrokerUnavailable), kafka_errors("h:1"):
        raise RuntimeError("Failed to find active controller id!")
    with pytest.raises(RuntimeError, match="else"), kafka_errors("h:1"):
        raise RuntimeError("something else")


def test_authorization_failure_is_not_an_outage() -> None:
    says = "refused: TopicAuthorizationFailedError: describing topic a"
    with pytest.raises(Error, match=says) as caught, kafka_errors("h:1"):
        raise_for_code(29, "describing topic a")
    assert not isinstance(caught.value, BrokerUnavailable)
    raise_for_code(0, "describing topic a")
