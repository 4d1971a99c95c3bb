"""Reads offset ranges with librdkafka's batch API and compiled code, in a quarter of the time of a Python loop.

A partition is fetched while a plan needs it, and for longer if it has a backlog. Records after the requested range are
kept for the next plan. An idle partition therefore costs nothing, and no long poll delays the next fetch.

Between plans, partitions are paused instead of stopped. Stopping waits for librdkafka's thread. Each start wakes the
fetcher thread, which requests only the partitions started so far, so a hundred partitions would be fetched a few at a
time. Paused partitions all resume at once.
"""

import ctypes
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from totalorder.jobs.reading.errors import RangeErrors, SilenceTimer
from totalorder.jobs.reading.ranges import Range, ReadPlan
from totalorder.jobs.reading.records import NONE, Names, OnQuiet, Place, Records, by_place
from totalorder.kafka.librdkafka import ffi_columns
from totalorder.kafka.librdkafka.ffi import Addresses, Client, Message
from totalorder.kafka.librdkafka.reconnecting import Departures
from totalorder.sequencer.wire.limits import MAX_CONTROL_BYTES

MAX_RECORDS = 20_000
"""The maximum number of messages in one batch call."""
BACKLOG = 1_000
"""A partition is prefetched if it has at least this many offsets after the part that was read."""
MAX_KEPT = 500_000
"""The maximum number of prefetched records across all partitions."""
AHEAD_FROM = 16
"""The reader checks for a backlog only after a range of at least this many records, because the check has a cost."""
_RECORD_BYTES = 32
"""For `MAX_KEPT`, this many bytes of a control record's value count as one record."""
IDLE_S = 10.0
"""A reader stops prefetching when it has not been used for this long."""
FORGOTTEN_S = 600.0
"""A partition that no plan has used for this long is released. Otherwise a worker would keep every topic that it ever
read, and librdkafka would keep requesting their metadata.
"""
SPARED_READS = 50
"""How many reads skip prefetching after a prefetch was wasted because another worker got the next range."""
_FIRST_WAIT_MS, _LONGEST_WAIT_MS = 1, 20
_TEXT_BYTES = 1_000


@dataclass
class _Held:
    """The reader's state for one partition, whose offsets from `begin` to `end` (exclusive) have been fetched.

    `kept` holds the fetched records with the `Names` table that was current when they arrived, because each plan
    numbers names afresh. The partition is started in librdkafka if it is being fetched or is paused. `broker` sent the
    latest records, and `used_s` is when a plan last used the partition.
    """

    topic_id: str
    begin: int
    end: int
    is_fetched: bool = False
    is_paused: bool = False
    broker: int = -1
    kept: list[tuple[Records, Names]] = field(default_factory=list)
    used_s: float = field(default_factory=time.monotonic)

    @property
    def is_ahead(self) -> bool:
        """Whether the partition has prefetched records or is still being fetched."""
        return self.is_fetched or bool(self.kept)

    def taken(self, end: int, names: Names) -> Iterator[Records]:
        """Removes and yields the kept records before `end`, with their topics renumbered for `names`."""
        parts, self.kept = self.kept, []
        self.begin = min(end, self.end)
        for records, counted in parts:
            place, count = int(np.searchsorted(records.offset, end)), len(records.offset)
            if place:
                part = records.part(0, place)
                yield part if counted is names else part._replace(topic=names.recoded(part.topic, counted))
            if place < count:
                self.kept.append((records.part(place, count), counted))


class _Run(NamedTuple):
    """Consecutive messages of one partition, or a single error. Everything before `offset` has been seen.

    `broker` is the id of the broker that sent them.
    """

    place: Place
    broker: int
    records: Records | None
    offset: int


