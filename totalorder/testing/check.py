"""`check_handler`: compares replicas of a handler that get the same events under different schedules."""

import warnings
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import fields, replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from totalorder.errors import Error, HandlerFailed, SettingsError
from totalorder.subscriber.event import Event
from totalorder.subscriber.handlers.policy import Retry
from totalorder.subscriber.positions.store import PositionStore
from totalorder.testing.databases import sqlite_rows
from totalorder.testing.processes import ProcessFailed, call_with_hash_seeds, is_child
from totalorder.testing.replica import Handling, Outcome
from totalorder.testing.schedules import Schedule, fewest

if TYPE_CHECKING:
    from totalorder.service.service import Service
    from totalorder.testing.service_replica import ServiceCopies

_MAX_SHOWN, _MAX_CHARS = 10, 200
_NOT_DETERMINISTIC = (
    "Make the handler's writes depend only on the event and the database: not on the time, random numbers, the "
    "event's tag or sequence, or variables that outlive a transaction"
)
_CLOCKS = {"event": "showed each event's timestamp", "later": "was over a century ahead"}
_MAX_HASH_SEED = 2**32 - 1
_MORE_HASH_SEEDS = range(101, 109)


class ReplicasDiffer(Error):
    """A schedule has given another result than handling the events one at a time.

    Attributes:
        seed: The seed of that schedule, or the hash seed.
        events: The fewest events that show the difference. No single one can be left out. For a hash seed, all events.
    """

    seed: int
    events: list[Event]


type _Subject = Handling | ServiceCopies
"""A handler of `run` or a Service, with its events."""


def check_handler(
    handler: "Service | Callable[[Any, Any], object]",
    events: Iterable[Event],
    *,
    store: Callable[[Path], PositionStore] | None = None,
    state: Callable[[Path], object] | None = None,
    keys: Callable[[Any], Iterable[Hashable] | None] | None = None,
    concurrency: int | None = None,
    deserializer: Callable[[Event], Any] | None = None,
    retry: Retry | None = None,
    park: bool = False,
    seeds: Iterable[int] = range(8),
    hash_seeds: Iterable[int] = range(1, 5),
) -> None:
    """Check that replicas of a service end with the same state, however they handle these events.

    Each seed chooses a batch limit, two crashes and, with `keys` or `concurrency`, an order of commits that the keys
    allow. It also moves the handler's clock. In the SQLite file, it reverses unordered results and skips generated ids.
    The real `run` then handles the events in a MemoryDomain. The resulting state and the parked events must equal those
    of one handler without any of that. docs/reference/testing.md lists what the check cannot vary.

    For a Service, write `check_handler(service, events)`. Copies of it run on temporary SQLite files, under its newest
    rules, and never use its database or brokers. They get each event as a request, and then fire the timers that are
    left. Their rows, results, timers and outputs must be equal. Only `state` and the seeds apply to a Service.

    Args:
        handler: A Service, or the function or coroutine function that a subscriber passes to `run`.
        events: Events from `make_event`, in their total order. Let them share rows, and include refused operations.
        store: Creates the empty tables in a SQLite file with the given path, and returns a position store for it. It is
            called for each replica. With `state`, it may prepare any other empty database instead.
        state: Returns the value to compare, given the same path. By default, that is the rows of the file's tables.
        keys: As for `run`.
        concurrency: As for `run`. Every number has the same effect.
        deserializer: As for Subscriber.
        retry: As for `run`.
        park: Whether the service parks the events that fail.
        seeds: The seeds of the schedules.
        hash_seeds: For each of these values of PYTHONHASHSEED, a new process imports the handler's module and runs a
            replica. If that is impossible, or the database is not the SQLite file, it warns. `()` starts no process.

    Raises:
        ReplicasDiffer: A schedule has another result. The message has its seed, and the fewest events that show it.
        HandlerFailed: The handler fails even with one event at a time, or it parks every event. A Service's
            handler has a bug, which is the error's cause, or the Service rejects every event.
        SettingsError: There is nothing to compare, because there are no events, seeds or rows.
    """
    service: _Subject
    prepare = None
    if not callable(handler):
        if park or any(each is not None for each in (store, keys, concurrency, deserializer, retry)):
            raise SettingsError("These arguments do not apply to a Service", remedy="Pass only state and the seeds")
        from totalorder.testing.service_replica import Blueprint, ServiceCopies, prevent_starts  # needs SQLAlchemy

        service = ServiceCopies(blueprint=Blueprint.of(handler), events=_checked(events), state=state or sqlite_rows)
        prepare = prevent_starts
    elif store is None:
        raise SettingsError("Missing argument: store", remedy="Pass it, or pass the Service instead of its handler")
    else:
        service = Handling(
            handler=handler,
            events=_checked(events),
            store=store,
            state=state or sqlite_rows,
            keys=keys,
            deserializer=deserializer,
            retry=retry,
            parks=park,
        )
    if not (seeds := list(seeds)):
        raise SettingsError("There is nothing to compare: seeds is empty", remedy="Pass some, such as range(8)")

    hash_seeds = list(hash_seeds)
    if not all(type(seed) is int and 0 <= seed <= _MAX_HASH_SEED for seed in hash_seeds):
        raise SettingsError(f"Invalid hash_seeds: {hash_seeds!r:.100}", remedy="Pass integers from 0 to 2**32 - 1")

    comparison = _Comparison(service)
    indexes = list(range(len(service.events)))
    reference = comparison.reference(tuple(indexes))
    if reference.parked == indexes:
        raise HandlerFailed(
            f"The handler parks every event, the first after {reference.first_error}",
            remedy="Fix that error, or add events that the handler applies",
        )
    if reference.first_error is not None and not reference.parked:
        raise HandlerFailed(
            f"The service rejects every event, for example with {reference.first_error}",
            remedy="Add events that it applies",
        )
    if reference.state == [] and state is None:
        raise SettingsError(
            "There is nothing to compare: the events have left no rows in the SQLite file",
            remedy="Make `store` use the path that it is given, or pass `state`",
        )
    for seed in seeds:
        schedule = Schedule.drawn(seed, len(indexes), is_concurrent=keys is not None or concurrency is not None)
        if comparison.differs(indexes, schedule):
            raise comparison.explain(seed, indexes, schedule)

    if hash_seeds and not is_child():
        try:
            _check_hash_seeds(service, reference, hash_seeds, prepare)
        except ProcessFailed as error:
            remedy = "Define the handler and its helpers in a module, or pass hash_seeds=()"
            warnings.warn(f"check_handler has not varied the hash seed: {error}. {remedy}", stacklevel=2)


