"""Appends offset samples to the slice log, and keeps up with what other samplers append."""

import math
import time
from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from threading import Condition, Thread

import structlog

from totalorder.errors import Error, EventsLost, StateError
from totalorder.kafka.log.shared import LogRecord, SharedLog, Stopped
from totalorder.sequencer.slice_author import Sample, SliceAuthor
from totalorder.sequencer.wire.slices.log import SliceLog, find_key
from totalorder.sequencer.wire.slices.records import Ints, LatePartition, Layout
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.by_time.lookups import KafkaTimeClient
from totalorder.streaming.source.sampling.division import SampleDivider
from totalorder.streaming.source.sampling.log_marks import LogMarks
from totalorder.streaming.source.sampling.policy import Mark, OffsetSample

NEW_LOG = "Start the job again, and it starts a new slice log after its last batch"

_MAX_WAITING = 2_000
"""The most samples that wait while Kafka accepts no writes. Older ones are dropped, which merges their slices."""
_MAX_RECENT = 8_192
"""How many of the newest records are kept, so that the job need not fetch its own records."""
_MAX_RECENT_BYTES = 32 << 20
_LAYOUT_EACH_S = 0.05
"""The least time between two attempts to change the layout."""
_NOTABLE_MS = 1_000
_WARN_AGAIN_S = 10.0
_STOP_S = 10.0


def clock_ms() -> int:
    """Returns this machine's time."""
    return time.time_ns() // 1_000_000


def log_truncated(topic: str, *, is_there: bool) -> StateError:
    """Returns the error for a slice log that no longer has the records that a running process has seen."""
    did = "truncated or recreated" if is_there else "deleted"
    return StateError(f"Slice log was {did} while the job was running: {topic}", remedy=NEW_LOG)


