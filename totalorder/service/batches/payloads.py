"""`Payloads`: parses the events of a batch."""

import gc
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

from totalorder.errors import EventRejected, StateError
from totalorder.service import kept, own_topic
from totalorder.service.handlers import Handler
from totalorder.service.history.records import Topics
from totalorder.service.own_topic import Message
from totalorder.service.program import Program
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event

_MANY = 1_000


def comparison_in(topic: str, value: bytes | None, service: str, topics: Topics) -> Message | None:
    """Return an event's message if it is a request to compare the replicas."""
    if own_topic.carries_messages(topic, topics):
        with suppress(ValueError, StateError):
            message = own_topic.decode(service, value)
            return message if message and message["kind"] == own_topic.COMPARE else None
    return None


class Payloads:
    """A payload may also be a rejection, one of the service's messages, or None for an event that is meant for others.

    Attributes:
        handlers: Those of the topics that are in force.
    """

    def __init__(
        self, program: Program, events: EventBatch[Event], topics: Topics, verdicts: Mapping[int, str]
    ) -> None:
        """`verdicts` are by index."""
        self.handlers: dict[str, Handler] = {it: own for it, own in program.handlers.items() if it in topics.handled}
        self._parsers: dict[str, Callable[[Any], Any]] = {
            topic: handler.parse for topic, handler in self.handlers.items() if handler.deserializer is None
        }
        self._service = program.settings.name
        self._in_force = topics
        self._verdicts = verdicts
        self._events = events
        self.topics = events.topic
        self.values = events.value
        self._built: Sequence[Event] = ()

    def event(self, index: int) -> Event:
        """Return an event. Most batches never build theirs."""
        self._built = self._built or list(self._events)
        return self._built[index]

    def parse_all(self) -> list[Any]:
        """Return the payloads, up to an event that must start a batch. Raises the error of the first event."""
        is_pure = len(self._parsers) == len(self.handlers)
        with _without_collections() if is_pure and len(self.topics) > _MANY else nullcontext():
            if not self._verdicts and None not in self.values:
                parsers = self._parsers
                with suppress(Exception):  # the loop below judges it
                    return [parsers[topic](value) for topic, value in zip(self.topics, self.values, strict=True)]
            return self._parse_each()

    def _parse_each(self) -> list[Any]:
        payloads = []
        for index in range(len(self.topics)):
            if index and self._is_comparison(index):
                break
            try:
                payloads.append(self.parse(index))
            except Exception:
                if index == 0:
                    raise
                break
        return payloads

    def _is_comparison(self, index: int) -> bool:
        topic = self.topics[index]
        return topic not in self.handlers and bool(
            comparison_in(topic, self.values[index], self._service, self._in_force)
        )

    def parse(self, index: int) -> Any:
        """Return a new payload. Raises an error if the event cannot be judged now."""
        handler = self.handlers.get(self.topics[index])
        if handler is None:
            return self._parse_other(index)
        if self._verdicts.get(index) == kept.FAILED:
            return kept.failed()
        if handler.deserializer is None and (value := self.values[index]) is not None:
            with suppress(Exception):  # the next line judges the error
                return handler.parse(value)
        return handler.payload_of(self.event(index))

    def _parse_other(self, index: int) -> Message | EventRejected | None:
        topic = self.topics[index]
        if topic in self._in_force.handled:
            return kept.no_handler()
        if not own_topic.carries_messages(topic, self._in_force):
            return None
        try:
            return own_topic.decode(self._service, self.values[index])
        except ValueError:
            malformed = EventRejected("Malformed message in the service's own topic", kind=kept.MALFORMED)
            return malformed if topic == self._in_force.own else None


@contextmanager
def _without_collections() -> Iterator[None]:
    """Pause the garbage collector while many payloads are parsed, which takes milliseconds and never waits.

    They would otherwise reach its oldest generation, and make it scan the whole application after every other batch.
    """
    was_enabled = gc.isenabled()
    if was_enabled:
        gc.collect(1)  # the next one is then not due while the payloads live
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
