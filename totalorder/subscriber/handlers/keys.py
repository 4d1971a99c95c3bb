"""Finds the keys and the size of each event, for the scheduler."""

from collections.abc import Callable, Hashable, Iterable
from typing import Any

from totalorder.errors import SettingsError
from totalorder.subscriber.event import Event, describe_error, event_label
from totalorder.subscriber.handlers.host import Item
from totalorder.subscriber.handlers.scheduler import Keys
from totalorder.subscriber.monitoring.reporter import LOG

KeysOf = Callable[[Any], Iterable[Hashable] | None]
_ONE_KEY = (str, bytes, bytearray, memoryview)


class KeyReader:
    """Applies the argument `keys` of `run`."""

    def __init__(self, keys: KeysOf | None) -> None:
        self._keys = keys
        self.invalid: SettingsError | None = None
        """The error for the first event with invalid keys. It is raised when all earlier events are finished."""

    def entries(self, events: list[Item]) -> list[tuple[Item, Keys, int]]:
        """Return the events with their keys and sizes, up to the first one whose keys are invalid."""
        entries: list[tuple[Item, Keys, int]] = []
        for event in events:
            if not isinstance(event, Event):
                entries.append((event, None, 0))
                continue

            size = len(event.value or b"") + len(event.key or b"")
            for name, value in event.headers:
                size += len(name) + len(value or b"")

            if (keys := self._keys_of(event)) is None and self.invalid is not None:
                break
            entries.append((event, keys, size))
        return entries

    def _keys_of(self, event: Event) -> Keys:
        if (keys := self._keys) is None:
            if event.key is not None:
                self.invalid = _keys_missing(event)
            return None

        try:
            if (found := keys(event)) is None:
                return None
            is_collection = type(found) is list or (isinstance(found, Iterable) and not isinstance(found, _ONE_KEY))
            listed = tuple(found) if is_collection else ()
        except Exception as error:
            LOG.error("keys failed on %s: %s; the event runs alone", event_label(event), describe_error(error))
            return None

        try:
            hash(listed)
            if is_collection:
                return listed
            problem = "is not a collection of keys"
        except TypeError as error:
            problem = f"has a key that cannot be hashed ({error})"

        self.invalid = SettingsError(
            f"Invalid keys for {event_label(event)}: {found!r:.100} {problem}",
            remedy="Return a list of hashable keys, such as [account], or None to run the event alone. The event is "
            "not acknowledged, and the next Subscriber with this id starts with it",
        )
        return None


def _keys_missing(event: Event) -> SettingsError:
    return SettingsError(
        f"concurrency= needs keys=: the Kafka key of {event_label(event)} may not name all that its handler touches, "
        "such as both accounts of a transfer",
        remedy="Pass a function that returns them. If events with different Kafka keys never affect each other, in any "
        "topic, pass keys=lambda event: None if event.key is None else [event.key]. The event is not acknowledged",
    )