class NativeRangeReader:
    """A `RangeReader` that calls librdkafka directly and prefetches backlogs."""

    def __init__(self, settings: Mapping[str, str]) -> None:
        """`settings` are librdkafka settings."""
        self._errors = RangeErrors()
        # With a group id, the client would look up the group coordinator, which it may not be authorized to do.
        self._settings = {name: value for name, value in settings.items() if name != "group.id"}
        self._client = Client(self._settings, self._errors.of_client)
        self._departures: Departures | None = None
        self._held: dict[Place, _Held] = {}
        self._messages = np.zeros(MAX_RECORDS, dtype=np.uint64)
        self._columns = ffi_columns.Columns.of_size(MAX_RECORDS)
        self._room = np.zeros(3, dtype=np.uint64)
        self._spared = 0
        self._tidy_s = 0.0
        self._lock = threading.Lock()
        self._is_used = False
        self._idle: threading.Timer | None = None

    def read(self, plan: ReadPlan, names: Names, on_quiet: OnQuiet) -> Iterator[tuple[int, Records]]:
        """See `RangeReader`."""
        places = by_place(plan)
        with self._used():
            self._tidy(places)
            for place in [place for place, held in self._held.items() if held.is_ahead and place not in places]:
                self._leave(place)
            for place, at in places.items():
                for records in self._begin(place, plan.ranges[at], names):
                    yield at, records
            yield from self._rest(plan, names, places, on_quiet)
            self._spared = max(0, self._spared - 1)

    def forget(self, topic: str) -> None:
        """See `RangeReader`."""
        for place in [place for place in self._held if place[0] == topic]:
            self._drop(place)

    def close(self) -> None:
        """See `RangeReader`."""
        with self._lock:
            if self._idle is not None:
                self._idle.cancel()
            self._is_used = True
        self._drop_all()
        self._client.close()

    @contextmanager
    def _used(self) -> Iterator[None]:
        """Gives the caller exclusive use of the partitions, then starts the timer that ends idle prefetching."""
        with self._lock:
            if self._idle is not None:
                self._idle.cancel()
            self._is_used = True
        try:
            yield
        except BaseException:  # It is unknown which records the caller has received.
            self._drop_all()
            raise
        finally:
            self._is_used = False
            if any(held.is_fetched for held in self._held.values()):
                self._idle = threading.Timer(IDLE_S, self.release)
                self._idle.daemon = True
                self._idle.start()

    def release(self) -> None:
        """Stops prefetching and drops all partitions, unless a read is in progress."""
        with self._lock:
            if not self._is_used:
                self._drop_all()

    # --- partitions ---------------------------------------------------------------------------------------------------

    def _tidy(self, places: Collection[Place]) -> None:
        """Periodically releases the partitions that no plan has used for `FORGOTTEN_S`."""
        now_s = time.monotonic()
        if now_s < self._tidy_s:
            return
        self._tidy_s = now_s + FORGOTTEN_S
        for place in [place for place, held in self._held.items() if held.used_s < now_s - FORGOTTEN_S]:
            self._drop(place)
        self._client.keep({topic for topic, _ in (*self._held, *places)})

    def _begin(self, place: Place, wanted: Range, names: Names) -> Iterator[Records]:
        """Prepares a partition for a range, and yields the records of the range that were prefetched."""
        held = self._held.get(place)
        if held is None or (held.topic_id, held.begin) != (wanted.topic_id, wanted.begin):
            self._leave(place)
            held = self._held[place] = _Held(wanted.topic_id, wanted.begin, wanted.begin)
        held.used_s = time.monotonic()
        yield from held.taken(wanted.end, names)

    def _fetch(self, places: Collection[Place]) -> None:
        """Starts or resumes fetching each partition from the end of its fetched offsets.

        For each broker, one paused partition is stopped and started instead of resumed. The stop waits until earlier
        pauses have taken effect, since resuming a partition before that does nothing. The start wakes the broker's
        fetcher thread.
        """
        resumed = [place for place in places if self._held[place].is_paused]
        first = {self._held[place].broker: place for place in resumed}
        started = [place for place in places if not self._held[place].is_fetched and not self._held[place].is_paused]
        for place in first.values():
            self._stop(place)
        self._client.resume([place for place in resumed if self._held[place].is_paused])
        for place in (*started, *first.values()):
            self._client.start(*place, self._held[place].end)
        for place in (*resumed, *started):
            self._held[place].is_fetched, self._held[place].is_paused = True, False

    def _end(self, places: Collection[tuple[Place, Range]]) -> None:
        """Pauses the partitions whose range is complete, unless they have a backlog."""
        over = [
            place for place, wanted in places if self._held[place].is_fetched and not self._has_backlog(place, wanted)
        ]
        self._pause(over)

    def _has_backlog(self, place: Place, wanted: Range) -> bool:
        if self._spared or wanted.end - wanted.begin < AHEAD_FROM:
            return False
        return self._client.high_watermark(*place) >= self._held[place].end + BACKLOG

    def _pause(self, places: Collection[Place]) -> None:
        if places:
            self._client.pause(places)
        for place in places:
            self._held[place].is_fetched, self._held[place].is_paused = False, True

    def _leave(self, place: Place) -> None:
        """Drops a partition whose prefetched records do not match the current plan."""
        if place in self._held and self._held[place].is_fetched:
            self._spared = SPARED_READS
        self._drop(place)

    def _stop(self, place: Place) -> None:
        held = self._held[place]
        if held.is_fetched or held.is_paused:
            self._client.stop(*place)
        if held.is_paused:  # Otherwise it would still be paused after the next start.
            self._client.resume([place])
        held.is_fetched = held.is_paused = False

    def _drop(self, place: Place) -> None:
        if place in self._held:
            self._stop(place)
            del self._held[place]

    def _drop_all(self) -> None:
        for place in list(self._held):
            self._drop(place)

    # --- messages -----------------------------------------------------------------------------------------------------

    def _rest(
        self, plan: ReadPlan, names: Names, places: Mapping[Place, int], on_quiet: OnQuiet
    ) -> Iterator[tuple[int, Records]]:
        """Fetches the parts of the ranges that were not prefetched."""
        missing = {place: plan.ranges[at] for place, at in places.items()}
        self._settle(missing, places)
        self._fetch(missing)
        departures = self._departures = self._departures or Departures(plan.bootstrap_servers, plan.kafka)
        wait_ms, silence = _FIRST_WAIT_MS, SilenceTimer(plan, on_quiet)
        while missing:
            came = set[Place]()
            for run in self._poll(plan, names, missing, wait_ms):
                for records in self._took(run, missing, came, names):
                    yield places[run.place], records
            if came or self._skip_markers(missing, came):
                wait_ms = _FIRST_WAIT_MS
                silence.begin()
                self._settle(missing, came)
            elif departures.is_due():
                self._reconnect(departures.renewed(self._settings))
                self._fetch(missing)
                silence.begin()
            else:
                wait_ms = min(2 * wait_ms, _LONGEST_WAIT_MS)
                departures.watch(silence.since_s)
                self._check_errors(plan, missing, silence)
            self._bound_kept(missing)

    def _reconnect(self, settings: Mapping[str, str]) -> None:
        """Replaces the client, which may be waiting for a broker that has left. Fetched records are kept."""
        client = Client(settings, self._errors.of_client)
        for place in self._held:
            self._stop(place)
        self._client.close()
        self._client = client

    def _settle(self, missing: dict[Place, Range], came: Iterable[Place]) -> None:
        """Removes the ranges that are now complete from `missing`. `came` lists the partitions to check."""
        done = [(place, missing.pop(place)) for place in came if self._held[place].end >= missing[place].end]
        for place, wanted in done:
            self._held[place].begin = wanted.end
        self._end(done)

    def _check_errors(self, plan: ReadPlan, missing: Mapping[Place, Range], silence: SilenceTimer) -> None:
        """Handles an empty poll: raises if the client has reported a permanent error or the timeout has expired."""
        self._client.hear()
        self._errors.raise_final_refusal(plan)
        if silence.is_over():
            parts = [(wanted, self._held[place].end) for place, wanted in missing.items()]
            raise self._errors.silent(plan, parts)

    def _skip_markers(self, missing: Mapping[Place, Range], came: set[Place]) -> bool:
        """Advances past trailing transaction markers, which take up offsets but produce no messages."""
        for place, position in zip(missing, self._client.positions(missing), strict=True):
            if position is not None and position > self._held[place].end:
                self._held[place].end = position
                came.add(place)
        return bool(came)

    def _took(self, run: _Run, missing: Mapping[Place, Range], came: set[Place], names: Names) -> Iterator[Records]:
        """Stores a run and yields its records in the current range. Adds the partition to `came` if it advanced."""
        held, wanted = self._held.get(run.place), missing.get(run.place)
        if held is None:
            return
        if run.records is not None:
            place = int(np.searchsorted(run.records.offset, held.end))
            held.kept.append((run.records.part(place, len(run.records.offset)), names))
        if wanted is not None and run.offset > held.end:
            came.add(run.place)
        held.end, held.broker = max(held.end, run.offset), run.broker
        if wanted is not None:
            yield from held.taken(wanted.end, names)

    def _bound_kept(self, missing: Mapping[Place, Range]) -> None:
        """Pauses prefetching when too many records are kept."""
        if self._kept() > MAX_KEPT:
            self._pause([place for place, held in self._held.items() if held.is_fetched and place not in missing])

    def _kept(self) -> int:
        parts = [records for held in self._held.values() for records, _ in held.kept]
        values_bytes = sum(len(value) for records in parts for value in records.control.values())
        return sum(len(records.offset) for records in parts) + values_bytes // _RECORD_BYTES

    def _poll(self, plan: ReadPlan, names: Names, missing: Mapping[Place, Range], wait_ms: int) -> list[_Run]:
        """Polls for messages, converts them to runs and frees them."""
        count = self._client.poll(self._messages, MAX_RECORDS, 0)
        if not count:  # librdkafka waits for the whole timeout if more messages are requested than arrive.
            wanted = sum(part.end - self._held[place].end for place, part in missing.items())
            count = self._client.poll(self._messages, min(wanted, MAX_RECORDS), wait_ms)
        got = self._messages[:count]
        try:
            return list(self._runs(got, plan, names, missing))
        finally:
            ffi_columns.destroy(got)

    def _runs(self, got: Addresses, plan: ReadPlan, names: Names, missing: Mapping[Place, Range]) -> Iterator[_Run]:
        named, _kept_alive = _named(plan.topic_by)
        runs = ffi_columns.read(got, named, self._room, self._columns)
        for begin, end in pairwise([*self._columns.begin[:runs].tolist(), len(got)]):
            message = Message.from_address(int(got[begin]))
            topic = self._client.topic_name(message.topic) if message.topic else ""
            place, broker = (topic, message.partition), self._client.broker(int(got[begin]))
            if message.err:
                yield from self._error(message, place, broker, missing)
            else:
                records = self._records(place, got[begin:end], slice(begin, end), plan, names)
                yield _Run(place, broker, records, int(records.offset[-1]) + 1)

    def _records(self, place: Place, got: Addresses, part: slice, plan: ReadPlan, names: Names) -> Records:
        columns = self._columns
        filled = (columns.offset, columns.timestamp_ms, columns.crc)
        offset, timestamp_ms, crc = (column[part].copy() for column in filled)
        topic, control = np.full(len(offset), NONE, dtype=np.int64), dict[int, bytes]()
        if place[0] == plan.control:
            values = (Message.from_address(address).value(MAX_CONTROL_BYTES + 1) for address in got.tolist())
            control = dict(enumerate(values))
        elif plan.topic_by != "topic":
            found = zip(columns.named[part].tolist(), columns.named_size[part].tolist(), strict=True)
            topic[:] = [names.code(ctypes.string_at(at, size)) if at else NONE for at, size in found]
        return Records(offset, timestamp_ms, crc, topic, control)

    def _error(self, message: Message, place: Place, broker: int, missing: Mapping[Place, Range]) -> Iterator[_Run]:
        code, text = message.err, message.value(_TEXT_BYTES).decode(errors="replace")
        wanted, held = missing.get(place), self._held.get(place)
        if held is None:
            self._errors.of_client(code, text)
        elif wanted is not None:
            yield _Run(place, broker, None, self._errors.of_partition(code, text, message.offset, wanted, held.end))
        if held is not None and self._errors.is_final(code) and message.offset >= held.end:
            self._stop(place)  # The fetch is retried when a plan needs this offset.


def _named(topic_by: str) -> tuple[ffi_columns.TopicNameSource, object]:
    """Returns where to find each event's pub/sub topic, and a buffer that the caller must keep alive."""
    if not topic_by.startswith("header:"):
        return ffi_columns.TopicNameSource(topic_by == "key", 0), None
    name = ctypes.create_string_buffer(topic_by.removeprefix("header:").encode())
    return ffi_columns.TopicNameSource(False, ctypes.addressof(name)), name
