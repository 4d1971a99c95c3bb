"""The start of a process: its first request, and a machine that goes on where former processes of the id left off."""

from collections.abc import Callable
from datetime import datetime
from typing import Literal, NamedTuple

from totalorder.errors import SettingsError
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.control import Answer, Grant
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.position import Progress, SavedPosition, before_subscription
from totalorder.subscriber.delivery.machine import DeliveryMachine
from totalorder.subscriber.fetch.seek import StartLocator
from totalorder.subscriber.position import Position
from totalorder.subscriber.positions.committer import PositionCommitter, PreviousProgress
from totalorder.subscriber.positions.kafka_log import KafkaPositionLog
from totalorder.subscriber.positions.receipts import ReceiptLog
from totalorder.subscriber.positions.store_sync import StoreSync, without_store
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.session.deadline import RequestDeadline
from totalorder.subscriber.session.grant_history import GrantHistory
from totalorder.subscriber.session.settings import SessionSettings
from totalorder.subscriber.session.subscription import SubscriptionManager
from totalorder.subscriber.start import check_place

_RECEIPTS_REMEDY = (
    "Check that `totalorder sequence` runs; one of an older release keeps no receipts: update it, or go without by "
    "receipts=False (--no-receipts)"
)


class StartupState(NamedTuple):
    """What a process begins with: a machine that is not started yet, and the answers that it lacks, in their order."""

    machine: DeliveryMachine
    committer: PositionCommitter
    answers: list[Answer]


class Takeover:
    """`prepare`, then `take_over`, once each. Meanwhile `note` must see all answers on grants, in the log's order."""

    def __init__(
        self,
        transport: Transport,
        settings: SessionSettings,
        subscription: SubscriptionManager,
        waiting: RequestDeadline,
        receipt_log: ReceiptLog,
        *,
        nonce: str,
        stored: StoreSync | None,
    ) -> None:
        self._transport, self._settings, self._nonce, self._stored = transport, settings, nonce, stored
        self._subscription, self._waiting, self._receipt_log = subscription, waiting, receipt_log
        self._history = GrantHistory(id=settings.id, nonce=nonce)
        self._ends: dict[int, int] = {}
        """Of the stamps partitions, before anything is asked: all that is granted lies behind them."""

    def note(self, answer: Answer) -> None:
        """The next answer on grants."""
        self._history.note(answer)

    def prepare(self, wall_clock: Callable[[], float]) -> tuple[Position, KafkaPositionLog]:
        """Where positions of the domain count from, and the id's saved ones. Nothing is asked of the sequencer yet."""
        names = DomainTopics(domain=self._settings.domain)
        self._waiting.anew()
        count = self._waiting.partitions(names.stamps)
        origin = Position(self._settings.domain, self._transport.topic_id(names.stamps), 0)
        check_place(self._settings.start, origin, now_ms=round(wall_clock() * 1000))
        self._ends = self._subscription.stamps_ends(count)
        self._waiting.read_through(Partition(names.grants, 0))
        positions = KafkaPositionLog(
            self._transport,
            self._waiting.partition_of_id(names.positions),
            id=self._settings.id,
            nonce=self._nonce,
            stored=self._stored is not None,
        )
        if self._settings.receipts:
            self._receipt_log.open(self._waiting.partition_of_id(names.receipts, _RECEIPTS_REMEDY))
        return origin, positions

    def take_over(self, choice: TopicFilter, positions: KafkaPositionLog) -> StartupState:
        """Subscribes to what is chosen, and finds where former processes have left off."""
        history = self._history
        topics = self._subscription.selector.chosen(choice, () if self._settings.begin_anew else history.held())
        saved, promised = self._saved_before(self._subscription.subscribe(topics, self._ends), positions)
        grant = self._subscription.grant
        assert grant is not None
        begun = self._begin_at(self._settings.place, grant) if self._settings.place is not None else None
        answers = history.answers if begun is None else history.without_former(grant)
        position, anew = begun, self._stored is not None and self._settings.begin_anew
        if not self._settings.begin_anew:
            granted = history.never_saved()
            if saved is not None:
                position = saved.position
                anew = saved.anew
            elif granted is not None:
                position = Progress.at(granted)
        self._receipt_log.behind_g = before_subscription(position, grant)
        machine = DeliveryMachine(
            id=self._settings.id,
            nonce=self._nonce,
            domain=self._settings.domain,
            position=position,
            delivered_through=promised,
            max_buffered=self._settings.max_buffered,
            max_waiting=self._settings.max_waiting,
        )
        former = PreviousProgress(g=None if position is None else position.g, promised=promised)
        committer = PositionCommitter(machine, positions, self._receipt_log, self._stored, former, anew=anew)
        # A gap among them may be closed by now.
        return StartupState(machine, committer, sorted(answers, key=lambda answer: answer.g))

    def _saved_before(self, generation: int, positions: KafkaPositionLog) -> tuple[SavedPosition | None, int]:
        """The newest position of former processes, and how far any of them promised to go.

        It is looked at only behind the grant: whatever one of them hands out from here on, it must look at grants
        before, and finds this process's.
        """
        saved, promised = None, 0
        self._waiting.anew()
        if self._settings.start != "now":
            saved, promised = positions.newest(self._waiting.read_through(positions.partition))
            self._transport.stop(positions.partition)
            if saved is not None and saved.generation > generation:
                raise self._subscription.fenced(saved.generation)
        if self._stored is None and saved is not None and saved.stored and not self._settings.begin_anew:
            raise without_store(self._settings.id)
        return saved, promised

    def _begin_at(self, place: Position | datetime | Literal["earliest"], grant: Grant) -> Progress | None:
        """What lies between a place in the order and the grant is delivered too, by the stamps that are there.

        None where nothing does: the place is the present. What answers come meanwhile join the others. Receipts tell of
        nothing before the grant: the id held nothing.
        """
        if grant.min_subscriptions != 1:
            raise SettingsError(
                f"start = {place} needs min_subscriptions = 1: here nothing says in which order others had what lies "
                "before a subscription",
                remedy='Begin at the present: start="now"',
            )
        beginning = StartLocator(
            self._transport,
            self._settings.domain,
            TopicFilter(grant.topics),
            grant.stamps_partitions,
            self._waiting.meanwhile,
        )
        marks, after = beginning.find(place, self._history.answers)
        if isinstance(place, Position) and after > grant.g:
            raise SettingsError(
                f"start = {place} comes after g {grant.g}, which is the present", remedy='Begin there: start="now"'
            )
        if after >= grant.g:  # there is no history; the job's clock may be behind the time that was given
            return None
        begun = beginning.progress(marks, after, grant)
        self._waiting.anew()
        return begun
