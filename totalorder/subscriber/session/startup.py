"""Starts a process: sends its first request and builds a machine that resumes where previous processes stopped."""

import logging
import math
import re
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from typing import Literal, NamedTuple

from totalorder.errors import EventsLost, SettingsError, WireError
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.control import Answer, Ended, Grant, Link, Retired
from totalorder.sequencer.wire.names import DomainTopics, is_live_nonce
from totalorder.sequencer.wire.position import Progress, SavedPosition, before_subscription
from totalorder.subscriber.delivery.machine import DeliveryMachine
from totalorder.subscriber.delivery.topic_set_change import if_all_match
from totalorder.subscriber.fetch.seek import StartLocator
from totalorder.subscriber.fetch.tails import LogTails
from totalorder.subscriber.live_position import AnyPosition, LivePosition
from totalorder.subscriber.options import Options
from totalorder.subscriber.position import Position, witnessed
from totalorder.subscriber.positions.committer import PositionCommitter, PreviousProgress
from totalorder.subscriber.positions.kafka_log import KafkaPositionLog
from totalorder.subscriber.positions.store_sync import StoreSync, without_store
from totalorder.subscriber.reading.topic_filter import NO_TOPIC, TopicFilter
from totalorder.subscriber.receipts.carried import carried_in
from totalorder.subscriber.receipts.log import ReceiptLog
from totalorder.subscriber.session.deadline import WARN_S, RequestDeadline
from totalorder.subscriber.session.grant_history import GrantHistory
from totalorder.subscriber.session.inheritance import InheritanceCheck
from totalorder.subscriber.session.resume.early_start import EarlyStart, Resumption, check_options
from totalorder.subscriber.session.resume.prediction import NeedsJob
from totalorder.subscriber.session.subscription import SubscriptionManager
from totalorder.subscriber.start import check_start_point
from totalorder.subscriber.witness import Witnesses
from totalorder.text import few

_LOG = logging.getLogger("totalorder.subscriber")
_MAX_NAMED = 10
_MAX_FOREIGN = 1_000
"""A partition that starts with this many records of other keys is read only once a stamp points to it."""
_MAX_WAITING = 20_000
"""A stamps partition is paused when this many of its stamps wait for their events."""
_RECEIPTS_REMEDY = (
    "Check that `totalorder sequence` is running. An older release has no receipts topic: upgrade the job, or set "
    "receipts=False (--no-receipts)"
)


class StartupState(NamedTuple):
    """The result of a takeover: a machine that is not started yet, and the responses to replay to it, in order."""

    machine: DeliveryMachine
    committer: PositionCommitter
    answers: list[Answer]
    resumed: LivePosition | None = None
    """The live position in `start` or in the store, if there was one."""
    early: Resumption | None = None
    """Set if live delivery starts before the process's grant."""


