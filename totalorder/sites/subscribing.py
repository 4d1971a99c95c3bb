"""The source of `Subscriber(federation=...)`."""

from collections.abc import Iterable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any

from totalorder.errors import Defect, Error, Fenced, HandlerFailed, SettingsError
from totalorder.sites.consumer import FederationMetrics, FederationSource
from totalorder.sites.core.items import Item
from totalorder.sites.core.lane import Lane
from totalorder.sites.core.merge import Delivery
from totalorder.sites.core.position import FederationPosition
from totalorder.sites.core.schedule import Topics, topic_names
from totalorder.sites.core.stamps import AwaitedStamp
from totalorder.sites.events import SitePart, is_from, last_delivery
from totalorder.sites.session.client import KafkaSiteClient
from totalorder.sites.session.directory import WAIT_S, at_site
from totalorder.sites.session.receipts import SiteReceipts
from totalorder.sites.session.subscription import Subscription
from totalorder.sites.session.tracker import FederationTracker
from totalorder.subscriber.api.call_guard import CallGuard, Interrupted
from totalorder.subscriber.api.dead_letter import DeadLetterWriter, SideReader
from totalorder.subscriber.api.source import Delivered
from totalorder.subscriber.api.standby_source import StandbySource
from totalorder.subscriber.event import Event
from totalorder.subscriber.fetch.tails import JOB_WAIT_S
from totalorder.subscriber.monitoring.condition import no_condition
from totalorder.subscriber.monitoring.monitor import Changed, Granted
from totalorder.subscriber.option_table import Kind
from totalorder.subscriber.options import Options
from totalorder.subscriber.refusals import check_options
from totalorder.subscriber.standby.election import Candidate
from totalorder.subscriber.start import INITIAL_WORDS
from totalorder.subscriber.validation import check_choice, check_name, checked_topics

_SUCCESSOR_S = 2.0
"""How long `check_successor` waits for a sign of one. The subscription checks several times in it."""
_MAX_ID_CHARS = 80
"""This leaves room for the name that receipts give the id."""


