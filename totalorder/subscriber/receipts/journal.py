"""Records when the application got each event and what became of it, until its receipt is sent (docs/adr/0071).

Everything here is by the application's delivery number, `Event.sequence`. Ordinary events cost nothing each: a time or
a flag is stored only where it changes, and only an exception has an entry of its own.
"""

from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.limits import MAX_COUNT
from totalorder.sequencer.wire.receipts import MAX_ATTEMPTS, MAX_ERROR_CHARS, NO_DIGEST, REJECTED, Outcome
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.receipts.digest_log import DigestLog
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
    """What is known of consecutive events. Each field has a value for each of them, or one value for all.

    The fields are those of `Receipts`, but `redelivered` covers only live deliveries, and `errors` has the class names
    of the rows that have one.
    """

    delivered_ms: Ints | int
    redelivered: Ints | int = 0
    outcome: Ints | int = Outcome.ACKNOWLEDGED
    attempts: Ints | int = 1
    inferred: Ints | int = 0
    errors: Mapping[int, str] = MappingProxyType({})
    digest: Ints | int = NO_DIGEST
    digest_sum: Ints | int = NO_DIGEST


class DeliveryJournal:
    """The polling thread owns it, but handlers' threads may call the methods for attempts.

    Attributes:
        handled: The number through which `run` has finished every event. The position may not have followed yet.
        written: The highest number that was acknowledged in a transaction, which may or may not be committed.
    """

    def __init__(self, wall_clock: Callable[[], float]) -> None:
        self._wall_clock = wall_clock
        self.handled = self.written = 0

        self._taken_ms = StepLog()
        """When each event was taken from the source."""
        self._started_ms = StepLog()
        """When its concurrent handler started, or 0."""
        self._redelivered = StepLog()
        self._filtered = StepLog()
        self._judged = self._passed = 0
        """The last event that the filter has judged, and the last one that has passed it."""

        self._entries: dict[int, _Entry] = {}
        self._running: dict[int, float] = {}
        """The start times of the events in a concurrent `run`'s window, in seconds."""
        self._window_from = 0
        """The first event of that `run`, or 0 if there is none."""
        self._pending_from = MAX_COUNT
        """After `end`, the first event that is not finished."""
        self._finished_early: set[int] = set()
        """The later events that are finished nevertheless."""
        self._digests = DigestLog()
        self._forgotten = 0

    # --- delivery -----------------------------------------------------------------------------------------------------

    def note_taken(self, first: int) -> None:
        """Note that the events from this one on are delivered now."""
        self._taken_ms.set(first, int(self._wall_clock() * 1000))

    def note_tag(self, first: int, *, is_redelivered: bool) -> None:
        """Note the tag of the live events from this one on."""
        self._redelivered.set(first, int(is_redelivered))

    def note_passed(self, number: int) -> None:
        """Note that this event has passed the filter, which has dropped those since the last call."""
        self.note_filtered(number - 1)
        self._filtered.set(number, 0)
        self._judged = self._passed = number

    def note_filtered(self, through: int) -> None:
        """Note that the filter has dropped the events after the last one that passed, up to this one."""
        if through > self._judged:
            self._filtered.set(self._judged + 1, 1)
            self._judged = through

    def note_inferred(self, number: int) -> None:
        """Note that this event is skipped, because a previous process has finished it."""
        self._entries[number] = _INFERRED

    def note_digests(self, numbers: Iterable[int], digests: "array[int]", *, before: int) -> None:
        """Note that a service has committed these events. Call it before they are finished.

        Args:
            numbers: Their delivery numbers, in ascending order.
            digests: An `array("I")` with the replica's running sum of digests after each of them, modulo 2**32.
            before: The sum before the first one.
        """
        self._digests.add(numbers, digests, before)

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

    def note_rejected(self, number: int, kind: str) -> None:
        """Note that a service has rejected the event, and committed that."""
        self._update(number, outcome=Outcome.ACKNOWLEDGED, error=f"{REJECTED}{ascii(kind)[1:-1]}"[:MAX_ERROR_CHARS])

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
        numbers = [event.sequence for event in events]
        times_ms = (np.fromiter(map(self._running.pop, numbers), float, len(numbers)) * 1000).astype(np.int64)
        for at in (0, *(np.flatnonzero(times_ms[1:] != times_ms[:-1]) + 1).tolist()):
            self._started_ms.set(numbers[at], times_ms.item(at))
        self.handled = numbers[-1]

    def note_finished_early(self, number: int) -> None:
        """Note that `run` ends, and that this event was finished while an earlier one was not."""
        self._update(number, outcome=Outcome.ACKNOWLEDGED)
        self._finished_early.add(number)

    def close_window(self) -> None:
        """Note that `run` has ended with every event finished."""
        self._started_ms.set(self.handled + 1, 0)
        self._window_from = 0

    # --- receipts -----------------------------------------------------------------------------------------------------

    def finished_through(self, acknowledged: int) -> int:
        """Return the number through which the outcomes are final. Filtered events need no acknowledgement."""
        return max(acknowledged, self._judged) if acknowledged >= self._passed else acknowledged

    def end(self, acknowledged: int) -> int:
        """Make every outcome final. Returns the last number to report: no handler has started after it."""
        self._pending_from = min(self._pending_from, max(acknowledged, self.handled) + 1)
        if not self._window_from:
            return MAX_COUNT
        last = max(self.handled, self._window_from - 1)
        self._started_ms.set(last + 1, 0)
        for last, started_s in sorted(self._running.copy().items()):
            self._started_ms.set(last, int(started_s * 1000))
            self._started_ms.set(last + 1, 0)
        return max(last, self.finished_through(acknowledged))

    def report(self, first: int, last: int) -> Report:
        """Return what is known of these events, whose outcomes must be final."""
        report = Report(self._taken_ms.between(first, last), self._redelivered.between(first, last))
        started_ms = self._started_ms.between(first, last)
        is_filtered = self._filtered.between(first, last)
        if last >= self._pending_from:
            report = self._with_pending(report, np.arange(first, last + 1), started_ms)
        if _is_any(is_filtered):
            report = _with_undelivered(report, is_filtered, Outcome.FILTERED)
        if self._entries:
            report = self._with_entries(report, range(first, last + 1))
        if self._digests:
            digests, sums = self._digests.between(first, last)
            report = report._replace(digest=digests, digest_sum=sums)

        if _is_any(started_ms):
            is_started = (started_ms > 0) & (report.attempts > 0)
            report = report._replace(delivered_ms=np.where(is_started, started_ms, report.delivered_ms))
        return report

    def _with_pending(self, report: Report, numbers: Ints, started_ms: Ints | int) -> Report:
        is_pending = numbers >= self._pending_from
        pending = np.where(numbers <= self.written, Outcome.UNKNOWN, Outcome.UNACKNOWLEDGED)
        report = report._replace(outcome=np.where(is_pending, pending, report.outcome))
        if not self._window_from:
            return report
        is_unstarted = is_pending & (numbers >= self._window_from) & (started_ms == 0)
        return _with_undelivered(report, is_unstarted, Outcome.UNSTARTED)

    def _with_entries(self, report: Report, numbers: range) -> Report:
        if not (found := self._entries_in(numbers)):
            return report
        outcome, attempts, inferred = (np.full(len(numbers), each) for each in (report.outcome, report.attempts, 0))
        errors = {}
        for number in found:
            entry = self._entries[number]
            row = number - numbers.start
            outcome[row] = self._final(entry.outcome, number)
            attempts[row] = entry.attempts
            inferred[row] = entry is _INFERRED
            if entry.error:
                errors[row] = entry.error
        return report._replace(outcome=outcome, attempts=attempts, inferred=inferred, errors=errors)

    def _final(self, outcome: Outcome, number: int) -> Outcome:
        if number < self._pending_from or number in self._finished_early:
            return Outcome.ACKNOWLEDGED if outcome in _PENDING else outcome
        return Outcome.FAILED if outcome is Outcome.PARKED else outcome  # its parking is not known to be committed

    def _entries_in(self, numbers: range) -> list[int]:
        entries = self._entries
        if len(numbers) <= len(entries):
            return [number for number in numbers if number in entries]
        return [number for number in list(entries) if number in numbers]  # a handler's thread may add one

    def forget(self, through: int) -> None:
        """Free what is known of the events up to this one."""
        if through <= self._forgotten:
            return
        numbers = range(self._forgotten + 1, through + 1)
        self._forgotten = through
        for log in (self._taken_ms, self._started_ms, self._redelivered, self._filtered, self._digests):
            log.forget(through)
        for number in self._entries_in(numbers):
            del self._entries[number]


def _is_any(values: Ints | int) -> bool:
    return not isinstance(values, int) or values != 0


def _with_undelivered(report: Report, rows: Flags | Ints | int, outcome: Outcome) -> Report:
    return report._replace(outcome=np.where(rows, outcome, report.outcome), attempts=np.where(rows, 0, report.attempts))
