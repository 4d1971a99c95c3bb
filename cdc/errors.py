"""The errors of change data capture. Each stops delivery after the last whole transaction, and loses nothing."""

from totalorder.errors import Error


class IncompleteTransaction(Error):
    """A transaction or snapshot cannot be delivered exactly, because its records do not match their counts.

    Attributes:
        id: The value for `skip` that discards it.
    """

    def __init__(self, what: str, *, remedy: str = "", id: str = "") -> None:  # noqa: A002
        super().__init__(what, remedy=remedy)
        self.id = id


class UnsupportedRecord(Error):
    """A record is not from Debezium's PostgreSQL connector, or the connector lacks a required setting."""
