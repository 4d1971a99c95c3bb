"""What the manual guarantees to a service, stated over sets of events. It imports nothing from totalorder.

Events are numbered in the order of their publication. Their timestamps increase, so that is the total order.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple


class Violation(AssertionError):
    """The product broke a guarantee."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Violation(message)


class Published(NamedTuple):
    """An event. `is_wanted` is false if the service's filter rejects it."""

    topic: str
    partition: int
    offset: int
    key: str
    is_wanted: bool

    @property
    def location(self) -> str:
        return f"{self.topic}:{self.partition}:{self.offset}"


class Effect(NamedTuple):
    """The result of one handler call. With a store, it is a committed row."""

    number: int
    is_tagged: bool


class Observed(NamedTuple):
    """What one process did.

    Attributes:
        effects: In the order in which they took effect.
        parked: The events for which it wrote a dead letter.
        dead_letters: The events that are on the dead-letter topic afterwards.
        is_drained: Whether it finished everything that it had received before it closed.
        has_stamps: Whether the job ran all the time. Otherwise it may close before its stamps, and its receipts.
    """

    effects: list[Effect]
    parked: set[int]
    dead_letters: set[int]
    is_live: bool
    is_concurrent: bool
    is_killed: bool
    is_drained: bool
    has_stamps: bool


