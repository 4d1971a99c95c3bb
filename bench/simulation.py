"""Virtual time and the surroundings of a relay's `OverlayNode`, for the benchmarks that simulate relays."""

import heapq
from collections.abc import Callable
from functools import partial
from itertools import count

from totalorder.errors import Error
from totalorder.relay.core.rings import Outcome, RingStore
from totalorder.relay.core.spans import LiveSpan, Span
from totalorder.relay.overlay.messages import Message


class Clock:
    """Runs actions in order of their virtual time, and in order of scheduling within one instant."""

    def __init__(self, now: float = 0.0) -> None:
        self.now = now
        self._actions: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()

    def at(self, time_ms: float, action: Callable[[], None]) -> None:
        """Schedule an action."""
        heapq.heappush(self._actions, (time_ms, next(self._numbers), action))

    def every(self, period_ms: float, action: Callable[[], None]) -> None:
        """Run an action now and then periodically."""
        action()
        self.at(self.now + period_ms, partial(self.every, period_ms, action))

    def run(self, until: Callable[[], bool] = lambda: False) -> None:
        """Run until nothing is scheduled or the condition holds."""
        while self._actions and not until():
            self.now, _, action = heapq.heappop(self._actions)
            action()


class NodeAdapter:
    """The host and the store of a node. Its links are never full, and it has no Kafka to read and no new clients."""

    def __init__(self, send: Callable[[str, Message], None], *, history_bytes: int) -> None:
        self.rings, self._send = RingStore(history_bytes), send

    def send(self, address: str, message: Message) -> None:
        self._send(address, message)

    def has_room(self, address: str) -> bool:  # noqa: ARG002
        return True

    def start_reading(self, tree: str, after: int | None) -> None:
        pass

    def stop_reading(self, tree: str) -> None:
        pass

    def report(self, event: str, **fields: object) -> None:
        pass

    def deliver(self, span: Span, *, oldest: bool = False) -> Outcome:
        return self.rings.add(span, oldest=oldest)

    def deliver_live(self, span: LiveSpan) -> Outcome:
        return self.rings.add_live(span)

    def beat(self, tree: str, *, current: bool = True) -> None:
        pass

    def fail(self, tree: str, error: Error) -> None:  # noqa: ARG002
        raise error
