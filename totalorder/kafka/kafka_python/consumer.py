"""Wraps a kafka-python consumer. Assignment changes are collected and applied together before the next poll."""

from bisect import bisect_right
from collections.abc import Callable, Mapping
from itertools import accumulate, chain
from operator import attrgetter
from typing import Any

from kafka import TopicPartition

from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Record

LONGEST_WAIT_MS = 200
IDLE_MS = 500
"""How long the broker holds a fetch when the consumer is idle. It responds as soon as one byte is available."""
_VALUE = attrgetter("value")
_PARTITION_MS = 0.2
"""Extra fetch wait per partition. A fetch costs about 10 µs of CPU per partition, in this process and in the broker.
Scaling the wait with the number of partitions keeps that CPU share constant."""


class KafkaPythonConsumer:
    """A consumer and the partitions that it reads."""

    def __init__(
        self,
        consumer: Any,
        another_consumer: Callable[[], Any],
        *,
        most: int,
        most_bytes: int,
        most_kept: int = 0,
        wait_ms: float | None = None,
        rests: bool = False,
    ) -> None:
        """Wraps `consumer`.

        Args:
            consumer: The kafka-python consumer.
            another_consumer: Creates an equivalent consumer, for `renew`.
            most: The most records to return at a time.
            most_bytes: The most value bytes to return at a time, unless a single record is larger.
            most_kept: The most records to buffer for later calls. Fewer are buffered if values are large.
            wait_ms: The minimum fetch wait, which grows with the partition count. None keeps the consumer's setting.
            rests: Whether to use a longer fetch wait, ended by the first byte, while `is_idle` is set.
        """
        self.consumer, self._another_consumer = consumer, another_consumer
        self._most, self._most_bytes, self._most_kept = most, most_bytes, most_kept
        self._wait_ms, self._rests = wait_ms, rests
        self.is_idle = False
        """Whether no records have arrived recently."""
        self._active = 0
        """The number of assigned partitions."""
        self._in_flight = 0
        """The number of fetches in flight, if the last poll was empty."""
        self._value_bytes = most_bytes
        """The size of the largest value in the last non-empty poll. Until then, values are assumed to be large."""
        self.next: dict[NamedPartition, int] = {}
        """For each partition being read, the offset after the last returned record."""
        self._kept: dict[NamedPartition, list[Record]] = {}
        """Records that are fetched but not yet returned. Partitions are served in this order."""
        self._pending_seeks: dict[NamedPartition, int] = {}
        """Seeks that have not yet been applied to the consumer."""
        self._paused: set[NamedPartition] = set()
        """Partitions that are temporarily unassigned. The consumer's own pause() is unusable: kafka-python 3.0.12 holds
        back the fetched records of a paused partition, and after resume() may never return them or fetch again."""
        self._changed = False
        self.ids: dict[str, str] = {}
        """Kafka's id of each topic read so far. A topic that is recreated under the same name gets a new id."""
        self._tune_fetches()

    def read(self, at: NamedPartition, offset: int) -> None:
        self._kept.pop(at, None)
        self._pending_seeks[at] = self.next[at] = offset
        self._paused.discard(at)
        self._changed = True

    def stop(self, at: NamedPartition) -> None:
        self._paused.discard(at)
        if at in self.next:
            del self.next[at]
            for known in (self._kept, self._pending_seeks):
                known.pop(at, None)
            self._changed = True

    def pause(self, at: NamedPartition) -> None:
        if at not in self._paused:
            self._pending_seeks[at] = self._kept[at][-1].offset + 1 if at in self._kept else self.next[at]
            self._paused.add(at)
            self._changed = True

    def resume(self, at: NamedPartition) -> None:
        if at in self._paused:
            self._paused.discard(at)
            self._changed = True

    def is_paused(self, at: NamedPartition) -> bool:
        return at in self._paused

    def renew(self) -> None:
        """Replaces the consumer and discards everything that the old one fetched."""
        former, self.consumer = self.consumer, self._another_consumer()
        self._tune_fetches()
        self._pending_seeks = dict(self.next)
        self._kept.clear()
        self._changed = True
        former.close(autocommit=False, timeout_ms=0)

    def poll(self, timeout_s: float) -> Mapping[NamedPartition, list[Record]]:
        self._apply_assignment()
        if timeout_s == 0 and (not self.next or self._is_awaited()):
            return {}
        self._in_flight = 0
        polled = self.consumer.poll(timeout_ms=max(0, round(timeout_s * 1000)), max_records=self._most_polled())
        found = {NamedPartition(*at): records for at, records in polled.items()}
        for at, records in found.items():
            self.next[at] = records[-1].offset + 1
            if at.topic not in self.ids and (found_id := self.consumer._cluster.topic_id(at.topic)) is not None:
                self.ids[at.topic] = str(found_id)
        if not found:
            self._in_flight = len(self.consumer._fetcher._nodes_with_pending_fetch_requests)
        else:
            values = filter(None, map(_VALUE, chain.from_iterable(found.values())))
            self._value_bytes = max(map(len, values), default=1)
        return found

    def _is_awaited(self) -> bool:
        """Returns whether the last poll was empty and the same fetches are still in flight.

        Another poll would then do nothing, yet cost two round trips to kafka-python's thread (3.0.12).
        """
        fetcher = self.consumer._fetcher
        return 0 < self._in_flight == len(fetcher._nodes_with_pending_fetch_requests) and not fetcher._completed_fetches

    def _most_polled(self) -> int:
        fits = self._most_bytes // self._value_bytes
        kept = sum(map(len, self._kept.values()))
        return max(1, min(self._most, fits), min(self._most_kept, fits) - kept)

    def keep(self, at: NamedPartition, records: list[Record]) -> None:
        """Buffers newly polled records of a partition for `take`."""
        self._kept[at], self.next[at] = records, records[0].offset

    def take(self) -> list[list[Record]]:
        """Returns some buffered records, grouped by partition, in round-robin order. Skips paused partitions."""
        found: list[list[Record]] = []
        left, bytes_left = self._most, self._most_bytes
        for at in [at for at in self._kept if at not in self._paused]:
            records = self._kept.pop(at)
            count, size = _fitting(records[:left], bytes_left)
            taken, rest = records[:count], records[count:]
            records.clear()  # see KafkaPythonTransport._poll
            found.append(taken)
            left, bytes_left = left - count, bytes_left - size
            self.next[at] = taken[-1].offset + 1
            if rest:
                self.keep(at, rest)
            if not left or bytes_left <= 0:
                break
        return found

    def position(self, at: NamedPartition) -> int:
        """Returns the next offset to read, past any trailing gap. Sends no request."""
        if at in self._kept:
            return self.next[at]
        if (sought := self._pending_seeks.get(at)) is not None:
            return sought
        # The consumer's own position() waits for its thread, and returns None while a new leader is being validated.
        found = self.consumer._subscription.assignment[TopicPartition(*at)].position
        return self.next[at] if found is None else int(found.offset)

    def positions_to_check(self) -> dict[NamedPartition, int]:
        """Returns the next fetch offset of each partition that has no buffered records."""
        return {at: self.position(at) for at in self.next if at not in self._kept}

    def _apply_assignment(self) -> None:
        """Applies all changes since the last poll at once, because each `assign` iterates over all partitions."""
        if not self._changed:
            return
        active = [at for at in self.next if at not in self._paused]
        self.consumer.assign([TopicPartition(*at) for at in active])
        for at in active:
            offset = self._pending_seeks.pop(at, None)
            if offset is not None:
                self.consumer.seek(TopicPartition(*at), offset)
        self._active, self._in_flight = len(active), 0
        self._changed = False

    def _tune_fetches(self) -> None:
        """Installs a hook that sets the wait of each fetch. kafka-python 3.0.12 reads its settings for every fetch.

        A fetch omits partitions whose records have just arrived, and they wait until it completes, as do newly assigned
        partitions. A fetch therefore gets the long wait only if it covers all partitions.
        """
        if self._wait_ms is None:
            return
        least_ms, fetcher = self._wait_ms, self.consumer._fetcher
        fetchable, many_bytes = fetcher._fetchable_partitions, fetcher.config["fetch_min_bytes"]

        def suited() -> Any:
            found = fetchable()
            may_rest = self._rests and self.is_idle and len(found) == self._active == len(self.next)
            wait_ms = IDLE_MS if may_rest else fetch_wait_ms(least_ms, self._active)
            fetcher.config.update(fetch_max_wait_ms=wait_ms, fetch_min_bytes=1 if may_rest else many_bytes)
            return found

        fetcher._fetchable_partitions = suited


def _fitting(records: list[Record], most_bytes: int) -> tuple[int, int]:
    """Returns the count and size of the leading records whose values fit in `most_bytes`. The count is at least 1."""
    size = sum(map(len, filter(None, map(_VALUE, records))))
    if size <= most_bytes:
        return len(records), size
    sizes = list(accumulate(len(record.value or b"") for record in records))
    count = max(1, bisect_right(sizes, most_bytes))
    return count, sizes[count - 1]


def fetch_wait_ms(least_ms: float, partitions: int) -> int:
    """Returns how long the broker may hold a fetch for this many partitions."""
    return round(max(least_ms, min(LONGEST_WAIT_MS, _PARTITION_MS * partitions)))
