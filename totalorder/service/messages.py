"""Applies the messages of a service's own topic: a tick fires the due timers, and a switch raises the rules."""

import time
from contextlib import suppress
from itertools import islice
from typing import Any

from sqlalchemy.exc import DBAPIError

from totalorder.errors import EventRejected, StateError
from totalorder.service import digests, own_topic
from totalorder.service.batch import MAX_S, Batch, EventFailed
from totalorder.service.handlers import Handler
from totalorder.service.own_tables import RULES
from totalorder.service.own_topic import Message
from totalorder.service.rows.violations import could_commit, is_violation, refused
from totalorder.service.settings import Settings
from totalorder.service.state import State
from totalorder.service.timers import name_and_key

Due = dict[str, tuple[str, Handler, Any]]
"""The name, the handler and the key of each timer, in their order."""


def comparison_in(topic: str, value: bytes | None, settings: Settings) -> Message | None:
    """Return an event's message if it is a request to compare the replicas."""
    if topic == settings.own_topic:
        with suppress(ValueError, StateError):
            message = own_topic.decode(settings.name, value)
            return message if message and message["kind"] == own_topic.COMPARE else None
    return None


class MessageBatch(Batch):
    """A batch of a service that has an own topic. It ends before a request to compare, unless that comes first."""

    _is_careful = False
    """Whether the database has refused the changes of this tick, so that each timer's must be checked alone."""

    def _parse_all(self) -> list[Any]:
        payloads = super()._parse_all()
        settings = self._program.settings
        if settings.own_topic in self._topics:
            for index in range(1, len(payloads)):
                if comparison_in(self._topics[index], self._values[index], settings):
                    return payloads[:index]
        return payloads

    def _parse_other(self, index: int) -> Message | EventRejected | None:
        if self._topics[index] != self._program.settings.own_topic:
            return None
        try:
            return own_topic.decode(self._program.settings.name, self._values[index])
        except ValueError:
            return EventRejected("Malformed message in the service's own topic", kind="MalformedPayload")

    def _reject_first(self, payloads: list[Any], rejection: EventRejected) -> None:
        if self._topics[0] == self._program.settings.own_topic:
            self._is_careful = True
        else:
            payloads[0] = rejection

    def _apply_other(self, payload: Message | EventRejected | None) -> None:
        if isinstance(payload, EventRejected):
            self.rejections[self.index] = payload
        elif payload and payload["kind"] == own_topic.SWITCH:
            self._check_rules(payload["rules"])
            self.counters.values[RULES] = max(self.rules(), payload["rules"])
        elif payload and payload["kind"] == own_topic.TICK:
            self.expire_requests()
            self._fire_timers()
            if payload.get("by") == self._program.settings.id:
                self.own_tick_ms = self.time_ms()

    # --- a tick -------------------------------------------------------------------------------------------------------

    def _fire_timers(self) -> None:
        """Which timers fire must not depend on this replica, so a tick is one transaction.

        It runs in parts that have the limits of a batch. No statement is then large, and the database is never idle.
        """
        due = {timer: self._parse_timer(timer) for timer in self.timers.due(self.time_ms())}
        while due:
            count = self._fire_part(dict(islice(due.items(), self._max_timers)))
            due = {timer: it for timer, it in islice(due.items(), count, None) if timer not in self.timers.changed}
            if due:
                self._write_part()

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
            outcome = self._call_carefully(handler, key) if self._is_careful else self._call(handler, key, False)
            if isinstance(outcome, EventRejected):
                self.rejected_timers.append((name, outcome))
                self._digests[self.index] += digests.mix(digests.of_value(timer), digests.of_rejection(outcome.kind))

            learn = self._program.prefetcher.learn
            has_learned = [learn(f":{name}", _as_fields(key), rows.table, row_key) for rows, row_key in self._misses]
            self._misses.clear()
            if self._workspace.is_full or time.monotonic() > deadline:
                return count
            if any(has_learned):
                self._load_timers(due)
        return len(due)

    def _parse_timer(self, timer: str) -> tuple[str, Handler, Any]:
        """A key was valid when its timer was set. If it no longer is, the code is wrong, and the replica is held."""
        name, key = name_and_key(timer)
        try:
            handler = self._program.timer_handler(name)
            return name, handler, handler.parse(key)
        except Exception as error:
            raise EventFailed(self.index) from error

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
