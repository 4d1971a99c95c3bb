"""What a Reader and a Subscriber of a federation share: their common arguments, polling and metrics."""

import math
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from os import PathLike
from typing import Any, Literal, TypeVar

from totalorder.errors import Error, SettingsError
from totalorder.kafka.factory import CLIENTS, Client
from totalorder.sites.core.merge import Delivery, Gap, Lane, Tolerance
from totalorder.sites.core.position import FederationPosition
from totalorder.sites.core.schedule import Topics, topic_names
from totalorder.sites.events import SiteBatch, SiteItem, item_of, loss_error
from totalorder.sites.federation import Federation
from totalorder.sites.session.directory import SiteDirectory
from totalorder.sites.session.links import Links
from totalorder.sites.session.stream import MergedStream, SiteWait, StreamSettings
from totalorder.sites.session.threads import KafkaLinks
from totalorder.subscriber.api.call_guard import CallGuard
from totalorder.subscriber.api.event_stream import EventStream
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.filters import Filter
from totalorder.subscriber.position import Position
from totalorder.subscriber.start import check_start
from totalorder.subscriber.validation import check_choice, check_count, check_deserializer, check_seconds, check_timeout

T = TypeVar("T")
_MOST_DROPPED = 1_000
"""After a filter has dropped this many events in a row, the timeout is checked."""
_REMEDIES = {
    "domain": "The federation file names the domain of each site",
    "bootstrap_servers": "The federation file names the brokers of each site",
    "kafka": "Put client settings in the federation file, under [sites.NAME.kafka]",
    "pattern": "List the topics",
    "lease_s": "An id of a federation holds nothing at the sequencers, so it needs no lease",
    "control_key": "An id of a federation sends no requests. Restrict writes to <domain>.positions with ACLs",
    "on_stalled": "Use metrics().waiting_for, or the log",
}


@dataclass(frozen=True, kw_only=True)
class FederationMetrics:
    """The counters of a Subscriber or Reader of a federation.

    Attributes:
        delivered: The number of items returned to the application.
        out_of_order: How many of them were tagged "out_of_order".
        filtered: The number of events dropped by `where`.
        buffered_events: The number of events that wait in the merge.
        frontiers_ms: The slice time through which each site has been read. Their differences are those of the sites'
            clocks plus those of the links' delays.
        waiting_for: The sites that could still send the next event, with the time waited for each.
    """

    delivered: int
    out_of_order: int
    filtered: int
    buffered_events: int
    frontiers_ms: Mapping[str, int]
    waiting_for: tuple[SiteWait, ...]


