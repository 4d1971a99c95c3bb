"""Publishes a tick when a timer is due, so that it fires although all topics are idle. So too for a request's id.

Only the tick's timestamp decides what fires, and the broker sets it. A wrong clock therefore causes at most an
unnecessary tick, whose acknowledgement then tells the broker's time.
"""

import queue
import time
from contextlib import closing

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.kafka_python.topic_creation import APPEND_TIME, TIMESTAMP_TYPE
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.service import own_topic
from totalorder.service.settings import Settings
from totalorder.service.worker.chore import Chore
from totalorder.service.worker.publisher import Publisher, Record
from totalorder.subscriber.in_memory import memory_broker

_MIN_GAP_S = 0.02
_REPEAT_S = 10.0
"""How long a tick may take to come back. The replica publishes no other before."""
_CLOCK_S = 1.0
"""How often a wait reads the clock again, which may have been set."""
_REQUEST_S = 10.0


class Ticker(Chore):
    """The applier's thread calls the `note` methods."""

    def __init__(self, settings: Settings, publisher: Publisher) -> None:
        super().__init__(settings.id, "fire its timers")
        assert settings.own_topic is not None, "only such a service has timers"
        self._settings = settings
        self._topic = settings.own_topic
        self._publisher = publisher
        self._memory = memory_broker(settings.brokers()[0])

        self._due_ms: int | None = None
        self._expiry_ms = 0
        self._applied_ms = 0
        self._sent_ms = 0
        """The broker's time of the last tick, or 0 if there was none."""
        self._sent_at = self._sent_at_wall = 0.0
        """The time of its acknowledgement on both local clocks."""

    def note_due(self, due_ms: int | None) -> None:
        """Note the time of the first timer, or that there is none."""
        if due_ms != self._due_ms:
            self._due_ms = due_ms
            self._woken.set()

    def note_expiry(self, expiry_ms: int) -> None:
        """Note the time at which a tick would delete a request's id, or 0 if there is none."""
        if expiry_ms != self._expiry_ms:
            self._expiry_ms = expiry_ms
            self._woken.set()

    def note_applied(self, tick_ms: int) -> None:
        """Note that one of this replica's ticks has come back. Call the other two first."""
        self._applied_ms = max(self._applied_ms, tick_ms)
        self._note_success()
        self._woken.set()

    def _step(self) -> float | None:
        is_back = self._applied_ms >= self._sent_ms
        due_ms = min((ms for ms in (self._due_ms, self._expiry_ms or None) if ms is not None), default=None)
        since_s = time.monotonic() - self._sent_at
        if due_ms is None:
            self._note_success()
            return None
        if (wait_s := (due_ms - self._now_ms(due_ms)) / 1000) > 0:
            self._note_success()
            return min(wait_s, _CLOCK_S)

        if not is_back and self._sent_ms >= due_ms:
            if since_s < _REPEAT_S:
                return _REPEAT_S - since_s
            remedy = f"Unless the replica lags, check that the job and any export read {self._topic}"
            self._note_failure(Error(f"Its tick has not arrived within {_REPEAT_S:g} s", remedy=remedy))
        if since_s < _MIN_GAP_S and self._memory is None:
            return _MIN_GAP_S - since_s

        self._tick()
        return 0.0

    def _now_ms(self, unknown_ms: int) -> float:
        """Return the broker's time. If the two local clocks disagree, early is better, because a tick corrects that."""
        if self._memory is not None:
            return self._memory.now_ms()
        if not self._sent_ms:
            return unknown_ms
        return self._sent_ms + 1000 * max(time.monotonic() - self._sent_at, time.time() - self._sent_at_wall)

    def _tick(self) -> None:
        if not self._sent_ms and self._memory is None:
            self._use_brokers_time()

        name = self._settings.name
        times: list[int] = []
        outcome: queue.SimpleQueue[Error | None] = queue.SimpleQueue()
        value = own_topic.encode(name, own_topic.TICK, by=self._settings.id)
        record = Record(
            self._topic, name.encode(), value, [], outcome.put, lambda: not self._closed.is_set(), times.append
        )
        self._publisher.publish(record)
        try:
            failure = outcome.get(timeout=_REQUEST_S)
        except queue.Empty:
            failure = BrokerUnavailable(f"Kafka has not confirmed a tick within {_REQUEST_S:g} s")
        if failure is not None:
            raise failure

        self._sent_ms = times[0]
        self._sent_at = time.monotonic()
        self._sent_at_wall = time.time()

    def _use_brokers_time(self) -> None:
        """Make the broker set the timestamps of the own topic. One fast clock would otherwise fire every timer."""
        servers, kafka = self._settings.brokers()
        with closing(TopicInspector(servers, kafka or {}, timeout_s=_REQUEST_S)) as inspector:
            if (info := inspector.describe(self._topic)) is None:
                raise SettingsError(f"The own topic {self._topic} does not exist at {servers}", remedy="Create it")
            if info.configs.get(TIMESTAMP_TYPE) == APPEND_TIME:
                return
            if (reason := inspector.alter(self._topic, TIMESTAMP_TYPE, APPEND_TIME)) is not None:
                raise SettingsError(
                    f"The own topic {self._topic} keeps its producers' timestamps, and cannot be changed: {reason}",
                    remedy=f"Set {TIMESTAMP_TYPE}={APPEND_TIME} on it",
                )

    def _disconnect(self) -> None:
        """The publisher belongs to the worker."""