class SliceWriter:
    """One sampler's end of the slice log. A thread appends the samples that it is given, and heartbeats between them.

    A standby's writer only follows the log while another sampler writes. It becomes active when the log has been silent
    for two heartbeats and a little more, and passive again as soon as it sees a record that is not its own.

    Attributes:
        changed: Guards the writer's state, and is notified when the log grows or the writer fails.
        is_active: Whether the writer appends. It is always true in the job.
        advanced_ms: A time that is not before the log's newest slice with records.
    """

    def __init__(
        self,
        log: SharedLog,
        topic: str,
        lookups: KafkaTimeClient,
        *,
        standby_delay_s: float | None = None,
        is_interim: bool = False,
    ) -> None:
        """The writer takes over `log`, and `lookups`, with which it divides large samples.

        `standby_delay_s` makes it a standby that waits this much longer than two heartbeats. An interim writer marks
        its records as a standby's, but never becomes passive.
        """
        self._lookups, self._divide = lookups, SampleDivider(lookups)
        self._kafka, self._topic, self._standby_delay_s = log, topic, standby_delay_s
        self._author = SliceAuthor(is_standby=is_interim or standby_delay_s is not None)
        self._log = SliceLog()
        self._marks = LogMarks(self._log)
        self._sampled: OffsetSample | None = None
        """The newest sample, whose leader epochs go into key records. The sampler's thread writes it."""
        self.changed = Condition()
        self._work = Condition()
        self._waiting: deque[Sample] = deque(maxlen=_MAX_WAITING)
        self._newest: Sample | None = None
        self._recent: deque[LogRecord] = deque()
        self._recent_bytes = 0
        self._least_time_ms = self.advanced_ms = 0
        self._heard_s = self._layout_s = -math.inf
        self._warned_s: dict[str, float] = {}
        self._failure: Error | None = None
        self.is_active, self.is_stopping = standby_delay_s is None, False
        self._thread = Thread(target=self._run, name="totalorder-slices", daemon=True)

    # --- called from other threads ------------------------------------------------------------------------------------

    def open(self, first: int, end: int) -> None:
        """Reads the log, which has the offsets from `first` to `end`, from its newest key record on."""
        key = find_key(self._kafka.read, first, end)
        self.advanced_ms = 0 if key is None else key.time_ms
        self._take(self._kafka.read(key.at, end) if key is not None else ())
        self._log.next_offset, self._heard_s = end, time.monotonic()

    def start(self) -> None:
        """Starts the thread. Call `open` first."""
        self._thread.start()

    def stop(self) -> None:
        """Stops the thread and closes the connections."""
        with self._work:
            self.is_stopping = True
            self._work.notify()
        if self._thread.is_alive():
            self._thread.join(_STOP_S)
        else:
            self._kafka.close()

    def want(self, layout: Layout, starts: Ints, least_time_ms: int, late: Sequence[LatePartition] = ()) -> None:
        """Sets the job's layout. Partitions that are new to the log begin at `starts`, and a new log at the time."""
        with self.changed:
            self._author.want(layout, starts, late)
            self._least_time_ms = least_time_ms
        with self._work:
            self._work.notify()

    def on_sample(self, sample: OffsetSample) -> None:
        """Queues an offset sample, unless it equals the previous one."""
        newest, self._sampled = self._newest, sample
        if newest is None or newest.ends is not sample.ends or newest.sources is not sample.sources:
            with self._work:
                self._newest = Sample(sample.sources, sample.ends, clock_ms())
                self._waiting.append(self._newest)
                self._work.notify()

    def raise_failure(self) -> None:
        """Raises the error that stopped the thread, if any."""
        if self._failure is not None:
            raise self._failure

    @property
    def end(self) -> int:
        """The offset after the newest record that the writer has seen."""
        return self._log.next_offset

    @property
    def key_offset(self) -> int:
        """The offset of the newest key record, or -1."""
        return self._log.key_offset

    @property
    def layout(self) -> Layout | None:
        """The log's newest layout."""
        return self._log.layout

    def ends(self) -> dict[Source, int]:
        """Returns the highest end offset that the log has for each partition."""
        with self.changed:
            layout = self._log.layout
            return {} if layout is None else dict(zip(layout.sources, self._log.ends.tolist(), strict=True))

    def marks(self, incarnation: int | None = None) -> dict[Source, Mark]:
        """Returns the log's end offsets with their leader epochs. See `LogMarks.marks`."""
        with self.changed:
            return self._marks.marks(incarnation)

    def lead(self, layout: Layout | None, begins: Ints) -> Ints | None:
        """Returns how many offsets the log has after `begins` in each place, or None if it has another layout."""
        with self.changed:
            return (self._log.ends - begins).clip(0) if self._log.layout == layout else None

    def recent(self, begin: int, end: int) -> list[LogRecord] | None:
        """Returns the records in a range of offsets below `self.end`, or None if they are no longer in memory."""
        with self.changed:
            if not self._recent or begin < self._recent[0][0]:
                return None
            newest_first = islice(reversed(self._recent), max(0, self._log.next_offset - begin))
            return [record for record in newest_first if begin <= record[0] < end][::-1]

    # --- the thread ---------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not self.is_stopping:
                if self.is_active:
                    self._append(self._next_records())
                else:
                    self._follow()
        except Stopped:
            pass
        except EventsLost:
            self._failure = log_truncated(self._topic, is_there=True)
        except Error as error:
            self._failure = error
        except Exception as error:
            structlog.get_logger().exception("writing the slice log failed")
            self._failure = Error(f"Writing the slice log failed: {type(error).__name__}: {error}")
        finally:
            self._kafka.close()
            self._lookups.close()
            with self.changed:
                self.changed.notify_all()

    def _follow(self) -> None:
        assert self._standby_delay_s is not None
        records, layout = self._kafka.follow(self._log.next_offset), self._log.layout
        if records:
            self._take(records)
            self._heard_s = time.monotonic()
        elif layout is not None:
            self.is_active = time.monotonic() - self._heard_s > 2 * layout.heartbeat_ms / 1000 + self._standby_delay_s

    def _next_records(self) -> list[bytes]:
        """Waits for samples or for the time of the next heartbeat, and returns the records to append."""
        layout = self._log.layout
        heartbeat_s = math.inf if layout is None else self._heard_s + layout.heartbeat_ms / 1000
        with self.changed:
            is_layout_due = self._author.is_layout_due(self._log)
        with self._work:
            until_s = min(heartbeat_s, self._layout_s if is_layout_due else time.monotonic() + _LAYOUT_EACH_S)
            if (is_layout_due or not self._waiting) and not self.is_stopping:
                self._work.wait(max(0.0, until_s - time.monotonic()))
        with self.changed:
            # Under the old layout, a sample would lose its new partitions, and their events would follow their effects.
            samples = [] if self._author.is_layout_due(self._log) else self._take_waiting()

        # This may wait for lookups, so it holds no lock. Only this thread changes the log and the author's clock.
        records = self._sample_records(samples, is_heartbeat_due=time.monotonic() >= heartbeat_s)
        with self.changed:
            return self._with_key(records)

    def _take_waiting(self) -> list[Sample]:
        with self._work:
            samples = list(self._waiting)
            self._waiting.clear()
        return samples

    def _sample_records(self, samples: list[Sample], *, is_heartbeat_due: bool) -> list[bytes]:
        author, log, now_ms = self._author, self._log, clock_ms()
        if (behind_ms := author.keep_up(log.time_ms, now_ms)) >= _NOTABLE_MS:
            self._warn("this machine's clock is behind the slice log", behind_ms=behind_ms)
        records = author.samples(log, samples, self._divide)
        if not records and is_heartbeat_due:
            records.append(author.heartbeat(now_ms))
        return records

    def _with_key(self, records: list[bytes]) -> list[bytes]:
        author, log, sampled = self._author, self._log, self._sampled
        is_key_due = self._marks.is_key_due(sampled)
        if author.is_layout_due(log):
            if time.monotonic() < self._layout_s and not is_key_due:
                return records
            self._layout_s = time.monotonic() + _LAYOUT_EACH_S
        key = author.key(log, self._least_time_ms, is_due=is_key_due, epochs_of=partial(self._marks.epochs, sampled))
        return records if key is None else [key, *records]

    def _append(self, values: Sequence[bytes]) -> None:
        """Appends records and reads the log through them. If they are all that is new, no fetch is needed."""
        if not values:
            return
        first, layout = self._log.next_offset, self._log.layout
        self._heard_s = time.monotonic()
        end = self._kafka.append(values)
        if end - len(values) < first:
            raise log_truncated(self._topic, is_there=True)
        if end - len(values) == first:
            self._take(enumerate(values, first))
        else:
            self._take(self._kafka.read(first, end))
            self.is_active, self._heard_s = self._standby_delay_s is None, time.monotonic()
        if self._log.layout is not layout and self._newest is not None:
            with self._work:  # The newest sample may cover partitions that the log had no place for.
                self._waiting.append(self._newest)

    def _take(self, records: Iterable[LogRecord]) -> None:
        invalid = self._log.invalid
        for offset, value in records:
            with self.changed:
                if (piece := self._marks.add(offset, value)) is not None and piece.size:
                    self.advanced_ms = piece.time_ms
                self._remember((offset, value))
        with self.changed:
            self.changed.notify_all()
        if self._log.invalid > invalid and self._log.last_invalid is not None:
            offset, error = self._log.last_invalid
            self._warn("slice log record ignored", offset=offset, reason=error.what, remedy=error.remedy)

    def _remember(self, record: LogRecord) -> None:
        self._recent.append(record)
        self._recent_bytes += len(record[1] or b"")
        while len(self._recent) > _MAX_RECENT or self._recent_bytes > _MAX_RECENT_BYTES:
            self._recent_bytes -= len(self._recent.popleft()[1] or b"")

    def _warn(self, what: str, **more: object) -> None:
        if time.monotonic() - self._warned_s.get(what, -math.inf) >= _WARN_AGAIN_S:
            self._warned_s[what] = time.monotonic()
            structlog.get_logger().warning(what, topic=self._topic, **more)