@dataclass
class Model:
    """The events that a service must, may and must not handle.

    Attributes:
        pending: The events that must still take effect or be parked.
        repeatable: The finished events that the service may handle again.
        uncommitted: The finished events that a saved position may not cover, so a rollback may repeat them.
        unstamped: The events that were finished in an outage of the job, and may not be confirmed yet.
        faults: The events that the current handler cannot handle.
        applied: How often the service has applied each event.
        reported: The applied events whose process could send its receipts.
        by_group: The events that the group's consumers have read.
        discarded: The events that a reset has skipped, or may have.
    """

    has_store: bool
    events: list[Published] = field(default_factory=list)
    pending: set[int] = field(default_factory=set)
    repeatable: set[int] = field(default_factory=set)
    uncommitted: set[int] = field(default_factory=set)
    unstamped: set[int] = field(default_factory=set)
    dead_letters: set[int] = field(default_factory=set)
    faults: dict[int, str] = field(default_factory=dict)

    applied: Counter[int] = field(default_factory=Counter)
    ever_parked: set[int] = field(default_factory=set)
    ever_bad: set[int] = field(default_factory=set)
    by_group: set[int] = field(default_factory=set)
    discarded: set[int] = field(default_factory=set)
    reported: set[int] = field(default_factory=set)

    def publish(self, event: Published, fault: str | None) -> None:
        number = len(self.events)
        self.events.append(event)
        if event.is_wanted:
            self.pending.add(number)
        if fault is not None:
            self.faults[number] = fault
            self.ever_bad.add(number)

    def of_new_replica(self, *, from_dump: bool) -> "Model":
        """Return the model of another id. It shares the handler's faults."""
        wanted = {number for number, event in enumerate(self.events) if event.is_wanted}
        return Model(
            has_store=True,
            events=list(self.events),
            pending=set(self.pending) if from_dump else wanted,
            repeatable=set(self.repeatable) if from_dump else set(),
            faults=self.faults,
            ever_bad=set(self.ever_bad),
        )

    def names(self, numbers: Iterable[int]) -> str:
        return ", ".join(f"{number} ({self.events[number].location})" for number in sorted(numbers)[:8])

    # --- a process ----------------------------------------------------------------------------------------------------

    def observe(self, process: Observed) -> None:
        """Check what a process did, and note what the next one may repeat."""
        if not process.is_live and not self.has_store:  # it resumes at the last stamped position
            self.repeatable |= self.unstamped
            self.uncommitted |= self.unstamped
            self.unstamped = set()

        self._observe_parking(process)
        self._observe_effects(process)
        applied = {effect.number for effect in process.effects}
        if self.has_store:
            both = applied & self.dead_letters
            require(not both, f"applied and still parked: {self.names(both)}")

        if not process.has_stamps:
            self.unstamped |= applied | process.parked
        elif process.is_drained:
            self.unstamped = set()
        if process.has_stamps and not process.is_killed:
            self.reported |= applied
        self.uncommitted = self._unsaved(self.uncommitted, applied | process.parked, process)
        if not self.has_store:
            self.repeatable = self._unsaved(self.repeatable, applied | process.parked, process)
        else:  # a kill can come between a dead letter and its commit
            self.repeatable = set() if process.is_drained else self.repeatable - applied - process.parked
            self.repeatable |= process.parked if process.is_killed else set()

    def _observe_parking(self, process: Observed) -> None:
        good = {number for number in process.parked if self.faults.get(number) not in ("fails", "fails once")}
        require(not good, f"parked although the handler accepts it: {self.names(good)}")
        finished = process.parked - self.pending - self.repeatable
        require(not finished, f"parked although it was finished: {self.names(finished)}")

        self.pending -= process.parked
        self.pending |= (self.dead_letters | process.parked) - process.dead_letters
        self.dead_letters = set(process.dead_letters)
        self.ever_parked |= process.parked

    def _observe_effects(self, process: Observed) -> None:
        newest: dict[str | None, int] = {}
        for number, is_tagged in process.effects:
            name = self.names([number])
            require(number in self.pending or number in self.repeatable, f"repeated or unwanted: {name}")
            require(is_tagged or not self.applied[number], f"repeated without the tag: {name}")

            key = self.events[number].key if process.is_concurrent else None
            passed = [at for at in self.pending if at < number and key in (None, self.events[at].key)]
            require(not passed, f"lost or overtaken: {self.names(passed)}, by {name}")
            require(newest.get(key, -1) < number, f"out of order within one process: {name}")

            newest[key] = number
            self.pending.discard(number)
            self.applied[number] += 1

    def _unsaved(self, before: set[int], finished: set[int], process: Observed) -> set[int]:
        """Return the finished events that may lie after the position which the process has left."""
        if process.is_killed:
            return before | finished
        if process.is_drained:
            return set()
        if not process.is_concurrent:
            return {number for number in before if number > max(finished, default=-1)}

        gap = min(self.pending | (before - finished), default=len(self.events))
        return {number for number in before | finished if number >= gap}

    # --- the operator -------------------------------------------------------------------------------------------------

    def skip(self, number: int) -> None:
        self.pending.discard(number)
        self.repeatable.discard(number)
        self.uncommitted.add(number)
        self.discarded.add(number)

    def reset(self, first: int) -> None:
        """Move the service, so that it continues with event number `first`."""
        later = {number for number in range(first, len(self.events)) if self.events[number].is_wanted}
        gap = min(self.pending, default=len(self.events))
        saved = {number for number in later if number < gap and self.applied[number]} - self.uncommitted - self.by_group

        skipped = {number for number in self.pending | self.repeatable if number < first}
        self.pending -= skipped
        self.repeatable -= skipped
        self.discarded |= skipped | {number for number in self.uncommitted if number < first}
        self.uncommitted |= skipped
        self.unstamped = set()

        if saved or (first == 0 and gap > 0 and not self.uncommitted and self.applied[gap - 1]):  # certainly backward
            self.pending |= later
        elif first <= gap:  # the direction depends on how far the position was saved
            self.repeatable |= later - self.pending
            self.uncommitted |= later - self.pending

    def consume(self, numbers: Collection[int]) -> None:
        """Check the events that the group's consumers read from its offsets."""
        wanted = {number for number in numbers if self.events[number].is_wanted}
        repeated = wanted - self.pending - self.uncommitted - self.repeatable
        require(not repeated, f"a rollback repeats: {self.names(repeated)}")

        self.pending -= wanted
        self.repeatable -= wanted
        self.uncommitted -= wanted
        self.by_group |= set(numbers)

    def check_commits(self, offsets: dict[tuple[str, int], int]) -> None:
        """Check the group's offsets after a process has committed them."""
        events = {number: self.events[number] for number in self.pending}
        passed = [number for number, event in events.items() if event.offset < offsets.get(event[:2], 0)]
        require(not passed, f"the group's offsets pass unfinished events: {self.names(passed)}")

    # --- receipts -----------------------------------------------------------------------------------------------------

    def check_receipts(self, receipts: Collection[tuple[int, str | None]]) -> None:
        """Check the receipts, each an event's number and its outcome, after the service has caught up and closed."""
        unwanted = {number for number, event in enumerate(self.events) if not event.is_wanted}
        applied = {number for number, count in self.applied.items() if count}
        allowed = {
            "acknowledged": applied,
            "finished": applied,
            "parked": self.ever_parked,
            "failed": self.ever_bad,
            "filtered": unwanted | self.by_group,
            "skipped": self.discarded | unwanted | self.by_group,
        }
        for outcome, numbers in allowed.items():
            wrong = {number for number, given in receipts if given == outcome} - numbers
            require(not wrong, f"wrong receipt: {outcome} for {self.names(wrong)}")

        missing = (applied | self.ever_parked) - {number for number, _ in receipts}
        require(not missing, f"no receipt: {self.names(missing)}")
        counts = Counter(number for number, outcome in receipts if outcome == "acknowledged")
        require(not counts - self.applied, f"more acknowledgements than effects: {self.names(counts - self.applied)}")
        unreported = self.reported - counts.keys()
        require(not unreported, f"applied, but no receipt is acknowledged: {self.names(unreported)}")
