"""The contents of a trace, and the rules for a subscriber that has not finished an event. Times are in Unix ms."""

import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

_UNFINISHED = ("failed", "unacknowledged", "unstarted")
"""The outcomes after which the event is still pending, so that the id's next process gets it."""
_NOTICES = ("lost", "lost again")
_RESTART = re.compile(r":[0-9]+$")
"""The end of the name that the receipts of a federation's id have after an explicit start."""

State = Literal["finished", "passed", "reset", "waiting", "skipped", "unsubscribed", "unknown"]


@dataclass(frozen=True, kw_only=True)
class Delivery:
    """A row of `deliveries`. `process` is its nonce. Subscribers before 0.7.0 leave `outcome` and the rest None."""

    subscriber: str
    process: str
    time_ms: int
    tag: str | None
    outcome: str | None
    attempts: int | None
    error: str | None
    inferred: bool | None
    replica_of: str | None = None
    code_version: str | None = None
    digest: int | None = None

    @property
    def is_reset(self) -> bool:
        """Whether the row says that `subscriptions reset` skipped the event."""
        return self.outcome == "skipped" and self.tag != "compacted"

    @property
    def is_finished(self) -> bool:
        """Whether the row says that a process completed the event.

        A commit that it never saw may have failed, and an inferred row shows only that the position is past the event.
        """
        is_unknown = self.outcome is None and self.inferred is not None
        return self.outcome not in _UNFINISHED and not self.is_reset and not is_unknown


@dataclass(frozen=True, kw_only=True)
class Change:
    """A grant, or the end of a subscription. An end has no topics, and a `reason`."""

    subscriber: str
    g: int
    topics: frozenset[str]
    reason: str | None


@dataclass(frozen=True, kw_only=True)
class SubscriberProgress:
    """The highest position that a subscriber has finished in each topic, and the time of its last receipt.

    `first_g` is its lowest reported position, and `generation` its highest generation.
    """

    finished_g: Mapping[str, int]
    receipt_ms: int
    first_g: int
    generation: int
    is_federated: bool


@dataclass(frozen=True, kw_only=True)
class Origin:
    """The event that an export copied to an ordered topic. `site` is None unless the export read a federation."""

    site: str | None
    topic: str
    partition: int
    offset: int


def origin_in(headers: Mapping[str, bytes]) -> Origin | None:
    """Returns the source that an export's headers name, or None if the record has no such headers."""
    site, topic, partition, offset = (
        headers.get(f"totalorder.{name}", b"").decode(errors="replace")
        for name in ("site", "topic", "partition", "offset")
    )
    if not (topic and all(re.fullmatch("[0-9]{1,19}", number) for number in (partition, offset))):
        return None
    return Origin(site=site or None, topic=topic, partition=int(partition), offset=int(offset))


@dataclass(frozen=True, kw_only=True)
class SubscriberTrace:
    """What became of one event at one subscriber.

    Attributes:
        state: "finished" if a delivery completed it. Otherwise "passed" if its receipt is lost, so that it may have
            been applied, parked or filtered out. Otherwise "reset" if an operator skipped it, "skipped" if the
            subscriber has finished a later event, "unsubscribed" if it left first, "unknown" if it has never sent a
            receipt, and else "waiting".
    """

    subscriber: str
    state: State
    deliveries: tuple[Delivery, ...]
    last_receipt_ms: int | None


@dataclass(frozen=True, kw_only=True)
class EventTrace:
    """One event. `ordered_ms` is the time of its slice, from which live subscribers can deliver it.

    `differing` names the services whose replicas differ at it.
    """

    g: int
    topic: str
    kafka_topic: str
    partition: int
    offset: int
    key: bytes | None
    published_ms: int | None
    ordered_ms: int | None
    stamped_ms: int
    subscribers: tuple[SubscriberTrace, ...] = ()
    copy_of: Origin | None = None
    differing: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Coverage:
    """What the tables contain, and thus what a trace can miss.

    Attributes:
        first_ms: When their first event was stamped.
        stamped_ms: The time until which they have all stamps.
        receipt_ms: The time of their newest receipt.
        events: The number of their events.
        unsearched: The number of events that have a null in each optional column of the search.
    """

    first_ms: int | None
    stamped_ms: int | None
    receipt_ms: int | None
    events: int
    unsearched: Mapping[str, int]


@dataclass(frozen=True, kw_only=True)
class Trace:
    """The last of `matches` events, in the total order. `is_lost` means that the location was never stamped."""

    matches: int
    events: tuple[EventTrace, ...]
    coverage: Coverage
    is_lost: bool = False