class Takeover:
    """Takes over a subscriber id.

    Call `prepare` and then `take_over`, once each. Meanwhile `note` must receive every grants record, in log order.
    """

    def __init__(
        self,
        transport: Transport,
        options: Options,
        subscription: SubscriptionManager,
        waiting: RequestDeadline,
        receipt_log: ReceiptLog,
        stored: StoreSync | None,
        witnesses: Witnesses,
    ) -> None:
        self._witnesses, self._inheritance = witnesses, InheritanceCheck(transport, options, waiting, stored, witnesses)
        self._transport, self._options, self._nonce, self._stored = transport, options, options.nonce, stored
        self._subscription, self._waiting, self._receipt_log = subscription, waiting, receipt_log
        self._history = GrantHistory(id=options.id, nonce=options.nonce)
        self._early = EarlyStart(transport, options, subscription, waiting, self._history, stored)
        self._position_records: dict[bytes, Record] = {}
        """The newest record of each of the id's keys."""
        self._ends: dict[int, int] = {}
        """The end offsets of the stamps partitions before the request. All stamps under the grant come after them."""

    def note(self, answer: Answer) -> None:
        """Record the next grants record."""
        self._history.note(answer)

    def note_positions(self, records: list[Record]) -> None:
        """Record the next records of the id's partition of the positions topic."""
        prefix = f"{self._options.id}/".encode()
        self._position_records |= {
            one.key: one for one in records if one.key is not None and one.key.startswith(prefix)
        }

    def prepare(self) -> tuple[Position, KafkaPositionLog]:
        """Return the origin of the domain's positions and the id's position log. Sends no request to the sequencer."""
        names = DomainTopics(domain=self._options.domain)
        self._waiting.restart()
        count = self._waiting.partitions(names.stamps)
        origin = Position(self._options.domain, self._transport.topic_id(names.stamps), 0)
        check_start_point(self._options.start, origin, now_ms=round(self._options.wall_clock() * 1000))
        self._inheritance.before_request(origin)
        self._ends = self._subscription.stamps_ends(count)
        grants = Partition(names.grants, 0)
        positions = KafkaPositionLog(
            self._transport,
            self._waiting.partition_of_id(names.positions),
            id=self._options.id,
            nonce=self._nonce,
            stored=self._stored is not None,
            witnesses=self._witnesses,
        )
        # Positions are needed only after the grant. Assigned then, they would wait for a fetch of grants to time out.
        for partition, offset in self._transport.beginning_offsets([grants, positions.partition]).items():
            self._transport.read(partition, offset)
        self._waiting.read_through(grants)
        if self._options.receipts:
            self._receipt_log.open(self._waiting.partition_of_id(names.receipts, _RECEIPTS_REMEDY))
        return witnessed(origin, self._witnesses), positions

    def take_over(
        self, choice: TopicFilter, origin: Position, positions: KafkaPositionLog, tails: LogTails | None
    ) -> StartupState:
        """Subscribe to the chosen topics and find where previous processes stopped."""
        held = self._history.held() if self._options.start == "saved" else ()
        topics = self._subscription.selector.chosen(choice, held)
        try:
            check_options(self._options)
            assert tails is not None
            if (state := self._before_grant(choice, topics, origin, positions, tails)) is not None:
                return state
        except NeedsJob as reason:
            self._await_job(str(reason), tails)

        generation = self._subscription.subscribe(topics, self._ends)
        self._waiting.needs_job("")
        return self._after_grant(generation, choice, origin, positions)

    def _before_grant(
        self,
        choice: TopicFilter,
        topics: tuple[str, ...],
        origin: Position,
        positions: KafkaPositionLog,
        tails: LogTails,
    ) -> StartupState | None:
        """Send the request, and start without its response. Returns None if the job responds, and raises NeedsJob."""
        early, row = self._early, self._inheritance.row
        self._waiting.read_through(positions.partition)
        try:
            saved, reserved_g = positions.newest(self._position_records.values())
        except WireError:
            raise NeedsJob("its saved position cannot be read") from None
        base = early.check_saved(choice, topics, saved, reserved_g, row)
        assert saved is not None
        if (prediction := early.request(base, saved.generation, self._ends, tails)) is None:
            return None

        saved, reserved_g = self._saved_before(prediction.generation, positions)
        early.check_saved(choice, topics, saved, reserved_g, row)
        assert saved is not None
        found = early.resume(prediction, choice, origin, saved, self._ends)
        early.check_saved(choice, topics, saved, reserved_g, row)  # against the responses that have come meanwhile
        if not self._subscription.has_open_request:
            return None

        self._transport.stop(positions.partition)
        self._receipt_log.after_g = before_subscription(found.position, None)
        former = PreviousProgress(found.position.g, reserved_g, found.done.g if self._stored is None else 0)
        state = self._state(found.position, former, positions, self._history.answers, resets_store=False)
        return state._replace(resumed=found.row, early=found)

    def _await_job(self, reason: str, tails: LogTails | None) -> None:
        """Report that the start needs the job. If a live process may hold the id, wait until the job responds."""
        holder = self._history.holder()
        is_down = holder is not None and tails is not None and tails.is_job_down()
        may_disturb = holder is not None and (is_down or is_live_nonce(holder.nonce))
        need = f"subscriber {self._options.id!r} waits for the job, because {reason}"
        if may_disturb:
            self._waiting.needs_job(need, 0.0 if is_down else WARN_S)
        elif tails is not None:  # a slow first grant is no reason for a warning
            self._waiting.needs_job(need, WARN_S, tails.is_job_down)
        if holder is not None and may_disturb and not self._subscription.is_offered:
            self._subscription.await_job(holder)
            self._waiting.restart()

    def _after_grant(
        self, generation: int, choice: TopicFilter, origin: Position, positions: KafkaPositionLog
    ) -> StartupState:
        history, start = self._history, self._options.start
        saved, reserved_g = self._saved_before(generation, positions)
        self._transport.stop(positions.partition)
        grant = self._subscription.grant
        assert grant is not None
        is_initial = start == "saved" and saved is None and self._options.initial != "now"
        name, point = ("initial", self._options.initial) if is_initial else ("start", start)
        check_start_point(point, origin, now_ms=round(self._options.wall_clock() * 1000), name=name)
        if is_initial and isinstance(point, AnyPosition):
            self._inheritance.check_point(name, point)
        progress = None if point in ("saved", "now") else self._progress_at(name, point, grant, choice)
        answers = history.answers if progress is None else history.without_former(grant)
        position, resets_store = progress, self._stored is not None and start != "saved"
        if is_initial:
            # Once the position is saved, `initial` no longer applies, so a withdrawal would leave a gap after it.
            self._subscription.started()
        elif start == "saved":
            granted = history.never_saved()
            if saved is not None:
                position = saved.position
                resets_store = saved.anew
            elif granted is not None:
                position = Progress.at(granted, if_all_match(choice.pattern, granted.topics))
        resumed = point if isinstance(point, LivePosition) else None
        if self._stored is not None and not resets_store and grant.min_subscriptions == 1:
            self._inheritance.check_row(position, reserved_g, grant, history.answers)
            resumed = self._resolve_stored(self._stored, origin.at(grant.g), grant, position) or resumed
        done_g, early = 0, None
        if start == "saved" and saved is not None:
            position = self._with_new_topics(saved.position, grant, choice)
            if self._options.late_limits and position is saved.position:
                early = self._early.resume_granted(grant, choice, saved, self._ends)
                position = position if early is None else early.position
            if self._options.live and self._stored is None and saved.ahead and position is saved.position:
                done = self._early.acknowledged(saved, origin, grant.batch)
                done_g = 0 if done.events or done.g > grant.g else done.g
        self._receipt_log.after_g = before_subscription(position, grant)
        former = PreviousProgress(None if position is None else position.g, reserved_g, done_g)
        state = self._state(position, former, positions, answers, resets_store=resets_store)
        return state._replace(resumed=resumed, early=early)

    def _state(
        self,
        position: Progress | None,
        former: PreviousProgress,
        positions: KafkaPositionLog,
        answers: Sequence[Answer],
        *,
        resets_store: bool,
    ) -> StartupState:
        machine = DeliveryMachine(
            id=self._options.id,
            nonce=self._nonce,
            domain=self._options.domain,
            position=position,
            delivered_through=former.reserved_g,
            max_buffered=self._options.max_buffered,
            max_waiting=_MAX_WAITING,
            max_foreign=math.inf if self._options.live else _MAX_FOREIGN,  # live delivery fetches them anyway
            pattern_of=self._subscription.pattern_of,
            skips_unordered=self._options.on_lost == "skip",
        )
        committer = PositionCommitter(
            machine, positions, self._receipt_log, self._stored, former, resets_store=resets_store
        )
        # Sort them, because they may have arrived out of order during a gap that is now closed.
        return StartupState(machine, committer, sorted(answers, key=lambda answer: answer.g))

    def _resolve_stored(
        self, stored: StoreSync, granted: Position, grant: Grant, saved: Progress | None
    ) -> LivePosition | None:
        """Claim the store's row. If it has a live position, find its stamp before the machine starts to read stamps."""
        if (live := stored.claim_live(grant.generation, granted)) is not None:
            own = [one for one in self._history.answers if isinstance(one, Grant) and one.id == grant.id]
            sets = [grant.topics, *(one.topics for one in own), *([tuple(saved.topics.values())] if saved else [])]
            resolver = self._waiting.resolver(self._history.answers)
            patterns = saved.patterns.values() if saved else ()
            choices = [*map(TopicFilter, sets), *(TopicFilter(pattern=pattern) for pattern in patterns)]
            stored.resolved = {str(live): resolver.resolve(live, choices)}
            self._waiting.restart()
        return live

    def _saved_before(self, generation: int, positions: KafkaPositionLog) -> tuple[SavedPosition | None, int]:
        """Return the newest position and the furthest delivery reservation of previous processes.

        This must be read after the grant. Before a previous process delivers beyond that reservation, it reads grants
        and finds this process's grant. A process that starts before its grant tags all events up to its request.
        """
        saved, reserved_g = None, 0
        self._waiting.restart()
        self._waiting.read_through(positions.partition)
        records = self._inheritance.without_lost(list(self._position_records.values()), positions)
        for receipts in carried_in(records, self._options.domain, self._options.id):
            topic = DomainTopics(domain=self._options.domain).receipts
            self._receipt_log.forward(receipts, self._waiting.partition_of_id(topic, _RECEIPTS_REMEDY))
        if self._options.start != "now":
            saved, reserved_g = positions.newest(records)
            if saved is not None and saved.generation > generation:
                raise self._subscription.fenced(saved.generation)
        if self._stored is None and saved is not None and saved.stored and self._options.start == "saved":
            raise without_store(self._options.id)
        return saved, reserved_g

    def _with_new_topics(self, saved: Progress, grant: Grant, choice: TopicFilter) -> Progress:
        """Extend a position that records no pattern by the matching topics whose first event comes after it.

        Earlier releases saved no pattern. Other topics start at the grant, as after any change of the subscription.
        A matching topic that was deleted since is added too, so that the machine reports its events as lost.
        """
        if choice.pattern is None or saved.patterns:
            return saved
        saved_through = saved.pending[-1].g if saved.pending else saved.switched_g
        pending = (*saved.pending, *self._changes_between(saved_through, grant))
        if not (sets := _last_matching_sets(saved, pending, choice.pattern)):
            return saved
        held = sets[min(sets)]
        after = max(min(sets), 0 if self._stored is None else self._stored.claimed_g)
        new = [name for name in grant.topics if name not in held and grant.clock[name]]
        retired = [one for one in self._history.answers if isinstance(one, Retired) and choice.selects(one.topic)]
        deleted = {one.topic for one in retired if one.g > max(after, saved_through)} - {*held, *grant.topics}
        if not (new or deleted) or (found := self._scan(saved, [*new, *sorted(deleted)], after, grant)) is None:
            return saved
        gained = deleted.union(name for name in new if found.clock[grant.ids[name]] == 0)
        if not gained:
            return saved
        if grant.min_subscriptions != 1:  # their first events have no order, so the machine applies on_lost
            return replace(saved, pending=pending, patterns=dict.fromkeys(sets, choice.pattern))
        gained.update(name for name in grant.topics if not grant.clock[name])
        patterns = {g: "|".join(map(re.escape, sorted(gained.union(topics)))) for g, topics in sets.items()}
        return replace(
            saved, pending=pending, stamps=found.stamps, stamps_partitions=found.stamps_partitions, patterns=patterns
        )

    def _changes_between(self, after: int, grant: Grant) -> list[Link]:
        """Return the id's subscription changes after g `after` and before `grant`, in order and without duplicates."""
        own = {one.g: one for one in self._history.answers if isinstance(one, Grant | Ended) and one.id == grant.id}
        return [own[g] for g in sorted(own) if after < g < grant.g]

    def _scan(self, saved: Progress, topics: Sequence[str], after: int, grant: Grant) -> Progress | None:
        """Return the clocks of `topics` at g `after`, with marks for all stamps partitions from where `saved` resumes.

        If those stamps were deleted, raises EventsLost, or returns None with on_lost="skip".
        """
        locator = self._locator(TopicFilter(tuple(name for name in topics if name in grant.topics), NO_TOPIC), grant)
        batches = [mark.batch for mark in saved.stamps.values()]
        batches = batches or [change.batch - 1 for change in self._changes_between(saved.g, grant)]
        try:
            return locator.progress(locator.marks_after(min(batches, default=0)), after, grant)
        except EventsLost as error:
            names = few([repr(name) for name in topics], _MAX_NAMED)
            what = f"Subscriber {grant.id!r} cannot find the first events of {names}. {error.what}"
            if self._options.on_lost != "skip":
                remedy = 'on_lost="skip" (--on-lost skip) continues without their earlier events'
                raise EventsLost(what, remedy=remedy, gone=error.gone) from None
            _LOG.warning("%s", what)
            return None
        finally:
            locator.log.stop()
            self._waiting.restart()

    def _locator(self, choice: TopicFilter, grant: Grant) -> StartLocator:
        domain, partitions = self._options.domain, grant.stamps_partitions
        return StartLocator(self._transport, domain, choice, partitions, self._waiting.meanwhile)

    def _progress_at(
        self, name: str, point: AnyPosition | datetime | Literal["earliest"], grant: Grant, choice: TopicFilter
    ) -> Progress | None:
        """Return the progress from which events between `point` and the grant are delivered too, using stored stamps.

        Returns None if `point` is the current end of the order. Responses that arrive during the search are added to
        the history.
        """
        if grant.min_subscriptions != 1:
            raise SettingsError(
                f"{name} = {point} needs min_subscriptions = 1: this domain does not record the order in which other "
                "subscribers received events before a subscription",
                remedy=f'Use {name}="now" to start with new events',
            )
        if isinstance(point, LivePosition):
            listed = () if choice.pattern is None else (grant.topics, grant.former)  # earlier releases issued these
            point = self._waiting.resolver(self._history.answers).resolve(point, [choice, *map(TopicFilter, listed)])
        locator = self._locator(TopicFilter(grant.topics, None if choice.pattern is None else NO_TOPIC), grant)
        marks, after = locator.find(point, self._history.answers)
        if isinstance(point, Position) and after > grant.g:
            raise SettingsError(
                f"{name} = {point} is after the latest stamp, at g {grant.g}", remedy=f'Use {name}="now" to start there'
            )
        if after >= grant.g:  # there is no history; the job's clock may lag the given time
            return None
        progress = locator.progress(marks, after, grant)
        self._waiting.restart()
        if choice.pattern is None:
            return progress
        if point == "earliest":  # only what Kafka still has, so without the topics that were deleted
            retired = (one for one in self._history.answers if isinstance(one, Retired) and one.g < grant.g)
            after = max([after, *(one.g for one in retired if choice.selects(one.topic))])
        return replace(progress, patterns={after: choice.pattern})


def _last_matching_sets(saved: Progress, changes: Sequence[Link], pattern: str) -> dict[int, tuple[str, ...]]:
    """Return the sets after the last one that `pattern` cannot have chosen, each under the g after which it applies."""
    sets = {saved.g: tuple(saved.topics.values())}
    for change in changes:
        if isinstance(change, Grant):
            sets[change.g] = change.topics
        elif change.reason != "expired":  # a set continues after its lease has expired
            sets[change.g] = ()
    other = max((g for g, topics in sets.items() if not topics or if_all_match(pattern, topics) is None), default=-1)
    return {g: topics for g, topics in sets.items() if g > other}
