"""Reads a subscriber's stamps, and finds which of their events it has finished. It downloads no events."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from totalorder.errors import EventsLost
from totalorder.reset.facts import Finished, Subscription
from totalorder.reset.logs import DomainLogs, before_oldest
from totalorder.sequencer.wire.position import StampsMark
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.rows import Rows
from totalorder.subscriber.positions.marks import DONE
from totalorder.subscriber.reading.stamps import CompleteBatch
from totalorder.subscriber.reading.topic_filter import NO_TOPIC, TopicFilter
from totalorder.subscriber.receipts.journal import Flags


class Stamps(NamedTuple):
    """The stamps of one batch, with flags for each row.

    Attributes:
        names: The topics of `rows`, by id.
        is_subscribed: The set that applies at the event has its topic.
        is_chosen: The newest set has its topic.
        is_marked: It is after the position, and has a mark in the store.
        is_handled: A consumer group has handled it.
        is_pending: Without a reset, the next process would get it.
    """

    rows: Rows
    sources: tuple[Source, ...]
    names: Mapping[int, str]
    is_subscribed: Flags
    is_chosen: Flags
    is_marked: Flags
    is_handled: Flags
    is_pending: Flags

    def marks(self, chosen: Flags) -> list[str]:
        """Return the marks that stand for these rows in a store."""
        places = zip(self.rows.source[chosen].tolist(), self.rows.offset[chosen].tolist(), strict=True)
        return [f"{_mark_prefix(self.sources[source])}/{offset}" for source, offset in places]


def _mark_prefix(source: Source) -> str:
    return f"{DONE}{source.topic_id}/{source.partition}"


class _AnyOf(TopicFilter):
    """Selects the topics of several filters, and keeps the names that a scan finds."""

    def __init__(self, choices: Iterable[TopicFilter]) -> None:
        self._choices = list(choices)
        topics = tuple(topic for choice in self._choices for topic in choice.topics)
        has_pattern = any(choice.pattern is not None for choice in self._choices)
        super().__init__(topics, NO_TOPIC if has_pattern else None)
        self.names: dict[int, str] = {}

    def selects(self, topic: str) -> bool:
        return any(choice.selects(topic) for choice in self._choices)

    def ids(self, names: Mapping[int, str]) -> set[int]:
        ids = super().ids(names)
        self.names.update((topic, names[topic]) for topic in ids)
        return ids


class Scan:
    """One pass over the stamps after g `after`.

    Attributes:
        gap_g: If Kafka has deleted the first of these stamps, the g after which they are complete. Otherwise 0.
    """

    def __init__(self, logs: DomainLogs, subscription: Subscription, finished: Finished, after: int) -> None:
        self._logs, self._subscription, self._finished, self._after = logs, subscription, finished, after
        self._marked = defaultdict[str, list[int]](list)
        for mark in finished.marks:
            prefix, _, offset = mark.rpartition("/")
            if offset.isdecimal():  # the mark of a loss notice has a range
                self._marked[prefix].append(int(offset))

        self.gap_g = 0
        self._choice = _AnyOf(subscription.sets.values())
        self._locator = logs.locator(self._choice)
        self._start = self._find_start()

    def _find_start(self) -> Mapping[int, StampsMark]:
        locator, saved = self._locator, self._subscription.saved.position
        with suppress(EventsLost):
            return locator.find(self._logs.origin.at(self._after), self._logs.answers)[0]
        if self._after >= saved.g and saved.stamps:
            with suppress(EventsLost):  # the last event of a quiet subscriber can be older than all stamps
                return locator.marks_after(min(mark.batch for mark in saved.stamps.values()))

        marks = locator.earliest((), 0).marks
        self.gap_g = before_oldest(locator, marks, self._choice)
        return marks

    def through(self, g: float) -> Iterator[Stamps]:
        """Yield the batches that have events, up to the one with `g`. After an early exit, call `close`."""
        locator = self._locator
        for whole in locator.log.walk(self._start, self._choice, partitions=locator.partitions, after=self._after):
            if len(whole.rows):
                yield self._classified(whole)
            if whole.g >= g:
                break
        self.close()

    def close(self) -> None:
        """Stop reading the stamps."""
        self._locator.log.stop()

    def _classified(self, whole: CompleteBatch) -> Stamps:
        rows = whole.rows
        names = {topic: self._choice.names[topic] for topic in np.unique(rows.topic).tolist()}
        is_subscribed = is_chosen = np.zeros(len(rows), np.bool_)
        for after, choice in self._subscription.sets.items():
            is_chosen = np.isin(rows.topic, list(choice.ids(names)))
            is_subscribed = np.where(rows.g > after, is_chosen, is_subscribed)

        is_later = rows.g > self._finished.g
        is_marked = np.zeros(len(rows), np.bool_)
        for number, source in enumerate(whole.sources):
            if offsets := self._marked.get(_mark_prefix(source)):
                is_marked |= is_later & (rows.source == number) & np.isin(rows.offset, offsets)

        handled = np.array([self._subscription.handled.get(source, 0) for source in whole.sources])
        is_handled = rows.offset < handled[rows.source]
        is_pending = is_subscribed & is_later & ~is_marked & ~is_handled
        for source, offset in self._subscription.saved.skipped:
            if source in whole.sources:
                is_pending &= (rows.source != whole.sources.index(source)) | (rows.offset != offset)
        return Stamps(rows, whole.sources, names, is_subscribed, is_chosen, is_marked, is_handled, is_pending)
