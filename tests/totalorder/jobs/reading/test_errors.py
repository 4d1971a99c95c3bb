"""Tests that a timeout error includes the client's last error, and that a count of brokers does not replace it."""

from confluent_kafka import KafkaError

from totalorder.jobs.reading.errors import RangeErrors


def said(*errors: tuple[int, str]) -> str:
    trouble = RangeErrors()
    for code, text in errors:
        trouble.note(KafkaError(code, text))
    return trouble.hint()


def test_message_is_empty_without_client_errors() -> None:
    assert said() == ""


def test_last_client_error_is_reported() -> None:
    assert said((KafkaError._TRANSPORT, "refused"), (KafkaError._SSL, "bad certificate")).endswith(": bad certificate")


def test_all_brokers_down_is_reported_only_without_a_more_specific_error() -> None:
    down = (KafkaError._ALL_BROKERS_DOWN, "1/1 brokers are down")
    assert said(down).endswith("last client error: 1/1 brokers are down")
    assert said((KafkaError._SSL, "bad certificate"), down).endswith("last client error: bad certificate")
    assert said(down, (KafkaError._SSL, "bad certificate"), down).endswith("last client error: bad certificate")
