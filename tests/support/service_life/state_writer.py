"""The transactional producer of a KafkaPositions, in memory. It never expires, and Kafka refuses no record."""

from collections.abc import Callable
from dataclasses import dataclass, field

from totalorder.testing.kafka import SimCrash


@dataclass
class Committed:
    """What a `read_committed` consumer finds in the position topic and the output topic."""

    state: dict[str, object] | None = None
    values: list[bytes] = field(default_factory=list)


class SimStateWriter:
    """Replaces StateWriter. A commit asks `is_killed` before and after it takes effect."""

    is_aborted = False

    def __init__(self, topic: str, committed: Committed, is_killed: Callable[[], bool]) -> None:
        self.topic, self._committed, self._is_killed = topic, committed, is_killed
        self.is_open = self.is_active = False
        self._values: list[bytes] = []

    def read(self):
        return self._committed.state and dict(self._committed.state)

    def take_over(self):
        self._request()
        self.abort()
        self.is_active = True
        return self.read()

    def begin(self) -> None:
        self.is_open = True

    def produce(self, _topic, value, *_) -> int:
        self._values.append(value)
        return len(value)

    def stage(self, _state) -> None:
        self._request()

    def commit(self, state=None) -> None:
        self._request()
        self._committed.values += self._values
        self._committed.state = state or self._committed.state
        self.abort()
        self._request()

    def abort(self) -> None:
        self.is_open, self._values = False, []

    def close(self) -> None:
        self.abort()
        self.is_active = False

    def _request(self) -> None:
        if self._is_killed():
            raise SimCrash
