"""The errors that totalorder raises.

Each message states what happened and what to do about it. Catch `totalorder.Error` to handle all of them.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from totalorder.sequencer.wire.stamps import Source

RUN_UPGRADE = (
    "To convert the data of an earlier release, stop the domain's jobs and subscribers and run `totalorder upgrade "
    "--domain DOMAIN --checkpoint-dir DIR [--tables DIR]`"
)
USE_STANDBY = (
    "To run replicas of one service, give them all this id and standby=True (--standby): one delivers, and the others "
    "wait. Use separate ids only for separate applications, because each id receives every event"
)


class Error(Exception):
    """Base class of all totalorder errors.

    `str(error)` joins the two attributes.

    Attributes:
        what: What happened, with the values involved.
        remedy: What the user can do about it. May be empty.
    """

    def __init__(self, what: str, *, remedy: str = "") -> None:
        super().__init__(f"{what}. {remedy}" if remedy else what)
        self.what = what
        self.remedy = remedy


class SettingsError(Error):
    """A setting is unknown, missing, of the wrong type or out of range."""


class EnvironmentProblem(Error):
    """Java, a jar or a Python package is missing or has an unsupported version."""


class BrokerUnavailable(Error):
    """No Kafka broker responded before the timeout."""


class PreflightFailed(Error):
    """The job's start-up checks failed. The message lists each problem with the topics, checkpoint or broker."""


class StateError(Error):
    """Stored state, such as a checkpoint, is corrupt, has an unknown version or belongs to something else."""


class TopicChanged(StateError):
    """A Kafka topic was deleted or recreated before the job had read all the offsets that it had planned to read."""


class HistoryLost(StateError):
    """A position belongs to a part of the order that Kafka no longer has, as after a restore from a backup.

    Other events may now have the same numbers, so resuming from the position would skip them.

    Attributes:
        start: The value of `start` that continues without missing an event: a position, a time or "earliest". It is
            None if only the message has the remedy.
    """

    def __init__(self, what: str, *, remedy: str = "", start: Any = None) -> None:
        super().__init__(what, remedy=remedy)
        self.start = start


class WireError(Error):
    """A record on one of the domain's internal topics is malformed."""


class UpgradeNeeded(StateError, WireError):
    """Stored data has a format of an earlier release. `totalorder upgrade` converts it."""

    def __init__(self, what: str, *, remedy: str = "") -> None:
        super().__init__(what, remedy=remedy or RUN_UPGRADE)


class Contradiction(Error):
    """Data that must be consistent is not.

    For example, one event has two stamps, one batch has two digests, or sequence numbers decrease. The subscriber stops
    before inconsistent events reach the application.
    """


class Defect(Error):
    """An internal invariant is violated, which is a bug in totalorder.

    The process stops so that it delivers nothing that may be wrong. The message explains how to continue and what to
    report, and `__cause__` holds the original exception.
    """


class Rejected(Error):
    """The sequencer rejected a control request. The message includes the reason."""


class Fenced(Error):
    """A newer process took over this subscriber id, so this process has stopped."""


class SubscriptionEnded(Error):
    """The subscription has ended because another process unsubscribed or the lease expired."""


class SequencerUnavailable(Error):
    """The sequencer job did not respond to a control request before the timeout."""


class SyncTimeout(Error):
    """`sync`, `catch_up` or `until="end"` did not reach the end in time. The message names what it waited for."""


class EventsLost(Error):
    """Kafka removed records, by retention or deletion, before they were read.

    Attributes:
        gone: The first offset that is still available, for each affected partition (topic, topic id, number) that can
            still be read. Earlier records are lost.
    """

    def __init__(self, what: str, *, remedy: str = "", gone: "Mapping[Source, int] | None" = None) -> None:
        super().__init__(what, remedy=remedy)
        self.gone = dict(gone or {})


class BatchesMissing(EventsLost):
    """Some batches are missing from a stamps partition.

    Attributes:
        batch: The first batch that is present after the gap.
    """

    def __init__(self, what: str, *, remedy: str, batch: int) -> None:
        super().__init__(what, remedy=remedy)
        self.batch = batch


class HandlerFailed(Error):
    """A handler has raised an error.

    With `run`, the event is not acknowledged, and `__cause__` is that error. A Service's request has no effect.
    """


class StoreUnavailable(Error):
    """The database that stores a subscriber's position is locked or unreachable, or it rejected a statement."""


class AlreadyDone(Error):
    """An event was acknowledged whose effects and position are already committed. Roll back the repeated work."""


class NotCommitted(Error):
    """An event was acknowledged, but the transaction of an earlier event did not commit, so its effects are missing."""


class ForeignEvent(Error, ValueError):
    """`ack` was given an event that this subscriber did not deliver. Nothing is acknowledged."""


class PayloadError(Error):
    """The deserializer cannot decode an event's value. The event and its raw bytes are still available."""


class LimitExceeded(Error):
    """A size or a count exceeds one of totalorder's limits."""


class EventRejected(Error):
    """A service has rejected an event and dropped its changes, on every replica alike.

    A handler raises it to reject its event, and `Service.submit` raises it to the caller.

    Attributes:
        reason: Why. A caller gets its first 1,000 characters.
        kind: The name of the class that the handler has raised, or "MalformedPayload", "ConstraintViolated" or
            "ResultTooLarge". Receipts record it.
    """

    def __init__(self, reason: str, *, kind: str = "") -> None:
        super().__init__(str(reason))
        self.reason = str(reason)
        self.kind = kind or type(self).__name__


class RequestConflict(EventRejected):
    """A request has the id of an earlier one, but another topic or payload. It has no effect."""


class RequestUnknown(Error):
    """`Service.result` has found no request with this id. None has taken effect, or its id has expired."""


class ReplicaDiffers(Error):
    """A service's replica has committed other results than the others, and serves nothing until it is replaced."""


class OutcomeUnknown(Error):
    """`Service.submit` has no result yet, and the request may still take effect. Repeat it with the same id.

    Attributes:
        id: The request's id.
    """

    def __init__(self, what: str, *, remedy: str = "", id: str = "") -> None:  # noqa: A002
        super().__init__(what, remedy=remedy)
        self.id = id
