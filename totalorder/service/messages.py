"""Applies a service's messages and fires its timers: at a tick, and before an event that comes after their time."""

import time
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import Any

from sqlalchemy.exc import DBAPIError

from totalorder.errors import EventRejected, StateError
from totalorder.kafka.headers import decode_headers
from totalorder.service import digests, kept, own_topic
from totalorder.service.batch import MAX_S, Batch, EventFailed, Facts, digest_of_rejection
from totalorder.service.handlers import Handler
from totalorder.service.history import start
from totalorder.service.history.event_keys import hash_of
from totalorder.service.history.records import Topics
from totalorder.service.own_tables import AFTER_TICK, LAST_TIMER, RULES
from totalorder.service.own_topic import Message
from totalorder.service.program import Program
from totalorder.service.rows.tables import Stored
from totalorder.service.rows.violations import could_commit, is_violation, refused
from totalorder.service.rows.workspace import Workspace
from totalorder.service.state import State
from totalorder.service.timers import MAX_PER_TICK, name_and_key
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event

Due = dict[str, tuple[str, Handler | None, Any]]
"""The name, the handler and the key of each timer, in their order. One that a verdict has failed has no handler."""


def comparison_in(topic: str, value: bytes | None, service: str, topics: Topics) -> Message | None:
    """Return an event's message if it is a request to compare the replicas."""
    if own_topic.carries_messages(topic, topics):
        with suppress(ValueError, StateError):
            message = own_topic.decode(service, value)
            return message if message and message["kind"] == own_topic.COMPARE else None
    return None