def differing_services(deliveries: Iterable[Delivery]) -> tuple[str, ...]:
    """Returns the services whose replicas differ at one event. Its deliveries must be in their subscribers' order."""
    finished = [one for one in deliveries if one.outcome in ("acknowledged", "parked") and one.tag not in _NOTICES]
    replicas: dict[str, dict[str, Delivery]] = defaultdict(dict)
    # Of repeated deliveries, the last in this order counts, as in replica-pairs.sql.
    for one in sorted(finished, key=lambda one: (one.digest is not None, one.outcome == "acknowledged")):
        if one.replica_of is not None:
            replicas[one.replica_of][one.subscriber] = one
    return tuple(service for service in sorted(replicas) if _differ(replicas[service].values()))


def _differ(replicas: Collection[Delivery]) -> bool:
    return len({one.outcome for one in replicas}) > 1 or len({one.digest for one in replicas} - {None}) > 1


def _without_echoes(deliveries: Iterable[Delivery]) -> tuple[Delivery, ...]:
    """Drops the inferred rows that follow a reset or a known outcome, which say more."""
    kept: list[Delivery] = []
    for delivery in deliveries:
        if not (delivery.inferred and kept and (kept[-1].is_reset or kept[-1].is_finished)):
            kept.append(delivery)
    return tuple(kept)


class Subscribers:
    """The subscriptions and progress of all subscribers.

    Args:
        changes: All grants and ends, in the total order.
        progress: The progress of each subscriber that has sent receipts.
        has_one_order: False with `min_subscriptions = 2`, where only the order within a topic is common to all.
    """

    def __init__(
        self, changes: Iterable[Change], progress: Mapping[str, SubscriberProgress], *, has_one_order: bool
    ) -> None:
        self._progress = progress
        self._has_one_order = has_one_order
        self._changes: dict[str, list[Change]] = defaultdict(list)
        for change in changes:
            self._changes[change.subscriber].append(change)

        self._federated = [name for name, own in progress.items() if own.is_federated and name not in self._changes]
        oldest_first = sorted(self._federated, key=lambda name: progress[name].generation)
        self._current_names = set({_RESTART.sub("", name): name for name in oldest_first}.values())

    def of(self, event: EventTrace, deliveries: Sequence[Delivery]) -> tuple[SubscriberTrace, ...]:
        """Returns the state of each subscriber that reported the event or was subscribed to it, sorted by id."""
        names = {delivery.subscriber for delivery in deliveries}
        names |= {name for name in self._changes if self._was_subscribed(name, event)}
        names |= {name for name in self._federated if self._reads(name, event)}

        traces = []
        for name in sorted(names):
            own = _without_echoes(delivery for delivery in deliveries if delivery.subscriber == name)
            progress = self._progress.get(name)
            traces.append(
                SubscriberTrace(
                    subscriber=name,
                    state=self._state(name, event, own),
                    deliveries=own,
                    last_receipt_ms=progress.receipt_ms if progress else None,
                )
            )
        return tuple(traces)

    def _changes_before(self, name: str, g: int) -> int:
        return bisect_left(self._changes.get(name, ()), g, key=lambda change: change.g)

    def _was_subscribed(self, name: str, event: EventTrace) -> bool:
        earlier = self._changes_before(name, event.g)
        return earlier > 0 and event.topic in self._changes[name][earlier - 1].topics

    def _reads(self, name: str, event: EventTrace) -> bool:
        """An id of a federation has no grants, so only its receipts show its topics and where it started."""
        progress = self._progress[name]
        is_replaced = name not in self._current_names and event.g > self._finished_g(name, event.topic)
        return event.topic in progress.finished_g and event.g > progress.first_g and not is_replaced

    def _state(self, name: str, event: EventTrace, deliveries: Sequence[Delivery]) -> State:
        if any(delivery.is_finished for delivery in deliveries):
            return "finished"
        if any(delivery.inferred for delivery in deliveries):
            return "passed"
        if deliveries and deliveries[-1].is_reset:
            return "reset"
        if name not in self._progress:
            return "unknown"

        later = self._changes.get(name, [])[self._changes_before(name, event.g) :]
        if any(change.reason == "unsubscribed" for change in later):
            return "unsubscribed"

        # Concurrent handlers finish later events while this one has failed, and the next process still gets it.
        if not deliveries and self._finished_g(name, event.topic) > event.g:
            return "skipped"
        return "waiting"

    def _finished_g(self, name: str, topic: str) -> int:
        finished_g = self._progress[name].finished_g
        return max(finished_g.values(), default=0) if self._has_one_order else finished_g.get(topic, 0)