def _check_hash_seeds(
    service: _Subject, reference: Outcome, seeds: list[int], prepare: Callable[[], None] | None
) -> None:
    """Raise ReplicasDiffer if new processes disagree.

    They are compared with each other, because they lack whatever the test has patched in this process.
    """
    if not reference.is_in_file:  # without the test's settings, a new process could reach a real database
        raise ProcessFailed("new processes run only with a store in the SQLite file")
    run = partial(_outcome, service, range(len(service.events)), Schedule())
    outcomes = dict(zip(seeds, call_with_hash_seeds(run, seeds, prepare), strict=True))
    if all(_agree(outcome, reference) for outcome in outcomes.values()):
        return

    first = outcomes[seeds[0]]
    if all(_agree(outcome, first) for outcome in outcomes.values()):  # that may be chance
        outcomes |= zip(_MORE_HASH_SEEDS, call_with_hash_seeds(run, _MORE_HASH_SEEDS, prepare), strict=True)
    for seed, outcome in outcomes.items():
        if not _agree(outcome, first):
            lines = [f"Replicas differ with PYTHONHASHSEED={seeds[0]} and {seed}:", *_differences(first, outcome)]
            remedy = "Use hashlib instead of hash(), and sort a set before you iterate over it or take from it"
            raise _differ(lines, remedy, seed, list(service.events))
    raise ProcessFailed(first if isinstance(first, str) else "new processes agree, but not with this one")


def _outcome(service: _Subject, indexes: Sequence[int], schedule: Schedule) -> Outcome | str:
    """Return the outcome of handling these events, or the handler's failure."""
    try:
        return service.run(indexes, schedule)
    except HandlerFailed as error:
        return error.what


def _agree(one: Outcome | str, other: Outcome | str) -> bool:
    if isinstance(one, str) or isinstance(other, str):
        return isinstance(one, str) and isinstance(other, str)
    return one.agrees_with(other)


def _differ(lines: list[str], remedy: str, seed: int, events: list[Event]) -> ReplicasDiffer:
    error = ReplicasDiffer("\n".join(lines).removesuffix("."), remedy=remedy)
    error.seed = seed
    error.events = events
    return error