class MessageBatch(Batch):
    """It ends before a request to compare, unless that comes first.

    Args:
        max_timers: The size of a tick's parts.
        next_tick_ms: See `NextTick.time_ms`. Without it, timers fire only at ticks.
    """

    def __init__(
        self,
        program: Program,
        workspace: Workspace,
        events: EventBatch[Event],
        facts: Facts,
        max_timers: int,
        next_tick_ms: Callable[[Event, int], int] | None,
    ) -> None:
        super().__init__(program, workspace, events, facts)
        self._max_timers = max_timers
        self._next_tick_ms = next_tick_ms
        self._is_careful = False
        """Whether the database has refused changes, so that each timer's must be checked alone."""
        self._timers_ms: int | None = None
        self._retried: Event | None = None
        """These two replace the current event's time, or the event."""

        self._has_deadlines = bool(program.timers) and facts.topics.own is None and next_tick_ms is not None
        if self._has_deadlines:
            self.timers.find_first()

    def time_ms(self) -> int:
        """See Run."""
        return super().time_ms() if self._timers_ms is None else self._timers_ms

    def event(self) -> Event:
        """See Run."""
        return self._retried or super().event()

    def _parse_all(self) -> list[Any]:
        payloads = super()._parse_all()
        if self._handlers.keys() >= set(self._topics):
            return payloads
        for index in range(1, len(payloads)):
            if comparison_in(self._topics[index], self._values[index], self._program.settings.name, self.topics):
                return payloads[:index]
        return payloads

    def _parse_other(self, index: int) -> Message | EventRejected | None:
        """None is an event for others: another service's message, or a topic that an export has copied."""
        topic = self._topics[index]
        if topic in self.topics.handled:
            return EventRejected("The code has no handler for this topic", kind=kept.NO_HANDLER)
        if not own_topic.carries_messages(topic, self.topics):
            return None
        try:
            return own_topic.decode(self._program.settings.name, self._values[index])
        except ValueError:
            malformed = EventRejected("Malformed message in the service's own topic", kind=kept.MALFORMED)
            return malformed if topic == self.topics.own else None

    def _note_refusals(self, payloads: list[Any], refusals: int) -> None:
        self._is_careful = True
        may_be_timers = refusals == 1 and self.time_ms() >= self.timers.first_due_ms
        if self._topics[0] in self._handlers and not may_be_timers:
            payloads[0] = refused()

    def _apply_other(self, payload: Message | EventRejected | None) -> None:
        if isinstance(payload, EventRejected):
            self._reject(payload)
        elif payload is not None:
            self._apply_message(payload)

    def _apply_message(self, payload: Message) -> None:
        match payload:
            case {"kind": own_topic.SWITCH}:
                self._check_rules(payload["rules"])
                self.counters.values[RULES] = max(self.rules(), payload["rules"])
            case {"kind": own_topic.TICK}:
                self._tick(payload)
            case {"kind": own_topic.TOPICS}:
                self._change_topics(Topics.model_validate(payload))
            case {"kind": own_topic.DROP}:
                self.kept.take(payload["id"])
            case {"kind": own_topic.RETRY} if row := self.kept.take(payload["id"]):
                self._retry(row)

    def _change_topics(self, topics: Topics) -> None:
        if topics.epoch >= self.topics.epoch and topics != self.topics:
            self.topics = topics
            start.save(self._workspace.connection, self._program.own, topics)
            self._workspace.must_commit = True

    # --- a kept event -------------------------------------------------------------------------------------------------

    def _retry(self, row: Stored) -> None:
        """Apply a kept event as a new one, here. If it is dropped again, it is kept under a new id."""
        topic, value, key = row["topic"], row["record_value"], row["record_key"]
        headers = decode_headers(row["record_headers"], 0)
        event_id = self._key(self.index)

        outcome: object = kept.failed()
        if self.facts.verdicts.get(event_id) == kept.FAILED:
            self.failed.append(event_id)
        else:
            event = self.event()
            self._retried = tuple.__new__(type(event), (topic, *event[1:5], key, value, headers, *event[8:]))
            outcome = self._call_again(self._retried, event_id)
            self._retried = None
            self._misses.clear()

        if isinstance(outcome, EventRejected):
            self.rejections[self.index] = outcome
            if outcome.kind in kept.KINDS:
                self.kept.add(event_id, outcome, self.time_ms(), topic, value, key, headers)

    def _call_again(self, event: Event, event_id: int) -> object:
        is_timer = event.topic.startswith(":")
        handler = self._program.timers.get(event.topic[1:]) if is_timer else self._handlers.get(event.topic)
        if handler is None:
            return EventRejected("The code has no handler for this topic", kind=kept.NO_HANDLER)
        try:
            payload = handler.payload_of(event)
        except Exception as error:
            raise EventFailed(self.index, event_id) from error

        try:
            return self._call_carefully(handler, payload) if self._is_careful else self._call(handler, payload, False)
        except EventFailed as failure:
            failure.is_alone = True
            raise

    # --- timers -------------------------------------------------------------------------------------------------------

    def _tick(self, message: Message) -> None:
        self.expire_requests()
        self._fire_timers(self.counters.values[LAST_TIMER])
        if message.get("by") == self._program.settings.id:
            self.own_tick_ms = self.time_ms()
        if self._topics[self.index] != self.topics.own:
            self.counters.values[AFTER_TICK] = int(self._events.offset[self.index]) + 1

    def _fire_overdue(self) -> None:
        assert self._next_tick_ms is not None, "only then has the batch deadlines"
        first_ms = self.timers.find_first()
        if first_ms is None or first_ms > self.time_ms():
            return

        tick_ms = self._next_tick_ms(self.event(), self.counters.values[AFTER_TICK])
        self._timers_ms = min(self.time_ms(), tick_ms)
        last_number = self.counters.values[LAST_TIMER]  # a timer that sets itself again fires only once here
        while self._fire_timers(last_number) == MAX_PER_TICK:
            self._write_part()
        self._timers_ms = None
        self.timers.find_first()

    def _fire_timers(self, last_number: int) -> int:
        """Which timers fire must not depend on this replica, so they share one transaction. Returns their number.

        They run in parts that have the limits of a batch. No statement is then large, and the database is never idle.
        """
        timers = self.timers.due(self.time_ms(), last_number)
        due = {timer: self._parse_timer(timer) for timer in timers}
        while due:
            count = self._fire_part(dict(islice(due.items(), self._max_timers)))
            due = {timer: it for timer, it in islice(due.items(), count, None) if timer not in self.timers.changed}
            if due:
                self._write_part()
        return len(timers)

    def _write_part(self) -> None:
        self.timers.write()
        self._workspace.flush()
        self._workspace.forget()
        self._workspace.must_commit = True

    def _fire_part(self, due: Due) -> int:
        """Fire a prefix of the timers, and return its length."""
        self._load_timers(due)
        deadline = time.monotonic() + MAX_S

        for count, (timer, (name, handler, key)) in enumerate(due.items(), 1):
            if timer in self.timers.changed:  # an earlier timer's handler has cancelled it, or set it again
                continue
            self.timers.put(timer, None)
            if isinstance(outcome := self._fire(timer, name, handler, key), EventRejected):
                self._reject_timer(timer, outcome)

            learn = self._program.prefetcher.learn
            has_learned = [learn(f":{name}", _as_fields(key), rows.table, row_key) for rows, row_key in self._misses]
            self._misses.clear()
            if self._workspace.is_full or time.monotonic() > deadline:
                return count
            if any(has_learned):
                self._load_timers(due)
        return len(due)

    def _fire(self, timer: str, name: str, handler: Handler | None, key: Any) -> object:
        if handler is None:
            self.failed.append(self._timer_id(timer))
            return kept.failed()
        try:
            return self._call_carefully(handler, key) if self._is_careful else self._call(handler, key, False)
        except EventFailed as failure:
            raise EventFailed(self.index, self._timer_id(timer), name) from failure.__cause__

    def _reject_timer(self, timer: str, rejection: EventRejected) -> None:
        name, key = name_and_key(timer)
        self.rejected_timers.append((name, rejection))
        self._digests[self.index] += digests.mix(digests.of_value(timer), digest_of_rejection(rejection))
        if rejection.kind in kept.KINDS:
            self.kept.add(self._timer_id(timer), rejection, self.time_ms(), f":{name}", key)

    def _timer_id(self, timer: str) -> int:
        return hash_of(self._key(self.index), timer)

    def _parse_timer(self, timer: str) -> tuple[str, Handler | None, Any]:
        """A key was valid when its timer was set. If it no longer is, the code is wrong, and the replica is held."""
        name, key = name_and_key(timer)
        if self.facts.verdicts and self._timer_id(timer) in self.facts.verdicts:
            return name, None, None
        try:
            handler = self._program.timer_handler(name)
            return name, handler, handler.parse(key)
        except Exception as error:
            raise EventFailed(self.index, self._timer_id(timer), name) from error

    def _load_timers(self, due: Due) -> None:
        """Load the rows that the timers probably need. A colon keeps their names apart from those of topics."""
        keys: dict[str, list[object]] = {}
        for name, _, key in due.values():
            keys.setdefault(f":{name}", []).append(_as_fields(key))
        self._program.prefetcher.load(self._workspace, keys)

    def _call_carefully(self, handler: Handler, key: Any) -> bytes | EventRejected | None:
        """Call a timer's handler, and reject it alone if the database refuses its changes."""
        workspace = self._workspace
        savepoint = workspace.savepoint()
        self._postponed = []
        digest = self._digests[self.index]
        try:
            outcome = self._call(handler, key, False)
            workspace.flush()
            is_accepted = not workspace.is_deferred or could_commit(workspace.connection)
        except DBAPIError as error:
            if not is_violation(error):
                raise
            is_accepted = False

        effects, self._postponed = self._postponed, None
        if is_accepted:
            savepoint.commit()
            self._keep(effects)
            return outcome

        if self._state._savepoint is not None:
            self._state._savepoint.rollback()
        workspace.undo(savepoint)
        self._state = State(workspace, self)
        self._failure = None
        self._digests[self.index] = digest
        return refused()


def _as_fields(key: object) -> object:
    """Return a timer's key as a payload in which `prefetch` can look for fields."""
    return {"key": key} if isinstance(key, str | int) else key
