"""What a Service needs of a MemoryDomain besides its subscriber: a clock, and a substitute for Kafka's transactions."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from totalorder.kafka.producing.writer import TransactionLost


class Broker:
    """See MemoryBroker. `publish` is the domain's, and `check_size` the cluster's."""

    def __init__(self, publish: Callable[..., int], check_size: Callable[..., None]) -> None:
        self.publish = publish
        self.check_size = check_size
        self.shift_ms = 0
        self.lock = threading.Lock()
        self.states: dict[str, dict[str, Any]] = {}
        self.writers: dict[str, object] = {}
        """The one that may write each state."""
        self._steps: list[Callable[[], float | None]] = []

    def now_ms(self) -> int:
        """See MemoryBroker."""
        return time.time_ns() // 1_000_000 + self.shift_ms

    def state_writer(self, topic: str) -> "_StateWriter":
        """See MemoryBroker."""
        return _StateWriter(self, topic)

    @contextmanager
    def repeating(self, step: Callable[[], float | None]) -> Iterator[None]:
        """See MemoryBroker."""
        self._steps.append(step)
        try:
            yield
        finally:
            self._steps.remove(step)

    def settle(self) -> None:
        """Make the running services publish the ticks and outputs that are due."""
        for step in self._steps.copy():
            while step() == 0:
                pass


class _StateWriter:
    def __init__(self, broker: Broker, topic: str) -> None:
        self._broker = broker
        self._topic = topic
        self._records: list[tuple[str, bytes | None, bytes | None, Any]] = []
        self.is_active = False

    def read(self) -> dict[str, Any] | None:
        with self._broker.lock:
            return self._broker.states.get(self._topic)

    def take_over(self) -> dict[str, Any] | None:
        with self._broker.lock:
            self._broker.writers[self._topic] = self
        self.is_active = True
        return self.read()

    def produce(self, topic: str, value: bytes | None, key: bytes | None, *, headers: Any) -> None:
        self._records.append((topic, value, key, headers))

    def commit(self, state: dict[str, Any]) -> None:
        records, self._records = self._records, []
        with self._broker.lock:
            if self._broker.writers[self._topic] is not self:
                self.is_active = False
                raise TransactionLost("Another replica has taken over")
            for topic, value, key, headers in records:
                self._broker.check_size(topic, key, value, headers)
            for topic, value, key, headers in records:
                self._broker.publish(topic, value, key=key, headers=headers)
            self._broker.states[self._topic] = state

    def cancel(self) -> None:
        """Nothing waits."""

    def close(self) -> None:
        self._records.clear()
        self.is_active = False
