"""The errors of change data capture. Each stops delivery after the last whole transaction, and loses nothing."""

from totalorder.errors import Error

NEW_SNAPSHOT = (
    "stop the connector, delete its offsets and its replication slot, and resume it with snapshot.mode=initial"
)
"""How to make the connector take a snapshot."""
RESYNC = f"To continue from a new snapshot, note the time, {NEW_SNAPSHOT}. Then start with resync=TIME (--resync TIME)"
"""The remedy for any damage to the records or the results."""


class IncompleteTransaction(Error):
    """A transaction or snapshot cannot be delivered exactly, because its records do not match their counts.

    Attributes:
        id: The value for `skip` that discards it, or empty if only `resync` helps.
    """

    def __init__(self, what: str, *, remedy: str = "", id: str = "") -> None:  # noqa: A002
        super().__init__(what, remedy=remedy)
        self.id = id


class UnsupportedRecord(Error):
    """A record is not from Debezium's PostgreSQL connector, or the connector lacks a required setting."""
