"""The items that a federation delivers: events, losses and batches that also name their site."""

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import chain
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np

from totalorder.errors import Error, EventsLost
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sites.core.items import Gap, Item
from totalorder.sites.core.merge import Delivery
from totalorder.sites.core.position import FederationPosition, pieces_around_g, texts_by_within
from totalorder.sites.core.stamps import AwaitedStamp
from totalorder.sites.session.runs import TimedRun, gathered, payload_of
from totalorder.subscriber.batch import Ints, RowBatch
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.event import Event, Lost, TypedEvent
from totalorder.subscriber.live.events import LiveEvent

if TYPE_CHECKING:
    import pyarrow as pa

_PARTS_PER_RUN = 2
"""With more, copying the runs costs less than reading each column in parts."""
_MIN_ROWS = 8
"""With fewer events per part, a batch builds its events at once, because each part of a column has a fixed cost."""


class _AtSite:
    """The attributes that events and losses of a federation share."""

    _delivery: Delivery
    _source: str
    """Identifies the Subscriber that delivered the item."""
    redelivered: bool

    @property
    def site(self) -> str:
        """The name of the site."""
        return self._delivery.site

    @property
    def time_ms(self) -> int:
        """The item's time in the federation's order: its slice time, or that of the rejoin if a seal postponed it."""
        return self._delivery.time_ms


class SiteEvent[P](_AtSite, TypedEvent[P]):
    """An Event of a federation. Its `g` and `n` count within its site, and `entries` is empty.

    Attributes:
        site: The name of the site.
        time_ms: The event's time in the federation's order.
        tag: "out_of_order" if the unreliable service delivers the event after its turn. Otherwise as in Event.
        redelivered: Whether a previous process may have delivered the event, whatever its `tag`.
    """

    def _deserializer(self, _: Event) -> P:
        raise Error("no deserializer was given")

    def _with_payload(self, deserializer: Callable[[Event], object]) -> Event:
        made = type(self).of(self, deserializer)  # type: ignore[arg-type]
        made._delivery, made._source, made.redelivered = self._delivery, self._source, self.redelivered
        return made

    @property
    def position(self) -> FederationPosition:  # type: ignore[override]
        """The position just after this event. Store it with your results to resume from there."""
        return self._delivery.position

    def __repr__(self) -> str:
        return super().__repr__().replace("(", f"(site={self.site!r}, ", 1)


class LiveSiteEvent[P](SiteEvent[P], LiveEvent):  # type: ignore[misc]
    """A SiteEvent that does not wait for its stamp. Its `g`, `n` and `entries` raise Error."""


class SiteLost(_AtSite, Lost):
    """A Lost of a federation, with the attributes `site`, `time_ms` and `redelivered` of a SiteEvent.

    It can also stand for the slices of a sealed site that could not be read before it became unreachable. Then
    `kafka_topic` is the site's slice log, `first_offset` and `last_offset` are slice times, and `g` is 0.
    """

    @property
    def position(self) -> FederationPosition:  # type: ignore[override]
        """The position just after the loss."""
        return self._delivery.position


SiteItem = SiteEvent[Any] | SiteLost


def loss_error(site: str, lost: Lost | Gap) -> EventsLost:
    """Return the error for a loss that is not skipped."""
    if isinstance(lost, Gap):
        return EventsLost(
            f"Events lost: site {site!r} was sealed at {lost.through_ms}, and its slices after {lost.after_ms} cannot "
            "be read",
            remedy=f"All earlier events were delivered. Start again when {site!r} is reachable. If it is lost, replace "
            "this subscriber's state with a copy from one that has passed the seal, and start once at the copy's "
            'position (start=, --start). on_lost="skip" continues without events that others may have. See '
            "docs/operations/seals.md",
        )

    offsets = f"offsets {lost.first_offset} to {lost.last_offset}"
    return EventsLost(
        f"Events lost: site {site!r} no longer has {offsets} of {lost.kafka_topic}[{lost.partition}]",
        remedy='All earlier events were delivered. To continue without these, use on_lost="skip" (--on-lost skip)',
    )


