"""The facts that Kafka holds about a domain at one time. Times are milliseconds since the Unix epoch."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from totalorder.kafka.topic_ids import NamedPartition
from totalorder.sequencer.wire.condition import ServiceCondition
from totalorder.sequencer.wire.slices.records import LatePartition

ExpiryKind = Literal["retention", "compaction"]


@dataclass(frozen=True, kw_only=True)
class Brokers:
    """The brokers that are up, those that hold replicas of the domain and are down, and the effect on partitions."""

    up: tuple[int, ...] = ()
    down: tuple[int, ...] = ()
    offline_partitions: int = 0
    under_replicated_partitions: int = 0


@dataclass(frozen=True, kw_only=True)
class Heartbeat:
    """What the end of the slice log shows.

    Attributes:
        job: The offset and time of the job's newest record, or None if only standby samplers have written recently.
        standby_ms: The time of the newest record, if a standby sampler wrote it.
        interval_ms: How often an idle sampler writes.
    """

    job: tuple[int, int] | None
    standby_ms: int | None = None
    interval_ms: int = 0


@dataclass(frozen=True, kw_only=True)
class Frontier:
    """The newest batch on the stamps topic. It wrote its stamps `took_ms` after it started at `time_ms`."""

    batch: int
    g: int
    incarnation: int
    time_ms: int
    took_ms: int = 0


@dataclass(frozen=True, kw_only=True)
class Backlog:
    """The records between a reader's offsets and its target.

    Attributes:
        offsets: The next offset to process in each partition.
        targets: The offset to reach in each partition.
        pending: The number of offsets left, for each partition that has a record left.
        since_ms: Since when the oldest such record has waited, or None if there is none or that is unknown.
        lost: The number of offsets with events that Kafka deleted before they were processed.
    """

    offsets: Mapping[NamedPartition, int]
    targets: Mapping[NamedPartition, int]
    pending: Mapping[NamedPartition, int]
    since_ms: int | None
    lost: int = 0

    def has_reached(self, earlier: "Backlog") -> bool:
        """Returns whether everything that was pending in an earlier observation has been processed."""
        return all(at not in self.pending or self.offsets[at] >= earlier.targets[at] for at in earlier.pending)


@dataclass(frozen=True, kw_only=True)
class OpenTransaction:
    """A transaction that holds back a partition from `offset` on. `blocked` counts the offsets from there."""

    topic: str
    partition: int
    offset: int
    blocked: int
    since_ms: int | None
    producer_id: int | None = None
    transactional_id: str | None = None


@dataclass(frozen=True, kw_only=True)
class Subscription:
    """A subscription that was not unsubscribed.

    Attributes:
        g: The saved position, or that of the grant if nothing was saved.
        expires_ms: The end of the lease, or None if it has no end or has expired.
        is_live: Whether its last granted process was live. Earlier releases do not show that.
        shares_partitions: Whether the domain takes topics from keys or headers, so that the backlog includes events of
            other topics.
        backlog: It ends with the slice log if the process has saved its finished offsets, and else with the stamps.
    """

    id: str
    generation: int
    topics: tuple[str, ...]
    g: int
    saved_ms: int | None = None
    expires_ms: int | None = None
    is_expired: bool = False
    is_live: bool = False
    shares_partitions: bool = False
    backlog: Backlog | None = None
    condition: ServiceCondition | None = None


@dataclass(frozen=True, kw_only=True)
class FederationProgress:
    """What an id of a federation saved at `saved_ms`.

    Attributes:
        complete_ms: The time in the federation's order through which it has finished every event.
        read_ms: The slice time through which it has read each site.
    """

    generation: int
    home: str
    topics: tuple[str, ...]
    saved_ms: int
    complete_ms: int
    read_ms: Mapping[str, int]
    condition: ServiceCondition | None = None


@dataclass(frozen=True, kw_only=True)
class FederationId:
    """A subscriber or an export of a federation. `progress` is None if this release cannot decode its record."""

    federation: str
    id: str
    progress: FederationProgress | None


@dataclass(frozen=True, kw_only=True)
class ParkedEvents:
    """The number of events that an id has on a dead-letter topic. Both are None if the topic cannot be read."""

    topic: str
    id: str | None
    events: int | None


@dataclass(frozen=True, kw_only=True)
class Expiry:
    """When Kafka may remove a topic's oldest record that the job needs. The time is None if ACLs hide the configs."""

    kind: ExpiryKind
    topic: str
    time_ms: int | None


class BacklogSlices(NamedTuple):
    """The Kafka topics with unstamped offsets in a slice that only the job can order, and whether that is all."""

    topics: frozenset[str] = frozenset()
    is_complete: bool = True


class DamageSign(NamedTuple):
    """Evidence that Kafka has truncated or corrupted records, and what to do about it."""

    what: str
    remedy: str


@dataclass(frozen=True, kw_only=True)
class Observation:
    """A domain at `time_ms`. If Kafka stopped responding, `outage` has the error, and the other facts are incomplete.

    `heartbeat` is None if the slice log has no record, and `backlog` if it is unknown how far the job has come.
    """

    domain: str
    time_ms: int
    outage: str | None = None
    brokers: Brokers = Brokers()
    heartbeat: Heartbeat | None = None
    frontier: Frontier | None = None
    backlog: Backlog | None = None
    topics: Mapping[str, int] = field(default_factory=dict)
    """The partition count of each event topic."""
    unsampled: tuple[NamedPartition, ...] = ()
    """The partitions of event topics that have records, but that the slice log does not list yet."""
    late: tuple[LatePartition, ...] = ()
    """The partitions that the slice log lists as having joined late."""
    transactions: tuple[OpenTransaction, ...] = ()
    subscriptions: tuple[Subscription, ...] = ()
    parked: tuple[ParkedEvents, ...] = ()
    federation_ids: tuple[FederationId, ...] = ()
    slice_ms: int | None = None
    """The time of the newest slice. It is read only if there are ids of a federation."""
    damage: tuple[DamageSign, ...] = ()
    control_records: int | None = None
    cut_events: int = 0
    """The number of offsets in the newest cut."""
    stamped_per_s: float | None = None
    """How many offsets the last batches took per second, if all of them left the oldest unstamped event waiting."""
    expiries: tuple[Expiry, ...] = ()
    """It is read only while the job seems to be down, like the next attribute."""
    backlog_slices: BacklogSlices = field(default_factory=BacklogSlices)
