"""Finds what a subscriber has finished, and which events its next process would get. It changes nothing."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from totalorder.common.text import did_you_mean
from totalorder.errors import Contradiction, Error, EventsLost, SequencerUnavailable, SettingsError, StateError
from totalorder.reset.logs import START_THE_JOB, DomainLogs
from totalorder.sequencer.wire.control import Ended, Grant, Link
from totalorder.sequencer.wire.position import AcknowledgedProgress, SavedPosition
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.topic_set_change import if_all_match
from totalorder.subscriber.fetch.ahead import unstamped_part
from totalorder.subscriber.live_position import AnyPosition, confirmed_of, parse_position
from totalorder.subscriber.positions.kafka import KafkaPositions
from totalorder.subscriber.positions.marks import Marks
from totalorder.subscriber.positions.store import Holder, PositionStore, split_note
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.witness import Witness

_START_NOW = 'Start the service once with start="now" (--start now)'
_CHECK_DATABASE = "Check that --database names the service's database and schema"
_CHECK_TOPIC = "Check that --position-topic and --position-servers name the service's KafkaPositions"


@dataclass(frozen=True, kw_only=True)
class Subscription:
    """What Kafka has about an id.

    Attributes:
        last: Its newest grant, or the expiry of that grant.
        reserved_g: No process has delivered an event after this g.
        lease_s: The lease of its last grant, unless compaction has removed that.
        sets: Its sets of topics from the saved position on, each under the g after which it applies.
        listed: The topics of its grants. Earlier releases issued live positions for these, even with a pattern.
    """

    last: Link
    saved: SavedPosition
    reserved_g: int
    lease_s: int | None
    sets: Mapping[int, TopicFilter]
    listed: Sequence[TopicFilter]

    @property
    def choice(self) -> TopicFilter:
        """The newest topics or pattern."""
        return self.sets[max(self.sets)]

    @property
    def choices(self) -> list[TopicFilter]:
        """Every set for which the id may have issued a live position."""
        return [self.choice, *self.sets.values(), *self.listed]

    @property
    def handled(self) -> Mapping[Source, int]:
        """The offsets below which a consumer group has handled the events."""
        return {} if self.saved.group is None else self.saved.group.handled


class Finished(NamedTuple):
    """The events that a subscriber has finished: all through `g`, and later ones that have one of the store's `marks`.

    `row` is the store's position, if the next process would use it. `doubt` says why `g` is only an estimate.
    """

    g: int
    row: AnyPosition | None = None
    marks: frozenset[str] = frozenset()
    doubt: str = ""


def read_subscription(logs: DomainLogs) -> Subscription:
    """Return the id's present state. Raises Error if it cannot be reset."""
    logs.catch_up()
    id_, links = logs.options.id, logs.links()
    if not links:
        raise Error(
            f"Unknown subscription: domain {logs.options.domain!r} has no id {id_!r}",
            remedy=f"{did_you_mean(id_, logs.ids)}`totalorder status` lists the subscriptions",
        )

    last = links[-1]
    saved, reserved_g = logs.saved()
    if saved is None or (isinstance(last, Ended) and last.reason != "expired"):
        raise Error(
            f"Nothing to reset: subscription {id_!r} has ended, or has never saved a position",
            remedy="Give its next process a start (--start)",
        )
    _check_kind(logs, saved)

    grants = [link for link in (*saved.position.pending, *links) if isinstance(link, Grant)]
    return Subscription(
        last=last,
        saved=saved,
        reserved_g=reserved_g,
        lease_s=grants[-1].lease_s if grants else None,
        sets=_sets_of(saved.position, links, logs.options.domain),
        listed=[TopicFilter(topics) for topics in sorted({grant.topics for grant in grants})],
    )


def _check_kind(logs: DomainLogs, saved: SavedPosition) -> None:
    who = f"subscriber {saved.id!r}"
    if saved.position.min_subscriptions != 1:
        raise SettingsError(
            f"Cannot reset {who}: a domain with min_subscriptions = 2 has no positions", remedy=_START_NOW
        )
    if logs.has_cursor:
        raise SettingsError(
            f"Cannot reset {who}: it reads whole transactions, and resumes from a cursor",
            remedy="Use its own start or resync (docs/guides/cdc.md)",
        )
    if saved.stored and logs.options.positions is None:
        raise SettingsError(
            f"Position store required: {who} keeps its position in a store",
            remedy="Give its SQLite file or database URL with --database, or the topic of its KafkaPositions with "
            "--position-topic. An export cannot be reset with this command",
        )
    if not saved.stored and logs.options.positions is not None:
        raise SettingsError(
            f"No position store: {who} keeps its position in the domain's topics",
            remedy="Leave out --database and --position-topic",
        )


