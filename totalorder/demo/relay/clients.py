"""The demo's relay clients. Each reads in a thread of its own and records what it receives."""

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

from totalorder.relay.client.readers import RelayReader
from totalorder.subscriber import Event, Position

NEW_YORK, EAST, WEST = TOPICS = ("flights.newyork", "flights.east", "flights.west")


class Record(NamedTuple):
    """The parts of an event that are compared."""

    g: int
    topic: str
    partition: int
    offset: int
    value: bytes

    @classmethod
    def of(cls, event: Event) -> Self:
        """Return the record of an event."""
        return cls(event.g, event.topic, event.partition, event.offset, event.value or b"")


@dataclass(frozen=True)
class Interest:
    """What a client reads. `accepts` repeats `where` in Python, as a check of the relay's filter."""

    name: str
    topics: Sequence[str]
    where: str | None = None
    accepts: Callable[[Mapping[str, Any]], bool] = lambda _: True


INTERESTS = (
    Interest("all flights", TOPICS),
    Interest("departures", (NEW_YORK,)),
    Interest("arrivals", (EAST, WEST)),
    Interest("late flights", TOPICS, "delay_min > 30", lambda flight: flight["delay_min"] > 30),
    Interest("JFK and LAX", (NEW_YORK, WEST), "airport IN ('JFK', 'LAX')", lambda x: x["airport"] in ("JFK", "LAX")),
    Interest("early arrivals", (EAST, WEST), "delay_min < 0", lambda flight: flight["delay_min"] < 0),
)


class Client:
    """A context manager that reads from entry to exit.

    Attributes:
        records: The events received so far.
        relays: The relays that it has read from, in order.
        frontier: The g through which it has received everything.
    """

    def __init__(self, interest: Interest, relays: Sequence[str], start: Position) -> None:
        self.interest = interest
        self.records: list[Record] = []
        self.relays: list[str] = []
        self.frontier = start.g
        self._failure: Exception | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._read, args=(relays, start), name=interest.name, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(2)

    def check(self) -> None:
        """Raise the error that stopped the client, if there is one."""
        if self._failure is not None:
            raise self._failure

    def _read(self, relays: Sequence[str], start: Position) -> None:
        try:
            reader: RelayReader[Event]
            with RelayReader(self.interest.topics, relays=relays, where=self.interest.where, start=start) as reader:
                while not self._stop.is_set():
                    self.records += map(Record.of, reader.poll_batch(1_000, 0.2))
                    self.frontier = reader.frontier.g
                    if reader.relay is not None and [reader.relay] != self.relays[-1:]:
                        self.relays.append(reader.relay)
        except Exception as error:
            self._failure = error
