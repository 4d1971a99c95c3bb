"""Tests that a timeout error includes the client's last error, and that a count of brokers does not replace it."""

from confluent_kafka import KafkaError

from totalorder.streaming.source.reading.errors import RangeErrors


def said(*errors: tuple[int, str]) -> str:
    trouble = RangeErrors()
    for code, text in errors:
        trouble.note(KafkaError(code, text))
    return trouble.said()


def test_nothing_was_said() -> None:
    assert said() == ""


def test_the_last_word_is_told() -> None:
    assert said((KafkaError._TRANSPORT, "refused"), (KafkaError._SSL, "bad certificate")).endswith(": bad certificate")


def test_that_all_are_down_is_told_only_where_no_reason_is_known() -> None:
    down = (KafkaError._ALL_BROKERS_DOWN, "1/1 brokers are down")
    assert said(down).endswith("last client error: 1/1 brokers are down")
    assert said((KafkaError._SSL, "bad certificate"), down).endswith("last client error: bad certificate")
    assert said(down, (KafkaError._SSL, "bad certificate"), down).endswith("last client error: bad certificate")