class SitePart(NamedTuple):
    """One loss, or events of one slice and payload that were taken with `delivery`. They are numbered from `first`."""

    delivery: Delivery
    items: Sequence[Item]
    first: int
    is_redelivered: bool
    domain: str
    source: str

    @property
    def is_lost(self) -> bool:
        """Whether the part is a loss."""
        return isinstance(self.delivery.item.payload, Lost | Gap)

    @property
    def rows(self) -> Ints | slice:
        """The rows of the items in their run."""
        first, last = self.items[0].row, self.items[-1].row
        assert first is not None and last is not None, "only the items of a run have rows"  # noqa: PT018
        if last - first == len(self.items) - 1:
            return slice(first, last + 1)
        return np.array([item.row for item in self.items])

    def made(self, at: int) -> SiteItem:
        """Build one item. It does not refer to the shared payload, so keeping or pickling it keeps no other event."""
        item = self.items[at]
        stamp = item.stamp
        if item.row is not None and item.g is not None and item.payload.is_live:
            stamp = AwaitedStamp(item.payload.n.item(item.row), item.g, is_settled=True)
        found = payload_of(item)
        delivery = self.delivery.of(Item(item.slice_ms, item.g, item.topic, found, item.record, stamp, item.within))

        sequence = self.first + at
        tag: Any = "out_of_order" if delivery.is_late else "redelivered" if self.is_redelivered else None
        made: SiteItem
        if isinstance(found, Gap):
            log = DomainTopics(domain=self.domain).slices
            made = SiteLost(None, log, "", 0, found.after_ms + 1, found.through_ms, None, 0, tag, sequence)
        elif isinstance(found, Lost):
            made = SiteLost._make(found._replace(tag=tag, sequence=sequence))
        else:
            kind = LiveSiteEvent if isinstance(found, LiveEvent) else SiteEvent
            made = tuple.__new__(kind, (*found[:12], tag, sequence, *found[14:]))
        made._delivery, made._source, made.redelivered = delivery, self.source, self.is_redelivered
        return made

    def position_texts(self) -> list[str]:
        """Return the text of each item's position, without building the items."""
        first, site = self.items[0], self.delivery.site
        if first.g is None:
            return texts_by_within(self.delivery.of(first).position, site, map(attrgetter("within"), self.items))

        start, middle, end = self.position_pieces()
        gs = [first.g] if first.row is None else first.payload.g[self.rows].tolist()
        return [f"{start}{g}{middle}{g}{end}" for g in map("{:x}".format, gs)]

    def position_pieces(self) -> tuple[str, str, str]:
        """Return what the position texts of stamped items have in common. See `pieces_around_g`."""
        position = self.delivery.base
        if self.delivery.withins or any(cursor.within for cursor in position.cursors):
            position = self.delivery.position
        return pieces_around_g(position, self.delivery.site)


def _made(parts: list[SitePart]) -> list[Any]:
    return [part.made(at) for part in parts for at in range(len(part.items))]


class _LazyEvents(Sequence[Event]):
    """The events of parts whose payloads are TimedRuns. They are built when the first is needed."""

    def __init__(self, parts: list[SitePart]) -> None:
        self.parts, self._count = parts, sum(len(part.items) for part in parts)

    @cached_property
    def rows(self) -> list[tuple[TimedRun, Ints | slice]]:
        """The run of each part, and the part's rows in it."""
        return [(part.items[0].payload, part.rows) for part in self.parts]

    @cached_property
    def columns(self) -> list[EventColumns]:
        """The columns of each part, or of all at once if many parts share their runs."""
        if len(self.parts) > _PARTS_PER_RUN * len({run for run, _ in self.rows}):
            return [gathered(self.rows)]
        return [run.columns[rows] for run, rows in self.rows]

    @cached_property
    def _events(self) -> list[Event]:
        return _made(self.parts)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Event]:
        return iter(self._events)

    def __getitem__(self, at: int | slice) -> Any:
        if isinstance(at, slice) and (count := len(range(self._count)[at])) in (0, self._count) and at.step is None:
            return self if count else []
        return self._events[at]

    def __reduce__(self) -> tuple[object, ...]:
        return list, (self._events,)  # a pickle holds only the events


