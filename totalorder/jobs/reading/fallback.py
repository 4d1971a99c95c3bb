"""Reads offset ranges with confluent-kafka's `consume()`. It needs no compiled code and is the reference for `native`.

The reader assigns only the partitions of the current plan, and keeps nothing but its connections between plans.
"""

import zlib
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any

import numpy as np
from confluent_kafka import Consumer, Message, TopicPartition

from totalorder.errors import StateError
from totalorder.jobs.reading.errors import RangeErrors, SilenceTimer
from totalorder.jobs.reading.ranges import Range, ReadPlan
from totalorder.jobs.reading.records import NONE, Names, OnQuiet, Place, Records, by_place
from totalorder.kafka.librdkafka.consumer import at_or_after, runs
from totalorder.kafka.librdkafka.defaults import headers_of
from totalorder.kafka.librdkafka.reconnecting import Departures
from totalorder.sequencer.wire.limits import MAX_CONTROL_BYTES

_OF: Any = Message
_MAX_RECORDS = 10_000
_PAUSE_S = 0.005
"""How long librdkafka waits for more messages when fewer than the requested number are available."""


@dataclass
class _Rows:
    """The records of one range that have not been yielded yet."""

    wanted: Range
    next_offset: int
    records: list[Records] = field(default_factory=list)

    @property
    def is_done(self) -> bool:
        return self.next_offset >= self.wanted.end


class PythonRangeReader:
    """A `RangeReader` that uses confluent-kafka's consumer."""

    def __init__(self, settings: Mapping[str, str]) -> None:
        """`settings` are librdkafka settings."""
        self._errors = RangeErrors()
        self._settings = {**settings, "error_cb": self._errors.note}
        self._consumer = Consumer(self._settings)
        self._departures: Departures | None = None

    def read(self, plan: ReadPlan, names: Names, on_quiet: OnQuiet) -> Iterator[tuple[int, Records]]:
        """See `RangeReader`."""
        places = by_place(plan)
        parts = {place: _Rows(plan.ranges[at], plan.ranges[at].begin) for place, at in places.items()}
        missing = {place for place, part in parts.items() if not part.is_done}
        self._assign(parts, missing)
        try:
            while missing:
                for place in self._poll(plan, names, parts, missing, on_quiet):
                    taken, parts[place].records = parts[place].records, []
                    yield from ((places[place], records) for records in taken)
                    if parts[place].is_done:
                        missing.discard(place)
        finally:
            self._consumer.unassign()

    def forget(self, topic: str) -> None:
        """See `RangeReader`. This reader does not prefetch."""

    def close(self) -> None:
        """See `RangeReader`."""
        self._consumer.close()

    def _assign(self, parts: Mapping[Place, _Rows], missing: set[Place]) -> None:
        self._consumer.assign([TopicPartition(*place, parts[place].next_offset) for place in missing])

    def _poll(
        self, plan: ReadPlan, names: Names, parts: Mapping[Place, _Rows], missing: set[Place], on_quiet: OnQuiet
    ) -> set[Place]:
        """Waits for messages of the incomplete ranges, and returns the partitions that advanced."""
        silence, came = SilenceTimer(plan, on_quiet), set[Place]()
        most = min(_MAX_RECORDS, sum(parts[place].wanted.end - parts[place].next_offset for place in missing))
        departures = self._departures = self._departures or Departures(plan.bootstrap_servers, plan.kafka)
        while not came:
            departures.watch(silence.since_s)
            if departures.is_due():
                former, self._consumer = self._consumer, Consumer(departures.renewed(self._settings))
                former.close()
                self._assign(parts, missing)
                silence.begin()
            for run in runs(self._consumer.consume(most, _PAUSE_S)):
                place = (run[0].topic(), run[0].partition())
                if place in missing and self._take(run, plan, names, parts[place]):
                    came.add(place)
            self._errors.raise_final_refusal(plan)
            if not came and silence.is_over():
                raise self._errors.silent(plan, [(parts[place].wanted, parts[place].next_offset) for place in missing])
        return came

    def _take(self, run: Sequence[Any], plan: ReadPlan, names: Names, part: _Rows) -> bool:
        """Handles consecutive records of a partition, or one error. Returns whether that advanced the partition."""
        before, error = part.next_offset, run[0].error()
        if error is not None:
            offset = run[0].offset()
            part.next_offset = self._errors.of_partition(error.code(), str(error.str()), offset, part.wanted, before)
        elif fresh := at_or_after(run, before):
            if wanted := fresh[: bisect_left(fresh, part.wanted.end, key=_OF.offset)]:
                part.records.append(_records(wanted, plan, names))
            part.next_offset = fresh[-1].offset() + 1
        return part.next_offset > before


def _records(run: Sequence[Any], plan: ReadPlan, names: Names) -> Records:
    """Converts messages of one partition column by column, because `map` calls a method faster than a loop does."""
    values = list(map(_OF.value, run))
    if None in values:
        values = [value or b"" for value in values]
    topic, control = np.full(len(run), NONE, dtype=np.int64), dict[int, bytes]()
    if run[0].topic() == plan.control:
        control = {row: value[: MAX_CONTROL_BYTES + 1] for row, value in enumerate(values)}
    elif plan.topic_by != "topic":
        topic[:] = [names.code(_named(message, plan.topic_by)) for message in run]
    columns = map(_OF.offset, run), map(itemgetter(1), map(_OF.timestamp, run)), map(zlib.crc32, values)
    offset, timestamp_ms, crc = (np.fromiter(column, np.int64, len(run)) for column in columns)
    return Records(offset, timestamp_ms, crc, topic, control)


def _named(message: Any, topic_by: str) -> bytes | None:
    """Returns the raw name of the event's pub/sub topic: its key, or the last header with the configured name."""
    if topic_by == "key":
        key: bytes | None = message.key()
        return key
    name = topic_by.removeprefix("header:")
    try:
        headers = headers_of(message) or ()
    except SystemError as error:
        raise StateError(
            f"Cannot read a header name that is not UTF-8: {message.topic()}[{message.partition()}]@{message.offset()}",
            remedy="Install the pinned version of confluent-kafka. The job then calls librdkafka directly and can read "
            "such headers",
        ) from error
    return next((value for key, value in reversed(headers) if key == name), None)
