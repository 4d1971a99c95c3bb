"""Gives each event a 64-bit key that is the same on every replica: a hash of its partition, plus its offset."""

import hashlib
from contextlib import suppress

import numpy as np

from totalorder.service.history.sums import Keys
from totalorder.subscriber.api.ordered_records import ADDED, SITE, is_copy
from totalorder.subscriber.batch import EventBatch, columns_of
from totalorder.subscriber.event import Event

_MAX_OFFSET = 1 << 48
_Source = tuple[str, str, int]
"""A topic's name, its id or else its site, and a partition."""


def hash_of(*parts: object) -> int:
    """Return 62 bits, so that a key fits a signed 64-bit column."""
    digest = hashlib.blake2b("\0".join(map(str, parts)).encode(errors="surrogatepass"), digest_size=8).digest()
    return int.from_bytes(digest) >> 2


class EventKeys:
    """One thread calls `of`, and any thread `label`."""

    def __init__(self) -> None:
        self._bases: dict[_Source, int] = {}

    def of(self, events: EventBatch[Event]) -> Keys:
        """Return the key of each event. An export's copy has that of its original."""
        if not (parts := columns_of(events)):
            return np.array([self._of_event(each) for each in events if isinstance(each, Event)], np.uint64)

        bases = []
        for part in parts:
            places = part.source.tolist()
            sources = {place: part.sources[place] for place in set(places)}  # NumPy's sort would release the GIL
            own = {place: self._base((it.topic, it.topic_id, it.partition)) for place, it in sources.items()}
            bases.append(np.fromiter(map(own.__getitem__, places), np.uint64))
        return np.concatenate(bases) + events.offset.astype(np.uint64)

    def _of_event(self, event: Event) -> int:
        headers = event.headers
        if event.topic != event.kafka_topic and is_copy(headers):
            _, partition, offset, _, _ = (value or b"" for _, value in headers[-len(ADDED) :])
            name, site = headers[-len(ADDED) - 1] if len(headers) > len(ADDED) else ("", b"")
            with suppress(ValueError):
                source = event.topic, (site or b"").decode() if name == SITE else "", int(partition)
                return self._base(source) + int(offset) % _MAX_OFFSET
        return self._base((event.kafka_topic, event.topic_id, event.partition)) + event.offset

    def _base(self, source: _Source) -> int:
        if (base := self._bases.get(source)) is None:
            base = self._bases[source] = hash_of(*source)
        return base

    def label(self, key: int) -> str:
        """Return the topic, partition and offset of an event, or nothing if this worker has not read its partition."""
        for (topic, _, partition), base in list(self._bases.items()):
            if 0 <= key - base < _MAX_OFFSET:
                return f"{topic}[{partition}]@{key - base}"
        return ""
