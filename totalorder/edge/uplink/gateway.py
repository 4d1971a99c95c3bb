"""The gateway's decisions, without clock or I/O.

The caller asks `Gateway.next_action` what to do, does it, and reports the result. One action is in progress at a time:

    Connect -> (elected) Fence -> ReadCheckpoint -> Commit -> Commit -> ...

Two rules make each event appear in Kafka once, even when several members believe that they are elected:

1. A gateway fences before it reads the checkpoint. After the fence, no earlier gateway can commit. If a later gateway
   has changed the checkpoint since, this one is fenced and cannot commit either.
2. After any failure, the gateway forgets the checkpoint and starts again. It never repeats a commit whose outcome it
   does not know.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from totalorder.common.backoff import backoff_s
from totalorder.edge.core.events import Missed, Place, StoredEvent, Vector

MAX_BATCH_EVENTS = 1000
MAX_BATCH_BYTES = 256 * 1024
"""A transaction ends with the event that reaches this size, so that it completes on a slow link."""
COMMIT_INTERVAL_S = 0.25
"""The pause after a transaction that was not full. Each transaction costs several round trips."""

Backlog = Callable[[Vector, int], Sequence[StoredEvent]]
"""Returns up to the given number of events beyond a vector, sorted by place."""


@dataclass(frozen=True)
class Checkpoint:
    """What Kafka has: the last sequence number of each source, and the greatest place."""

    vector: Mapping[int, int] = field(default_factory=dict)
    last: Place | None = None


class Record(NamedTuple):
    """An event for Kafka. It is late if a record with a greater place precedes it."""

    event: StoredEvent
    late: bool


@dataclass(frozen=True)
class Connect:
    """Open new connections to Kafka, and close any earlier ones. Report with `connected`."""


@dataclass(frozen=True)
class Fence:
    """Take over the transactional id, which ends the previous gateway's open transaction. Report with `fenced`."""


@dataclass(frozen=True)
class ReadCheckpoint:
    """Read the committed checkpoint. Report with `checkpoint_read`."""


@dataclass(frozen=True)
class Commit:
    """Write records and the new checkpoint in one transaction. Report with `committed`.

    Attributes:
        records: The records, in the order in which to write them.
        checkpoint: The checkpoint that includes them.
        changed: The entries of its vector that differ from the stored checkpoint.
        missed: Events that Kafka lacks and that the journal has already deleted. The checkpoint skips them.
    """

    records: Sequence[Record]
    checkpoint: Checkpoint
    changed: Mapping[int, int]
    missed: Sequence[Missed]


Action = Connect | Fence | ReadCheckpoint | Commit


class GatewayState(StrEnum):
    """The values are shown by `totalorder edge status`."""

    DISCONNECTED = "disconnected"
    STANDBY = "standby"
    TAKING_OVER = "taking over"
    ACTIVE = "active"


class Failure(Enum):
    """Why an action failed. This decides how long the gateway waits, and whether it remains a candidate."""

    FENCED = auto()
    OUTAGE = auto()
    REFUSED = auto()
    """A problem that needs an operator, such as a missing permission or a lost checkpoint."""


_RETRY_S = {Failure.FENCED: 1.0, Failure.OUTAGE: 1.0, Failure.REFUSED: 20.0}
_MAX_GROWTH = 32


class Gateway:
    """The state machine of one member that may become the gateway.

    Attributes:
        state: How far the gateway is.
        reachable: Whether this member can use Kafka, and so should stand for election.
        checkpoint: What Kafka has. It is meaningful only in the state ACTIVE.
    """

    def __init__(self) -> None:
        self.state = GatewayState.DISCONNECTED
        self.reachable = False
        self.checkpoint = Checkpoint()
        self._stored: Mapping[int, int] = {}
        self._not_before = float("-inf")
        self._fenced_since_commit = 0

    def next_action(self, now: float, *, elected: bool, backlog: Backlog) -> Action | None:
        """Returns the next action, or None if there is nothing to do yet. `now` is in seconds."""
        if self.state is GatewayState.DISCONNECTED:
            return Connect() if now >= self._not_before else None
        if not elected:
            # A producer can fence only once, so a former gateway needs new connections to stand by.
            return None if self.state is GatewayState.STANDBY else Connect()
        if self.state is GatewayState.STANDBY:
            return Fence()
        if self.state is GatewayState.TAKING_OVER:
            return ReadCheckpoint()
        if now < self._not_before:
            return None
        return self._plan(backlog(dict(self.checkpoint.vector), MAX_BATCH_EVENTS))

    def connected(self) -> None:
        """Reports that Connect succeeded."""
        self.state, self.reachable = GatewayState.STANDBY, True

    def fenced(self) -> None:
        """Reports that Fence succeeded."""
        self.state = GatewayState.TAKING_OVER

    def checkpoint_read(self, stored: Checkpoint | None, uplinked: Mapping[int, int] | None = None) -> None:
        """Reports the checkpoint, or None if the topic is new.

        A new topic starts after `uplinked`, the events that the group has already written to an earlier topic.
        """
        self.state = GatewayState.ACTIVE
        self.checkpoint = stored or Checkpoint(dict(uplinked or {}))
        self._stored = stored.vector if stored else {}

    def committed(self, now: float, commit: Commit) -> None:
        """Reports that Kafka confirmed the commit."""
        self.checkpoint, self._stored = commit.checkpoint, commit.checkpoint.vector
        self._fenced_since_commit = 0
        size = sum(len(record.event.value) for record in commit.records)
        if len(commit.records) < MAX_BATCH_EVENTS and size < MAX_BATCH_BYTES:
            self._not_before = now + COMMIT_INTERVAL_S

    def failed(self, now: float, failure: Failure, jitter: float) -> None:
        """Reports that an action failed or that its outcome is unknown.

        `jitter` is a random number between 0 and 1. On a slow link, two gateways could keep fencing each other before
        either commits. So the wait is random, and doubles each time that the gateway is fenced without a commit.
        """
        self.state, self.reachable = GatewayState.DISCONNECTED, failure is Failure.FENCED
        wait_s = _RETRY_S[failure] * (0.5 + jitter)
        if failure is Failure.FENCED:
            self._fenced_since_commit += 1
            wait_s = backoff_s(self._fenced_since_commit, wait_s, _MAX_GROWTH * wait_s)
        self._not_before = now + wait_s

    def _plan(self, events: Sequence[StoredEvent]) -> Commit | None:
        vector, last, size = dict(self.checkpoint.vector), self.checkpoint.last, 0
        records: list[Record] = []
        missed: list[Missed] = []
        for event in events:
            place = event.place
            expected = vector.get(place.source, 0) + 1
            if event.first > expected:
                missed.append(Missed(source=place.source, first=expected, last=event.first - 1))
            records.append(Record(event, late=last is not None and place < last))
            vector[place.source], last = place.sequence, max(place, last or place)
            size += len(event.value)
            if size >= MAX_BATCH_BYTES:
                break
        if not records:
            return None
        changed = {source: sequence for source, sequence in vector.items() if self._stored.get(source) != sequence}
        return Commit(records, Checkpoint(vector, last), changed, missed)
