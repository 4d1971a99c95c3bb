"""`Payloads`: parses the events of a batch."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from pydantic_core import from_json

from totalorder.errors import EventRejected, StateError
from totalorder.service.batches.program import Program
from totalorder.service.bookkeeping import kept, own_topic
from totalorder.service.bookkeeping.own_topic import Message
from totalorder.service.handling.handlers import Handler
from totalorder.service.history.records import Topics
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event

_MANY = 1_000
"""A larger batch parses its events twice rather than keep them. They would reach the collector's oldest generation, and
make it scan the whole application after every other batch."""
_PART = 128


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
        self._keeps_parts = len(self.topics) <= _MANY or len(self._parsers) < len(self.handlers)
        self._parts: dict[int, list[Any]] = {}

    def event(self, index: int) -> Event:
        """Return an event. Most batches never build theirs."""
        self._built = self._built or list(self._events)
        return self._built[index]

    def parts(self, start: int = 0) -> Iterator[tuple[int, list[Any]]]:
        """Yield some payloads at a time, with the index of the first, beginning with the part that has `start`.

        They end before an event that must start a batch. Raises the error of the batch's first event.
        """
        for first in range(start - start % _PART, len(self.topics), _PART):
            part = self._parts.get(first) or self._parse_part(first)
            if self._keeps_parts:
                self._parts[first] = part
            yield first, part
            if len(part) < _PART:
                return

    def sketches(self) -> Iterator[tuple[int, list[Any]]]:
        """Like `parts`, but payloads that would not be kept are plain JSON values, which take a third of the time."""
        if self._keeps_parts:
            yield from self.parts()
            return

        for first in range(0, len(self.topics), _PART):
            values: Any = self.values[first : first + _PART]
            try:
                # The parsers share this cache. A loaded key is then the payload's own object, and is found sooner.
                part = from_json(b"[%b]" % b",".join(values), cache_strings="all")
            except TypeError, ValueError:
                part = self._parse_part(first)
            yield first, part

    def _parse_part(self, first: int) -> list[Any]:
        topics, values = self.topics[first : first + _PART], self.values[first : first + _PART]
        if not self._verdicts and None not in values:
            parsers = self._parsers
            with suppress(Exception):  # the loop below judges it
                return [parsers[topic](value) for topic, value in zip(topics, values, strict=True)]

        payloads = []
        for index in range(first, first + len(topics)):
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
