"""The reasons for which only the stamps can deliver the next event."""

from enum import Enum


class Obstacle(Enum):
    """Each value is the reason in a warning."""

    REQUEST = "a request may change what it receives, and only the job can answer that"
    BACKLOG = "its next events are in an oversized slice, which only the job can order"
    MISSING_RECORDS = "some records are deleted, compacted or not readable, so only the stamps show the order"
    LOST_PLACE = "it has not found its place in the slice log, and needs the job's next batch for that"
    UNCONFIRMED = "too many delivered events have no stamp yet (max_unconfirmed)"
    UNNAMED_TOPIC = "the next event is outside kafka_topics"
    SUBSCRIPTION = "its subscription is changing or ending"
    END = "only the stamps show where reading ends"
