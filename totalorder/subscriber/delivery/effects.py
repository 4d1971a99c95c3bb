"""The effects that the delivery machine returns. The session carries them out in order."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from totalorder.kafka.block import RecordBlock
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.damage import Cause
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.delivery.rows import Rows

Tag = Literal["redelivered", "out_of_order"]
"""Marks an event that a previous process may have delivered, or that later events have passed."""


@dataclass(kw_only=True, slots=True, eq=False, repr=False)
class Deliveries:
    """Deliver these events to the application next, in this order. Their g ascend.

    Event r is row r of `rows` and has delivery number `first + r`. Delivery numbers start at 1 and also count
    DeliverLost and DeliverCompacted. Its Kafka record is row r of `records`. `sources` lists the
    event partitions by number and `names` the topics by id. A previous process may have delivered events up to g
    `delivered_through`. `early` has the ids of topics that match the pattern and are not granted at these positions.

    A row's gates are its stamp's entries for the subscription's other topics. They are delta-coded: an omitted topic
    has not advanced since the previous event of the row's topic.
    """

    rows: Rows
    records: RecordBlock
    first: int
    sources: Sequence[Source]
    names: Mapping[int, str]
    delivered_through: int
    early: frozenset[int] = frozenset()

    def __len__(self) -> int:
        return self.records.count

    @property
    def columns(self) -> EventColumns:
        """The events without their stamps."""
        return EventColumns(self.records, self.rows.source, self.sources, self.rows.topic, self.names)

    def count_through(self, g: int) -> int:
        """Return the number of events up to this g."""
        return len(self) if self.rows.g.item(-1) <= g else int(self.rows.g.searchsorted(g, side="right"))

    def __getstate__(self) -> tuple[None, dict[str, Any]]:
        """A pickled EventBatch holds a Record for each event, and no bytes of other events."""
        _, topic, topic_id, *others = self.columns.fields()
        state = {name: getattr(self, name) for name in self.__slots__ if name not in ("early", "records")}
        return None, state | {"handles": list(map(Record, topic, *others, topic_id))}

    def __setstate__(self, state: tuple[None, dict[str, Any]]) -> None:
        fields = dict(state[1])
        Deliveries.__init__(self, records=RecordBlock.of(fields.pop("handles")), **fields)

    def part(self, start: int, end: int) -> "Deliveries":
        """Return the events `start:end`."""
        if not start and end == self.records.count:
            return self
        return Deliveries(
            rows=self.rows.part(start, end),
            records=self.records[start:end],
            first=self.first + start,
            sources=self.sources,
            names=self.names,
            delivered_through=self.delivered_through,
            early=self.early,
        )


@dataclass(frozen=True, kw_only=True, eq=False)
class DeliverCompacted:
    """Skip these stamped events next: log compaction has removed them. The fields are as in Deliveries.

    In a subscription they use up delivery numbers from `first` on, and the caller passes the effect to
    `DeliveryMachine.skipped` once everything before it is delivered. In a Reader they use none.
    """

    rows: Rows
    first: int
    sources: Sequence[Source]
    names: Mapping[int, str]
    early: frozenset[int] = frozenset()

    def __len__(self) -> int:
        return len(self.rows)


class PassedOver(NamedTuple):
    """The events that a subscriber skipped because their stamps were deleted.

    Attributes:
        after_g: All pending events after this global sequence number, up to the `g` of the Lost, were skipped.
        topics: The topics that had, or may have had, events in that range.
        offsets: For each event partition (Kafka topic, topic id, partition), the first and last offset of a range that
            contains the skipped events, and possibly others. The last offset may be None if the topic has been deleted
            or unsubscribed since. A partition that had no earlier event may be missing.
    """

    after_g: int
    topics: tuple[str, ...]
    offsets: Mapping[Source, tuple[int, int | None]]


class DeliverLost(NamedTuple):
    """Report next that offsets `begin:end` are lost at this point of the order.

    For a stamped event that Kafka has deleted, `n` is its topic sequence number. For records that were never stamped,
    `n` is 0, and `topic` is None if they could belong to any pub/sub topic. For lost stamps, `passed_over` is set.
    `found` is the offset at which reading resumed, or GONE if the Kafka topic was deleted. `is_early` means
    that the stamped event precedes the grant of its topic. `cause` is set if the records were damaged. The notice of a
    truncation starts with `reused` offsets that had stamps.
    """

    topic: str | None
    source: Source
    begin: int
    end: int
    n: int
    g: int
    tag: Tag | None
    sequence: int
    found: int
    passed_over: PassedOver | None = None
    is_early: bool = False
    cause: Cause | None = None
    reused: int = 0


@dataclass(frozen=True, kw_only=True)
class ReadEvents:
    """Read this event partition from `offset`, and discard any of its records that are still in flight."""

    source: Source
    offset: int


@dataclass(frozen=True, kw_only=True)
class StopEvents:
    """Stop reading this event partition: no subscribed topic needs it."""

    source: Source


@dataclass(frozen=True, kw_only=True)
class PauseEvents:
    """Pause this event partition: its buffer is full."""

    source: Source


@dataclass(frozen=True, kw_only=True)
class ResumeEvents:
    """Resume this event partition: its buffer has space again."""

    source: Source


@dataclass(frozen=True, kw_only=True)
class ReadStamps:
    """Read this stamps partition from `offset`, with a new assembler. No batch before `from_batch` is needed."""

    partition: int
    offset: int
    from_batch: int = field(default=0, compare=False)


@dataclass(frozen=True, kw_only=True)
class RereadStamps:
    """Read this stamps partition from its current start offset, with a new assembler."""

    partition: int


@dataclass(frozen=True, kw_only=True)
class StopStamps:
    """Stop reading this stamps partition: no subscribed topic has stamps in it."""

    partition: int


@dataclass(frozen=True, kw_only=True)
class PauseStamps:
    """Pause this stamps partition: its buffer is full."""

    partition: int


@dataclass(frozen=True, kw_only=True)
class ResumeStamps:
    """Resume this stamps partition: its buffer has space again."""

    partition: int


@dataclass(frozen=True, kw_only=True)
class Granted:
    """This process's request took effect at `g`. It holds the id, and delivery may start or continue."""

    generation: int
    g: int
    lease_s: int
    covered: frozenset[str] = frozenset()
    """The granted topics whose events before `g` are delivered because they match the previous set's pattern."""


@dataclass(frozen=True, kw_only=True)
class Switched:
    """All events of the previous set up to `g` are delivered, and `topics` is now the active set."""

    g: int
    topics: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class Finished:
    """The subscription has ended and all its events are delivered. `reason` is "unsubscribed" or "expired"."""

    g: int
    reason: str


Reads = (
    ReadEvents
    | StopEvents
    | PauseEvents
    | ResumeEvents
    | ReadStamps
    | RereadStamps
    | StopStamps
    | PauseStamps
    | ResumeStamps
)
"""The effects that control reading."""
Effect = Deliveries | DeliverCompacted | DeliverLost | Reads | Granted | Switched | Finished