def _sets_of(position: AcknowledgedProgress, links: Sequence[Link], domain: str) -> dict[int, TopicFilter]:
    """Return the sets as the delivery machine would chain them. A grant that keeps the set adds none."""
    pattern = None if position.pattern_g is None else position.patterns[position.pattern_g]
    sets = {0: _filter_of(tuple(position.topics.values()), pattern, domain)}
    known_g = position.pending[-1].g if position.pending else position.switched_g

    for link in (*position.pending, *(link for link in links if link.g > known_g)):
        if isinstance(link, Ended) and link.reason == "expired":
            continue
        topics = link.topics if isinstance(link, Grant) else ()
        is_saved = link.g <= known_g or not topics
        pattern = position.patterns.get(link.g) if is_saved else if_all_match(pattern, topics)
        former, chosen = sets[max(sets)], _filter_of(topics, pattern, domain)
        if (chosen.topics, chosen.pattern) != (former.topics, former.pattern):
            sets[link.g] = chosen
    return sets


def _filter_of(topics: tuple[str, ...], pattern: str | None, domain: str) -> TopicFilter:
    return TopicFilter(topics) if pattern is None else TopicFilter(pattern=pattern, domain=domain)


def read_finished(logs: DomainLogs, subscription: Subscription, *, is_stamped: bool) -> Finished:
    """Return what is finished. `is_stamped` means that the job has passed everything that the id has received."""
    saved, store = subscription.saved, logs.options.positions
    if store is not None:
        return _in_store(logs, subscription, store)
    if doubt := _lost_history(logs, Witness.parse(saved.witness)):
        return Finished(saved.position.g, doubt=doubt)

    ahead = saved.ahead
    if ahead is not None and ahead.events:
        choice = subscription.sets[0]
        ahead = unstamped_part(ahead, logs.origin, choice, logs.locator(choice), logs.answers)
    if ahead is not None and ahead.events and not is_stamped:
        raise SequencerUnavailable(
            f"Cannot count yet: subscriber {saved.id!r} has acknowledged events that are not stamped",
            remedy=START_THE_JOB,
        )
    if ahead is None or ahead.events:  # if the stamps differ, the next process would get these events again too
        return Finished(saved.position.g)
    return Finished(max(saved.position.g, ahead.g))


def _in_store(logs: DomainLogs, subscription: Subscription, store: PositionStore) -> Finished:
    saved = subscription.saved
    holder = Holder(id=saved.id, domain=logs.options.domain, generation=0, nonce="")
    marks = Marks(store, holder)
    row, done = marks.peek()
    check = _CHECK_DATABASE
    if isinstance(store, KafkaPositions):  # it has no tables
        row, check = store._peek(holder), _CHECK_TOPIC
    if row is None:
        raise StateError(
            f"Stored position is missing: {store} has no row for subscriber {saved.id!r} of domain "
            f"{logs.options.domain!r}",
            remedy=check,
        )

    position = parse_position(row.position)
    if position.log != logs.origin.log:
        raise StateError(
            f"Stored position does not match the domain: {store} has {position}, from another incarnation or cluster",
            remedy=check,
        )
    if saved.anew:
        return Finished(saved.position.g)

    witnesses = Witness.parse(split_note(row.nonce)[1][1:]), max(marks.witnesses().values(), default=None)
    if doubt := _lost_history(logs, Witness.parse(saved.witness), *witnesses):
        return Finished(confirmed_of(position).g, doubt=doubt)
    try:
        return Finished(logs.resolve(position, subscription.choices), position, done)
    except EventsLost, Contradiction:
        return Finished(confirmed_of(position).g, doubt="the stamps do not confirm its stored position")


def _lost_history(logs: DomainLogs, *witnesses: Witness | None) -> str:
    is_lost = any(logs.history.is_lost(witness) for witness in witnesses if witness is not None)
    return "its position belongs to a history that Kafka has lost" if is_lost else ""