class FederationSubscriptionSource(FederationSource, StandbySource):
    """Delivers the events of several sites to a subscriber id, in the federation's order."""

    def __init__(self, options: Options, guard: CallGuard) -> None:
        options.check(Kind.FEDERATION_SUBSCRIBER)
        super().__init__(options)
        options = self.options = replace(options, topics=options.topics and checked_topics(options.topics))
        chosen, self._guard = self._topics_of(options.topics), guard
        check_name(options.id, self.name)
        if len(options.id) > _MAX_ID_CHARS:
            raise SettingsError(f"Subscriber id too long: the limit is {_MAX_ID_CHARS} characters with federation=")
        self._check_point("start", options.start, "saved", "now", "earliest", "complete")
        self._check_point("initial", options.initial, *INITIAL_WORDS)
        self._nonce, self.subscription = options.nonce, Subscription(self.stream, options)
        self._drain_ms: int | None = None
        self._overdue: dict[str, AwaitedStamp] = {}
        self._tracker = FederationTracker(self.subscription, options.home)
        check_choice("standby", options.standby, False, True)  # type: ignore[arg-type]
        if options.standby:
            self._await_turn_at_home(chosen)
        try:
            self.subscription.start(chosen)
        except BaseException:
            self.stream.close()
            self._end_turn()
            raise
        self.marks = None if self.subscription.stored is None else self.subscription.stored.marks
        self._receipts: SiteReceipts | None = None
        if options.receipts:
            self._receipts = SiteReceipts(self.subscription, self._acknowledged)
            self.journal = self._receipts.journal
        self._in_force = self.stream.merge.schedule[0].topics
        """The topics that `on_change` was last given."""
        self._report_grant()
        self._respond_to_standbys()

    def _await_turn_at_home(self, topics: Topics) -> None:
        """The digest leaves out the sites of a bare topic name, so that replicas can change their files in turn."""
        options, home = self.options, self._federation.site(self.subscription.ownership.home)
        if home.name not in topics:
            raise SettingsError(
                f"Home has no topics: a standby's home must be one of {', '.join(topics)}, not {home.name!r}",
                remedy="Pass the nearest of those sites as home (--home)",
            )
        where: dict[str, Any] = {"domain": home.domain, "bootstrap_servers": home.bootstrap_servers}
        at_home = replace(options, federation=self._federation, kafka=home.kafka, **where)
        me = Candidate.of(options.nonce, list(self.subscription.names), None)
        try:
            self._await_turn(at_home.clients.transport(), me, at_home)
        except Error as error:
            raise at_site(home.name, error) from None

    def _report_grant(self) -> None:
        generation = self.subscription.ownership.process.generation
        self.news.append(Granted(g=0, topics=topic_names(self.subscription.topics), generation=generation))

    # --- events -------------------------------------------------------------------------------------------------------

    def _note_condition(self) -> None:
        if self.condition is not no_condition:
            self.subscription.note_condition(self.condition())

    def _peek(self) -> Lane | None:
        self._note_condition()
        if self._receipts is not None:
            self._receipts.send()
        lane, merge = self.subscription.peek(), self.stream.merge
        self._tracker.polls(reads_store=False)
        if (topics := merge.schedule[0].topics) is not self._in_force:
            if topics != self._in_force:
                self.news.append(Changed(g=0, topics=topic_names(topics)))
            self._in_force = topics
        if self.is_draining and not self.is_stopped:
            if self._drain_ms is None:
                self._drain_ms = max(self.stream.newest(merge.lanes).values(), default=0)
                return None
            if self._drain_ms <= merge.complete_ms or (lane is not None and lane.next_ms > self._drain_ms):
                self.is_stopped = True
        return None if self.is_paused or (self.is_draining and self.is_stopped) else lane

    def _peek_again(self) -> Lane | None:
        return None if self.is_paused or self.is_draining else self.subscription.peek_again()

    def _ready(self, max_events: int) -> list[SitePart]:
        if self._tracker.requests:
            self._tracker.polls(reads_store=True)
        return super()._ready(max_events)

    @property
    def tracker(self) -> FederationTracker:
        """See SubscriptionSource."""
        return self._tracker

    @property
    def progress(self) -> object:
        """See StreamSource. It changes when a `sync` starts to wait for an acknowledgement."""
        return self._tracker.delivered_calls

    def _take(self, lane: Lane, max_events: int) -> tuple[Delivery, Sequence[Item], bool]:
        return self.subscription.take(lane, max_events)

    def _note(self, part: SitePart) -> None:
        self.subscription.last_delivered = self._delivered
        if self._receipts is not None:
            self._receipts.note(part)

    def _note_filtered(self, passes: list[bool]) -> None:
        if self._receipts is not None:
            self._receipts.note_filtered(passes)

    def _acknowledged(self) -> int:
        """Return the number of the last delivery that is acknowledged and, with a store, committed."""
        return self.subscription.acknowledged if self.subscription.stored is None else self.committed_sequence()

    def set_concurrent(self, *, is_concurrent: bool) -> None:
        """See SubscriptionSource."""
        self.subscription.set_concurrent(is_concurrent=is_concurrent)

    def rest(self, timeout_s: float) -> None:
        """See SubscriptionSource."""
        self._notify_listeners()
        self._note_condition()
        self.subscription.peek()
        self._tracker.polls(reads_store=True)
        self.stream.wait(timeout_s)

    def check_successor(self) -> None:
        """See SubscriptionSource."""
        deadline = self.clock() + _SUCCESSOR_S
        while not self.is_stopped and (left_s := deadline - self.clock()) > 0:
            self.rest(min(left_s, WAIT_S))

    # --- acknowledgements ---------------------------------------------------------------------------------------------

    def has_delivered(self, item: Delivered) -> bool:
        """See SubscriptionSource."""
        return is_from(item, self._nonce)

    def acknowledge(self, item: Delivered) -> None:
        """See SubscriptionSource."""
        self.write_position(None, item)

    def write_position(self, connection: Any, item: Delivered) -> None:
        """See SubscriptionSource."""
        self.subscription.acknowledge(item.sequence, last_delivery(item), connection)
        if connection is not None and self.journal is not None:
            self.journal.written = max(self.journal.written, item.sequence)

    def committed_sequence(self) -> int:
        """See SubscriptionSource."""
        assert self.subscription.stored is not None
        self.subscription.stored.refresh()
        return self.subscription.stored.sequence

    def position_after(self, event: Any) -> FederationPosition:
        """See SubscriptionSource."""
        return last_delivery(event).position

    def save(self) -> None:
        """See SubscriptionSource."""
        self.subscription.save()

    def open_dead_letters(self, topic: str) -> None:
        """See SubscriptionSource. Each site holds its own dead letters, so they can be replayed there."""

        def open_at(site: str, client: KafkaSiteClient) -> DeadLetterWriter:
            writer = self._writer(topic, site, client)
            if self.options.positions is not None:
                writer.read_parked(lambda: nullcontext(SideReader(client.transport)))
            return writer

        self._opened = self.stream.directory.gather(self.stream.merge.lanes, open_at, self.options.start_timeout_s)
        self._dead_letters = topic

    def was_parked(self, event: Any) -> bool:
        """See SubscriptionSource. A site that was added since then has not been read."""
        writer = self._opened.get(event.site)
        return event.tag is not None if writer is None else writer.was_parked(event)

    def _writer(self, topic: str, site: str, client: KafkaSiteClient) -> DeadLetterWriter:
        """Check the dead-letter topic at a site, and return its writer. This runs in the site's thread."""
        options, read = self.options, self.stream.merge.topics.get(site, frozenset())
        writer = DeadLetterWriter(
            client.transport, domain=self._domains[site], id=options.id, wall_clock=options.wall_clock
        )
        try:
            writer.open(topic, read.__contains__)
        except SettingsError as error:
            raise SettingsError(f"{error.what}, at site {site!r}", remedy=error.remedy) from None
        return writer

    def unpark(self, event: Any) -> None:
        """See SubscriptionSource."""

        def write(site: str, client: KafkaSiteClient) -> None:
            self._writer(self._dead_letters, site, client).unpark(event)

        self.stream.directory.gather([event.site], write, self.options.outage_timeout_s, skips=False)

    def park(self, event: Any, error: Exception, attempts: int) -> str:
        """See SubscriptionSource."""
        site, stamp = event.site, last_delivery(event).item.stamp
        if stamp is not None:
            self._await_stamp(site, stamp)
        if not event.is_stamped:
            event = Event._make(event)._replace(g=stamp.g if stamp else 0, n=stamp.n if stamp else 0)

        def write(site: str, client: KafkaSiteClient) -> str:
            return self._writer(self._dead_letters, site, client).park(event, error, attempts)

        return f"{site}/{self.stream.directory.gather([site], write, self.options.outage_timeout_s, skips=False)[site]}"

    def _await_stamp(self, site: str, stamp: AwaitedStamp) -> None:
        """Wait briefly for a stamp, unless the site's job is down, or has yet to write one that was awaited before."""
        overdue = self._overdue.get(site)
        if stamp.is_settled or (overdue is not None and not overdue.is_settled):
            return
        self._overdue[site], deadline = stamp, self.clock() + JOB_WAIT_S
        is_down = self.links.call(site, lambda client: client.is_job_down())
        while not stamp.is_settled and self.clock() < deadline:
            if is_down.done() and is_down.exception() is None and is_down.result():
                return
            self.rest(WAIT_S)

    # --- the subscription ---------------------------------------------------------------------------------------------

    def choose(self, topics: Iterable[str] | None, pattern: str | None) -> Topics:
        """See SubscriptionSource."""
        if pattern is not None:
            check_options(Kind.FEDERATION_SUBSCRIBER, {"pattern": "pattern"})
        self._tracker.check_subscription()
        return self._topics_of(topics)

    def subscribe(self, choice: Topics) -> None:
        """Replace the topics at one time for all sites."""
        self.stream.directory.refresh(self.stream.merge.lanes, self.options.start_timeout_s)
        with self._guard.sparing():
            self.subscription.check_change(choice)
        self.subscription.change(choice)
        if choice:
            self._report_grant()

    def unsubscribe(self, *, drain: bool) -> None:
        """See SubscriptionSource."""
        if not drain:
            if self._receipts is not None:
                self._receipts.end()
            self.subscription.abandon()
            self._in_force = {}
        elif self.subscription.topics:
            self.subscribe({})

    def requested_topics(self) -> set[str]:
        """See SubscriptionSource."""
        return set(topic_names(self.subscription.topics))

    def expand(self, topic: str) -> set[str]:
        """See SubscriptionSource. A name without a site stands for that topic at every site."""
        return set(topic_names(self._topics_of([topic])))

    # --- state --------------------------------------------------------------------------------------------------------

    @property
    def position(self) -> FederationPosition:
        """See Subscriber. With `live=True` it is at the end of the last slice that is fully acknowledged."""
        return self.subscription.position

    def metrics(self) -> FederationMetrics:
        """See StreamSource."""
        unacknowledged = self._delivered - self.subscription.acknowledged
        generation = self.subscription.ownership.process.generation
        return replace(super().metrics(), unacknowledged=unacknowledged, generation=generation)

    def close(self, failure: Error | None) -> None:
        """See StreamSource."""
        if self._receipts is not None:
            with suppress(Error):
                self._receipts.finish(waits=isinstance(failure, HandlerFailed | None))
        try:
            self._note_condition()
            self.subscription.close(saves=not isinstance(failure, Fenced | Interrupted | Defect))
        finally:
            self._end_turn()
