"""Settings and helpers for every confluent-kafka consumer."""

from operator import methodcaller

DECIDED = {
    "group.id": "totalorder",  # confluent-kafka requires one, but we join no group and commit no offsets.
    "enable.auto.commit": "false",
    "enable.auto.offset.store": "false",
    "auto.offset.reset": "error",
    "isolation.level": "read_committed",
    "enable.partition.eof": "true",
    "allow.auto.create.topics": "false",
    "max.poll.interval.ms": "86400000",  # The maximum. It matters only to group members.
    "message.max.bytes": "1000",  # A producer setting, but fetch.max.bytes must exceed it.
}
"""Settings that the user cannot change."""
headers_of = methodcaller("headers")
"""Returns a message's headers, or raises SystemError if a header name is not UTF-8. In that case confluent-kafka 2.16
sets an error and also returns a list with a null entry. Python checks for this in a call from C, but not at a hot call
site that it has specialized. A plain `message.headers()` would accept the list and crash the process.
"""
