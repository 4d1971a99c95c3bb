"""The items that a federation delivers: events, losses and batches that also name their site."""

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar, cast

from totalorder.errors import Error, EventsLost
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sites.core.merge import Delivery, Gap
from totalorder.sites.core.position import FederationPosition
from totalorder.subscriber.batch import RowBatch
from totalorder.subscriber.event import Event, Lost, TypedEvent
from totalorder.subscriber.live.events import LiveEvent

if TYPE_CHECKING:
    import pyarrow as pa

P = TypeVar("P")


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


class SiteEvent(_AtSite, TypedEvent[P]):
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


class LiveSiteEvent(SiteEvent[P], LiveEvent):  # type: ignore[misc]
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


def item_of(
    delivery: Delivery,
    domain: str,
    *,
    sequence: int,
    is_redelivered: bool,
    source: str,
) -> SiteItem:
    """Return what the application receives for a delivery of the site with this domain."""
    found = delivery.item.payload
    tag: Any = "out_of_order" if delivery.is_late else "redelivered" if is_redelivered else None
    made: SiteItem
    if isinstance(found, Gap):
        log = DomainTopics(domain=domain).slices
        made = SiteLost(None, log, "", 0, found.after_ms + 1, found.through_ms, None, 0, tag, sequence)
    elif isinstance(found, Lost):
        made = SiteLost._make(found._replace(tag=tag, sequence=sequence))
    else:
        kind = LiveSiteEvent if isinstance(found, LiveEvent) else SiteEvent
        made = tuple.__new__(kind, (*found[:12], tag, sequence, *found[14:]))
    made._delivery, made._source, made.redelivered = delivery, source, is_redelivered
    return made


def loss_error(site: str, lost: Lost | Gap) -> EventsLost:
    """Return the error for a loss that is not skipped."""
    if isinstance(lost, Gap):
        what = f"was sealed at {lost.through_ms}, and its slices after {lost.after_ms} cannot be read"
    else:
        offsets = f"offsets {lost.first_offset} to {lost.last_offset}"
        what = f"no longer has {offsets} of {lost.kafka_topic}[{lost.partition}]"
    return EventsLost(
        f"Events lost: site {site!r} {what}",
        remedy='All earlier events were delivered. To continue without these, use on_lost="skip" (--on-lost skip)',
    )


Item = TypeVar("Item", bound=SiteItem)


class SiteBatch(RowBatch[Item]):
    """An EventBatch of a federation. It also has the column `site`, and its `position` is a FederationPosition."""

    def __init__(self, items: Sequence[Item]) -> None:
        lost = tuple(item for item in items if isinstance(item, Lost))
        super().__init__(lost, cast("Sequence[Event]", items[len(lost) :]))

    @cached_property
    def site(self) -> list[str]:
        """The site of each event."""
        return [cast("SiteEvent[Any]", event).site for event in self._events]

    def to_arrow(self, *, headers: bool = False) -> "pa.Table":
        """Return a table like `EventBatch.to_arrow`, with `site` as its first column."""
        import pyarrow as pa

        table = super().to_arrow(headers=headers)
        return table.add_column(0, "site", pa.array(self.site, pa.string()).dictionary_encode())


def last_delivery(item: Any) -> Delivery:
    """Return the place in the order of a federation's item, or of the last item of its batch."""
    return cast("_AtSite", _last(item))._delivery


def is_from(item: object, source: str) -> bool:
    """Return whether the Subscriber with this nonce has delivered the item or non-empty batch."""
    return isinstance(last := _last(item), _AtSite) and last._source == source


def _last(item: object) -> object:
    return (item._events or item.lost)[-1] if isinstance(item, SiteBatch) else item