class FederationConsumer(EventStream[Any]):
    """The base class of FederationReader and FederationSubscriber. `links` replaces Kafka, for tests."""

    _kind: str
    _begun = False

    def __init__(
        self,
        *,
        federation: str | PathLike[str] | Federation,
        wait_for: Literal["own", "all"] = "own",
        max_wait_ms: int | None = None,
        max_buffered_events: int | None = None,
        live: bool = False,
        where: str | None = None,
        on_lost: Literal["fail", "skip"] = "fail",
        start_timeout_s: float = 60.0,
        outage_timeout_s: float = 60.0,
        max_buffered: int = 1_000,
        stalled_after_s: float = 10.0,
        deserializer: Callable[[Event], Any] | None = None,
        client: Client = "kafka-python",
        links: Links | None = None,
        **unsupported: object,
    ) -> None:
        for name in unsupported:
            raise SettingsError(f"Not available with federation=: {name}", remedy=_REMEDIES.get(name, "Leave it out"))
        check_choice("wait_for", wait_for, "own", "all")
        check_choice("on_lost", on_lost, "fail", "skip")
        check_choice("client", client, *CLIENTS)
        check_choice("live", live, False, True)  # type: ignore[arg-type]
        check_count("max_buffered", max_buffered)
        check_deserializer(deserializer)
        timeouts = {"start_timeout_s": start_timeout_s, "outage_timeout_s": outage_timeout_s}
        for name, value in (*timeouts.items(), ("stalled_after_s", stalled_after_s)):
            check_seconds(name, value)
        settings = StreamSettings(
            waits_for_all=wait_for == "all",
            tolerance=_tolerance(max_wait_ms, max_buffered_events, max_buffered),
            max_buffered=max_buffered,
            stalled_after_s=stalled_after_s,
            **timeouts,
        )
        self._federation = Federation.load(federation)
        self._domains = {site.name: site.domain for site in self._federation.sites}
        self._filter = None if where is None else Filter.parse(where)
        self._skips_lost, self._deserializer, self._is_live = on_lost == "skip", deserializer, live
        self._links = links or KafkaLinks(self._federation, client=client, live=live, max_buffered=max_buffered)
        self._stream = MergedStream(SiteDirectory(self._federation, self._links), settings)
        self._guard = CallGuard(self._kind, goes_on="it resumes from the position that was saved or stored")
        self._handed = self._late = self._filtered = 0
        self._source = ""
        self._deferred: Error | None = None
        """An error in the middle of a batch. The next poll raises it, so that the batch can be acknowledged."""

    def _topics_of(self, topics: Iterable[str] | None) -> Topics:
        if topics is None:
            raise SettingsError(f"A {self._kind} of a federation needs topics", remedy='Pass names such as "eu/orders"')
        return self._federation.topics_by_site(topics)

    def _check_place(self, name: str, place: object, *words: str) -> None:
        """Raise SettingsError unless the value is one of `words`, a time or a position of this federation."""
        if isinstance(place, FederationPosition):
            place.check_federation(self._federation.name)
        elif isinstance(place, Position):
            raise SettingsError(
                f"Position belongs to one domain: {name} = {place}",
                remedy="Use a FederationPosition, such as event.position of a reader of this federation",
            )
        elif name == "start" or isinstance(place, datetime):
            check_start(place, *words)
        else:
            check_choice(name, place, *words)

    def __repr__(self) -> str:
        return self._format_repr(self._kind, stopped=self._stopped)

    def _format_repr(self, kind: str, *, stopped: bool) -> str:
        if not self._begun:
            return f"<{kind}: not started>"
        states = [word for word, holds in (("stopped", stopped), ("closed", self._closed)) if holds]
        states += [] if self._guard.failure is None else [f"ended by {type(self._guard.failure).__name__}"]
        where = f"sites {', '.join(self._stream.merge.lanes) or 'none'}"
        return f"<{kind} of federation {self._federation.name!r}: {', '.join([where, *states])}>"

    # --- events -------------------------------------------------------------------------------------------------------

    @abstractmethod
    def _peek(self) -> Lane | None:
        """Return the lane of the next item that may be delivered now."""

    @abstractmethod
    def _take(self, lane: Lane) -> tuple[Delivery, bool]:
        """Take that item, and return whether it may be a redelivery."""

    def _delivered(self, delivery: Delivery, *, is_redelivered: bool) -> None:
        """Note that the application receives an item, as number `_handed`."""

    def poll(self, timeout_s: float = 0.0) -> SiteItem | None:
        """Return the next event, or None if there is none within `timeout_s` seconds.

        Raises:
            EventsLost: Events that are still needed were deleted or cannot be read; see `on_lost`.
            Contradiction: An event beyond a seal was delivered, or the sites' records disagree.
            SettingsError: A site is no longer the domain that joined the federation.
        """
        found = self._await(1, timeout_s)
        return found[0] if found else None

    def poll_batch(self, max_events: int = 1_000, timeout_s: float = 0.0) -> SiteBatch[Any]:
        """Return up to `max_events` events as soon as there is one, or an empty batch when `poll` would return None."""
        check_count("max_events", max_events)
        return SiteBatch(self._await(max_events, timeout_s))

    def _await(self, most: int, timeout_s: float) -> list[SiteItem]:
        check_timeout(timeout_s)
        self._check()
        deadline = self._links.now() + timeout_s
        with self._guard:
            while True:
                filtered = self._filtered
                if found := self._ready(most):
                    return found
                if (left_s := deadline - self._links.now()) <= 0 or self._stopped or self.finished:
                    return []
                if filtered == self._filtered:
                    self._stream.wait(left_s)

    def _ready(self, most: int) -> list[SiteItem]:
        if self._deferred is not None:
            raise self._deferred
        found: list[SiteItem] = []
        dropped = 0
        while len(found) < most and dropped < _MOST_DROPPED:
            try:
                lane = self._peek()
            except Error as error:
                if not found:
                    raise
                self._deferred = error
                break
            if lane is None:
                break
            payload = lane.items[0][0].payload
            is_lost = isinstance(payload, Lost | Gap)
            if is_lost and found and (not self._skips_lost or not isinstance(found[-1], Lost)):
                break
            if is_lost and not self._skips_lost:
                raise loss_error(lane.site, payload)
            delivery, is_redelivered = self._take(lane)
            if is_lost or self._passes(payload):
                found.append(self._hand_over(delivery, is_redelivered=is_redelivered))
            else:
                dropped += 1
        self._filtered += dropped
        return found

    def _passes(self, event: Event) -> bool:
        accepts = self._filter
        return accepts is None or accepts.matches(
            topic=event.topic, key=event.key, value=event.value, headers=event.headers
        )

    def _hand_over(self, delivery: Delivery, *, is_redelivered: bool) -> SiteItem:
        self._handed += 1
        self._late += delivery.is_late
        self._delivered(delivery, is_redelivered=is_redelivered)
        return item_of(
            delivery,
            self._domains[delivery.site],
            sequence=self._handed,
            is_redelivered=is_redelivered,
            source=self._source,
            deserializer=self._deserializer,
        )

    def _check(self) -> None:
        if self._guard.failure is not None:
            raise self._guard.failure
        if self._closed:
            raise self._closed_error()

    def _closed_error(self) -> Error:
        return Error(f"This {self._kind} is closed", remedy="Create a new one that starts at the last position")

    # --- state --------------------------------------------------------------------------------------------------------

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics at the point in the order that delivery has reached, with their sites, such as "eu/orders"."""
        return topic_names(self._stream.merge.schedule[0].topics)

    @property
    def finished(self) -> bool:
        """Whether every event has been delivered and no more will follow."""
        return not self._stream.merge.lanes

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called and any requested drain is complete."""
        return self._stopped

    def metrics(self) -> FederationMetrics:
        """Return a snapshot of the metrics. Call it from the polling thread."""
        merge = self._stream.merge
        return FederationMetrics(
            delivered=self._handed,
            out_of_order=self._late,
            filtered=self._filtered,
            buffered_events=sum(len(lane.items) for lane in merge.lanes.values()),
            frontiers_ms=merge.watched | {site: lane.frontier_ms for site, lane in merge.lanes.items()},
            waiting_for=tuple(self._stream.waits()),
        )


def _tolerance(max_wait_ms: int | None, max_events: int | None, max_buffered: int) -> Tolerance | None:
    if max_wait_ms is None and max_events is None:
        return None
    for name, value in (("max_wait_ms", max_wait_ms), ("max_buffered_events", max_events)):
        if value is not None:
            check_count(name, value)
    max_wait_s = math.inf if max_wait_ms is None else max_wait_ms / 1000
    return Tolerance(max_wait_s=max_wait_s, max_events=max_events or 10 * max_buffered)