class SiteBatch[T: SiteItem](RowBatch[T]):
    """An EventBatch of a federation. It also has the column `site`, and its `position` is a FederationPosition."""

    def __init__(self, items: Sequence[T]) -> None:
        lost = tuple(item for item in items if isinstance(item, Lost))
        super().__init__(lost, cast("Sequence[Event]", items[len(lost) :]))

    @cached_property
    def site(self) -> list[str]:
        """The site of each event."""
        if parts := site_parts(self):
            return [site for part in parts for site in [part.delivery.site] * len(part.items)]
        return [cast("SiteEvent[Any]", event).site for event in self._events]

    @cached_property
    def n(self) -> Ints:
        """See EventBatch."""
        return self._stamp_column("n")

    @cached_property
    def g(self) -> Ints:
        """See EventBatch."""
        return self._stamp_column("g")

    def _stamp_column(self, name: str) -> Ints:
        if isinstance(self._events, _LazyEvents) and self._is_stamped:
            return np.concatenate([getattr(run, name)[rows] for run, rows in self._events.rows])
        return np.array([getattr(event, name) for event in self._events], np.int64)

    @property
    def sequence(self) -> int:
        """See EventBatch."""
        return parts[-1].first + len(parts[-1].items) - 1 if (parts := site_parts(self)) else super().sequence

    def position_texts(self) -> list[str]:
        """See EventBatch."""
        if parts := site_parts(self):
            return list(chain.from_iterable(part.position_texts() for part in parts))
        return super().position_texts()

    def _last_position(self) -> Any:
        return last_delivery(self).position

    @property
    def _columns(self) -> list[EventColumns]:
        return self._events.columns if isinstance(self._events, _LazyEvents) else []

    @property
    def _is_stamped(self) -> bool:
        return not parts[0].items[0].payload.is_live if (parts := site_parts(self)) else super()._is_stamped

    def to_arrow(self, *, headers: bool = False) -> "pa.Table":
        """Return a table like `EventBatch.to_arrow`, with `site` as its first column."""
        import pyarrow as pa

        table = super().to_arrow(headers=headers)
        return table.add_column(0, "site", pa.array(self.site, pa.string()).dictionary_encode())


def batch_of(parts: list[SitePart]) -> SiteBatch[Any]:
    """Return a batch of parts. It stays in columns if all of them are."""
    events = _LazyEvents(parts)
    if len(events) <= _MIN_ROWS * len(parts) or any(part.items[0].row is None for part in parts):
        return SiteBatch(_made(parts))
    return SiteBatch[Any]([])._of((), events)


def site_parts(item: object) -> list[SitePart]:
    """Return the parts of a federation's batch if it is in columns, and otherwise nothing."""
    return item._events.parts if isinstance(item, SiteBatch) and isinstance(item._events, _LazyEvents) else []


def last_delivery(item: Any) -> Delivery:
    """Return the place in the order of a federation's item, or of the last item of its batch."""
    if parts := site_parts(item):
        return parts[-1].delivery.of(parts[-1].items[-1])
    return cast("_AtSite", _last(item))._delivery


def is_from(item: object, source: str) -> bool:
    """Return whether the Subscriber with this nonce has delivered the item or non-empty batch."""
    if parts := site_parts(item):
        return parts[-1].source == source
    return isinstance(last := _last(item), _AtSite) and last._source == source


def _last(item: object) -> object:
    return (item._events or item.lost)[-1] if isinstance(item, SiteBatch) else item
