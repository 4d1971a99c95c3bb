"""Records when the application got each event and what became of it, until its receipt is sent (docs/adr/0071).

Everything here is by the application's delivery number, `Event.sequence`. Ordinary events cost nothing each: a time or
a flag is stored only where it changes, and only an exception has an entry of its own.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.limits import MAX_COUNT
from totalorder.sequencer.wire.receipts import MAX_ATTEMPTS, MAX_ERROR_CHARS, Outcome
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.receipts.step_log import StepLog

Flags = npt.NDArray[np.bool_]
_PENDING = (Outcome.FAILED, Outcome.UNACKNOWLEDGED)


class _Entry(NamedTuple):
    """An event that was not simply handled at its first attempt. An acknowledgement replaces a pending outcome."""

    outcome: Outcome
    attempts: int = 1
    error: str = ""


_INFERRED = _Entry(Outcome.UNKNOWN, 0)
_FIRST_ATTEMPT = _Entry(Outcome.UNACKNOWLEDGED)


class Report(NamedTuple):
    """The columns of `Receipts` that the journal knows. `redelivered` covers only live deliveries."""

    delivered_ms: Ints
    redelivered: Flags
    outcome: Ints
    attempts: Ints
    error: Ints
    inferred: Flags
    errors: tuple[str, ...]


class DeliveryJournal:
    """The polling thread owns it, but handlers' threads may call the methods for attempts.

    Attributes:
        handled: The number through which `run` has finished every event. The position may not have followed yet.
        written: The highest number that was acknowledged in a transaction, which may or may not be committed.
    """

    def __init__(self, wall_clock: Callable[[], float]) -> None:
        self._wall_clock = wall_clock
        self.handled = self.written = 0
        self._taken_ms, self._started_ms = StepLog(), StepLog()
        """When each event was taken from the source, and when its concurrent handler started, or 0."""
        self._redelivered, self._filtered = StepLog(), StepLog()
        self._judged = self._passed = 0
        """The last event that the filter has judged, and the last one that has passed it."""
        self._entries: dict[int, _Entry] = {}
        self._running: dict[int, float] = {}
        """The start times of the events in a concurrent `run`'s window, in seconds."""
        self._window_from = 0
        """The first event of that `run`, or 0 if there is none."""
        self._forgotten = 0

    # --- delivery -----------------------------------------------------------------------------------------------------

    def note_taken(self, first: int) -> None:
        """Note that the events from this one on are delivered now."""
        self._taken_ms.set(first, int(self._wall_clock() * 1000))

    def note_tag(self, first: int, *, is_redelivered: bool) -> None:
        """Note the tag of the live events from this one on."""
        self._redelivered.set(first, is_redelivered)

    def note_passed(self, number: int) -> None:
        """Note that this event has passed the filter, which has dropped those since the last call."""
        self.note_filtered(number - 1)
        self._filtered.set(number, False)
        self._judged = self._passed = number

    def note_filtered(self, through: int) -> None:
        """Note that the filter has dropped the events after the last one that passed, up to this one."""
        if through > self._judged:
            self._filtered.set(self._judged + 1, True)
            self._judged = through

    def note_inferred(self, number: int) -> None:
        """Note that this event is skipped, because a previous process has finished it."""
        self._entries[number] = _INFERRED

    # --- attempts, in any thread --------------------------------------------------------------------------------------

    def note_start(self, number: int) -> None:
        """Note that the first attempt of a concurrent handler starts."""
        self._running[number] = self._wall_clock()

    def note_retry(self, number: int, attempt: int) -> None:
        """Note that the handler is called again."""
        self._update(number, outcome=Outcome.UNACKNOWLEDGED, attempts=min(attempt, MAX_ATTEMPTS))

    def note_failure(self, number: int, attempt: int, error: BaseException) -> None:
        """Note that an attempt has failed. Only the error's class is kept, because its message may hold user data."""
        name = type(error).__name__[:MAX_ERROR_CHARS] or "?"
        self._update(number, outcome=Outcome.FAILED, attempts=min(attempt, MAX_ATTEMPTS), error=name)

    def note_parked(self, number: int) -> None:
        """Note that the event's dead-letter record is written."""
        self._update(number, outcome=Outcome.PARKED)

    def _update(self, number: int, **fields: object) -> None:
        entry = self._entries.get(number, _FIRST_ATTEMPT)
        # After a commit with an unknown result, the receipt may be sent before `run` knows that it succeeded.
        if number > self._forgotten and entry.outcome is not Outcome.PARKED:
            self._entries[number] = entry._replace(**fields)  # type: ignore[arg-type]

    # --- a concurrent `run` -------------------------------------------------------------------------------------------

    def open_window(self, first: int) -> None:
        """Note that the events from this one on reach the application only when their handlers start."""
        self._window_from = self._window_from or first

    def note_prefix(self, events: Sequence[Event | Lost]) -> None:
        """Note that the finished prefix of the window has grown by these events."""
        take, started_ms = self._running.pop, self._started_ms
        for event in events:
            if (time_ms := int(take(event.sequence) * 1000)) != started_ms.last:
                started_ms.set(event.sequence, time_ms)
        self.handled = events[-1].sequence

    def note_finished_early(self, number: int) -> None:
        """Note that `run` ends, and that this event was finished while an earlier one was not."""
        self._update(number, outcome=Outcome.ACKNOWLEDGED)

    def close_window(self) -> None:
        """Note that `run` has ended with every event finished."""
        self._started_ms.set(self.handled + 1, 0)
        self._window_from = 0

    # --- receipts -----------------------------------------------------------------------------------------------------

    def finished_through(self, acknowledged: int) -> int:
        """Return the number through which the outcomes are final. Filtered events need no acknowledgement."""
        return max(acknowledged, self._judged) if acknowledged >= self._passed else acknowledged

    def end(self) -> int:
        """Make every outcome final. Returns the last number to report: no handler has started after it."""
        if not self._window_from:
            return MAX_COUNT
        last = max(self.handled, self._window_from - 1)
        self._started_ms.set(last + 1, 0)
        for last, started_s in sorted(self._running.copy().items()):
            self._started_ms.set(last, int(started_s * 1000))
            self._started_ms.set(last + 1, 0)
        return last

    def report(self, numbers: Ints, acknowledged: Ints | int) -> Report:
        """Return what is known of these events. Each is acknowledged if its number is at most `acknowledged`."""
        first, last = int(numbers.min()), int(numbers.max())
        is_run = last - first + 1 == len(numbers) and bool((numbers[1:] > numbers[:-1]).all())

        def read(log: StepLog) -> Ints | int:
            values = log.between(first, last)
            return values if is_run or isinstance(values, int) else values[numbers - first]

        report = Report(
            delivered_ms=np.full(len(numbers), read(self._taken_ms)),
            redelivered=np.full(len(numbers), read(self._redelivered), np.bool_),
            outcome=np.full(len(numbers), Outcome.ACKNOWLEDGED.value),
            attempts=np.ones(len(numbers), np.int64),
            error=np.zeros(len(numbers), np.int64),
            inferred=np.zeros(len(numbers), np.bool_),
            errors=("",),
        )
        started_ms = read(self._started_ms)
        if (is_pending := numbers > np.maximum(acknowledged, self.handled)).any():
            self._add_pending(report, numbers, is_pending, started_ms)
        if self._judged:
            is_filtered = np.full(len(numbers), read(self._filtered), np.bool_)
            report.outcome[is_filtered], report.attempts[is_filtered] = Outcome.FILTERED, 0
        if self._entries:
            report = self._with_entries(report, numbers, is_pending)

        if not isinstance(started_ms, int) or started_ms:
            np.copyto(report.delivered_ms, started_ms, where=(started_ms > 0) & (report.attempts > 0))
        return report

    def _add_pending(self, report: Report, numbers: Ints, is_pending: Flags, started_ms: Ints | int) -> None:
        report.outcome[is_pending] = Outcome.UNACKNOWLEDGED
        report.outcome[is_pending & (numbers <= self.written)] = Outcome.UNKNOWN
        if self._window_from:
            is_unstarted = is_pending & (numbers >= self._window_from) & (started_ms == 0)
            report.outcome[is_unstarted], report.attempts[is_unstarted] = Outcome.UNSTARTED, 0

    def _with_entries(self, report: Report, numbers: Ints, is_pending: Flags) -> Report:
        errors, entries = {"": 0}, self._entries
        if len(entries) < len(numbers):
            rows = np.flatnonzero(np.isin(numbers, list(entries))).tolist()
        else:
            rows = [row for row, number in enumerate(numbers.tolist()) if number in entries]

        for row in rows:
            entry = entries[numbers.item(row)]
            is_replaced = entry.outcome in _PENDING and not is_pending[row]
            report.outcome[row] = Outcome.ACKNOWLEDGED if is_replaced else entry.outcome
            report.attempts[row], report.inferred[row] = entry.attempts, entry is _INFERRED
            report.error[row] = errors.setdefault(entry.error, len(errors))
        return report._replace(errors=tuple(errors))

    def forget(self, through: int) -> None:
        """Free what is known of the events up to this one."""
        if through <= self._forgotten:
            return
        numbers, self._forgotten = range(self._forgotten + 1, through + 1), through
        for log in (self._taken_ms, self._started_ms, self._redelivered, self._filtered):
            log.forget(through)
        for number in numbers if len(numbers) <= len(self._entries) else list(self._entries):
            if number <= through:
                self._entries.pop(number, None)