def _checked(events: Iterable[Event]) -> list[Event]:
    listed = list(events)
    if not listed or not all(isinstance(event, Event) for event in listed):
        raise SettingsError(f"events is not a list of events: {listed!r:.100}", remedy="Make them with make_event()")
    return listed


class _Comparison:
    """It remembers the last difference, because a handler that is not deterministic may not show it again."""

    def __init__(self, service: _Subject) -> None:
        self._service = service
        self.reference = cache(lambda indexes: service.run(indexes, Schedule()))
        self._found: tuple[Outcome, Outcome | str]

    def differs(self, indexes: Sequence[int], schedule: Schedule) -> bool:
        try:
            expected = self.reference(tuple(indexes))
        except HandlerFailed:  # an event needs one that was left out
            return False

        found = _outcome(self._service, indexes, schedule)
        if _agree(found, expected):
            return False
        self._found = expected, found
        return True

    def explain(self, seed: int, indexes: list[int], schedule: Schedule) -> ReplicasDiffer:
        for field in fields(Schedule):
            simpler = replace(schedule, **{field.name: getattr(Schedule(), field.name)})
            if simpler != schedule and self.differs(indexes, simpler):
                schedule = simpler
        indexes = fewest(indexes, lambda some: self.differs(some, schedule))

        events = [self._service.events[index] for index in indexes]
        lines = [f"Replicas differ with seed {seed}. These events show it:"]
        lines += [f"  events[{index}]: {_described(event)}" for index, event in zip(indexes, events, strict=True)]
        lines += ["The results differ:", *_differences(*self._found), *self._circumstances(indexes, schedule)]
        return _differ(lines, _remedy(schedule), seed, events)

    def _circumstances(self, indexes: Sequence[int], schedule: Schedule) -> Iterator[str]:
        if schedule == Schedule():
            yield "Both replicas handled them one at a time."
        if schedule.ranks is not None and isinstance(found := self._found[1], Outcome):
            yield f"Their keys let the second replica commit them in the order {found.order}."
        if schedule.batch_size is not None:
            yield f"The second replica had batch_size={schedule.batch_size}."
        for index in sorted(schedule.crashes.intersection(indexes)):
            yield f"The second replica crashed before the commit of events[{index}]."
        if schedule.clock is not None:
            yield f"The second replica's clock {_CLOCKS[schedule.clock]}."
        if schedule.reverses_results:
            yield "The second replica's database returned unordered results in the opposite order."
        if schedule.skips_ids:
            yield "The second replica's database skipped an id, as a server does for an insert that is rolled back."


def _remedy(schedule: Schedule) -> str:
    if schedule.ranks is not None:
        return "Make `keys` name every row that the handler reads or writes"
    if schedule.clock is not None:
        return "Take the time from the event, such as event.timestamp_ms or a Service's state.time"
    if schedule.reverses_results:
        return "Give the query an ORDER BY that leaves no ties"
    if schedule.skips_ids:
        return "Take ids from the event. If nothing depends on a generated id, pass a `state` that leaves it out"
    return _NOT_DETERMINISTIC


def _described(event: Event) -> str:
    key = "" if event.key is None else f" with key {event.key!r:.{_MAX_CHARS}}"
    return f"{event.topic}{key}: {event.value!r:.{_MAX_CHARS}}"


def _differences(expected: Outcome | str, found: Outcome | str) -> Iterator[str]:
    """A string is a handler's failure."""
    if isinstance(expected, str):
        yield f"  only in the first replica: {expected}"
        return
    if isinstance(found, str):
        yield f"  only in the second replica: {found}"
        return
    if found.parked != expected.parked:
        yield f"  the first replica parked the events {expected.parked}, and the second {found.parked}"

    if isinstance(expected.state, list) and isinstance(found.state, list):
        first, second = Counter(map(repr, expected.state)), Counter(map(repr, found.state))
        if first != second:
            for name, rows in (("first", first - second), ("second", second - first)):
                yield from (f"  only in the {name} replica: {row:.{_MAX_CHARS}}" for row in list(rows)[:_MAX_SHOWN])
            return
    if found.state != expected.state:
        for name, outcome in (("first", expected), ("second", found)):
            yield f"  in the {name} replica: {outcome.state!r:.{_MAX_SHOWN * _MAX_CHARS}}"
