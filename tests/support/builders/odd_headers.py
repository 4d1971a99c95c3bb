"""Unusual headers that other Kafka clients can send."""


class NotUtf8(str):
    """A header name that kafka-python's producer encodes as invalid UTF-8."""

    def encode(self, *_: object) -> bytes:
        return b"\xff\xfe"
