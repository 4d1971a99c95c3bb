"""A discrete-event network of brokers. Each has one input queue, one engine and one output queue per neighbour."""

from collections import deque
from functools import partial
from math import inf

from totalorder.bench.simulation import Clock

ENGINE_MS = 1.0
"""The time that an engine spends on one message."""
LINK_MS = 1.0
"""The time that a link spends on one message. Links work in parallel with each other and with the engine."""


class OutputQueue:
    """A FIFO queue in which control messages overtake user messages, and user messages can be suspended."""

    def __init__(self) -> None:
        self.control: deque[object] = deque()
        self.user: deque[object] = deque()
        self.suspended = False

    def __len__(self) -> int:
        return len(self.user)

    def add(self, message: object) -> None:
        """Append a user message."""
        self.user.append(message)

    def take(self) -> object | None:
        """Remove and return the next message to send, or None."""
        if self.control:
            return self.control.popleft()
        return self.user.popleft() if self.user and not self.suspended else None


class Link:
    """Sends the messages of one output queue, one at a time."""

    def __init__(self, source: "Broker", target: "Broker", *, slowdown: float = 1.0, opens_ms: float = -inf) -> None:
        self.queue = OutputQueue()
        self.stopped = False
        self._source, self._target = source, target
        self._message_ms = LINK_MS * slowdown
        self._opens_ms = opens_ms
        self._busy = False

    def add_control(self, message: object) -> None:
        """Queue a control message."""
        self.queue.control.append(message)
        self.wake(self._source.clock.now)

    def wake(self, time_ms: float) -> None:
        """Start sending at a given time, unless the link is sending already."""
        if not self._busy and not self.stopped:
            self._busy = True
            self._source.clock.at(max(time_ms, self._opens_ms), self._send)

    def _send(self) -> None:
        message = self.queue.take()
        if message is None:
            self._busy = False
        else:
            clock = self._source.clock
            clock.at(clock.now + self._message_ms, partial(self._arrive, message))

    def _arrive(self, message: object) -> None:
        self._target.receive(self._source.name, message)
        self._send()


class Broker:
    """A node that handles one message at a time. Subclasses implement `handle`."""

    def __init__(self, name: str, clock: Clock, *, slowdown: float = 1.0) -> None:
        self.name = name
        self.clock = clock
        self.links: dict[str, Link] = {}
        self._message_ms = ENGINE_MS * slowdown
        self._input: deque[tuple[str, object]] = deque()
        self._free_ms = clock.now
        self._busy = False

    @property
    def now(self) -> float:
        """The engine's time, which is ahead of the clock by the work that the current message has cost."""
        return max(self.clock.now, self._free_ms)

    def charge(self, cost_ms: float) -> None:
        """Keep the engine busy for longer."""
        self._free_ms = self.now + cost_ms

    def receive(self, sender: str, message: object) -> None:
        """Append a message to the input queue."""
        self._input.append((sender, message))
        if not self._busy:
            self._busy = True
            self._work()

    def send(self, target: str, message: object, *, control: bool = False) -> None:
        """Append a message to the output queue of a neighbour."""
        link = self.links[target]
        if control:
            # A link that is already sending must not see the message before the engine has got this far.
            self.clock.at(self.now, partial(link.add_control, message))
        else:
            link.queue.add(message)
            link.wake(self.now)

    def handle(self, sender: str, message: object) -> None:
        """Process one message."""
        raise NotImplementedError

    def _work(self) -> None:
        if not self._input:
            self._busy = False
            return
        sender, message = self._input.popleft()
        self.charge(self._message_ms)
        self.handle(sender, message)
        self.clock.at(self.now, self._work)
