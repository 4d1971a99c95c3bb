"""`check_handler`: compares replicas of a handler that get the same events under different schedules."""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from totalorder.errors import Error, HandlerFailed, SettingsError
from totalorder.subscriber.event import Event
from totalorder.subscriber.handlers.policy import Retry
from totalorder.subscriber.positions.store import PositionStore
from totalorder.testing.replica import Outcome, Service, sqlite_rows
from totalorder.testing.schedules import Schedule, fewest

_MAX_SHOWN, _MAX_CHARS = 10, 200
_NOT_DETERMINISTIC = (
    "Make the handler's writes depend only on the event and the database: not on the time, random numbers, the "
    "event's tag or sequence, or variables that outlive a transaction"
)


class ReplicasDiffer(Error):
    """A schedule has given another result than handling the events one at a time.

    Attributes:
        seed: The seed of that schedule.
        events: The fewest events that show the difference. No single one can be left out.
    """

    seed: int
    events: list[Event]


def check_handler(
    handler: Callable[[Any, Any], object],
    events: Iterable[Event],
    *,
    store: Callable[[Path], PositionStore],
    state: Callable[[Path], object] | None = None,
    keys: Callable[[Any], Iterable[Hashable] | None] | None = None,
    concurrency: int | None = None,
    deserializer: Callable[[Event], Any] | None = None,
    retry: Retry | None = None,
    park: bool = False,
    seeds: Iterable[int] = range(8),
) -> None:
    """Check that replicas of a service end with the same state, however they handle these events.

    Each seed chooses a batch limit, two crashes and, with `keys` or `concurrency`, an order of commits that the keys
    allow. The real `run` then handles the events in a MemoryDomain. The resulting state and the parked events must
    equal those of one handler without batches or crashes. The handlers never overlap, so it finds no races in memory.

    Args:
        handler: The function or coroutine function that the service passes to `run`.
        events: Events from `make_event`, in their total order. Let them share rows, and include refused operations.
        store: Creates the empty tables in a SQLite file with the given path, and returns a position store for it. It is
            called for each replica. With `state`, it may prepare any other empty database instead.
        state: Returns the value to compare, given the same path. By default, that is the rows of the file's tables.
        keys: As for `run`.
        concurrency: As for `run`. Without `keys`, an event's key is its Kafka key. Every number has the same effect.
        deserializer: As for Subscriber.
        retry: As for `run`.
        park: Whether the service parks the events that fail.
        seeds: The seeds of the schedules.

    Raises:
        ReplicasDiffer: A schedule has another result. The message has its seed, and the fewest events that show it.
        HandlerFailed: The handler fails even with one event at a time.
        SettingsError: There is nothing to compare, because there are no events, seeds or rows.
    """
    service = Service(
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

    comparison, indexes = _Comparison(service), list(range(len(service.events)))
    if comparison.reference(tuple(indexes)).state == [] and state is None:
        raise SettingsError(
            "There is nothing to compare: the events have left no rows in the SQLite file",
            remedy="Make `store` use the path that it is given, or pass `state`",
        )
    for seed in seeds:
        schedule = Schedule.drawn(seed, len(indexes), is_concurrent=keys is not None or concurrency is not None)
        if comparison.differs(indexes, schedule):
            raise comparison.explain(seed, indexes, schedule)


def _checked(events: Iterable[Event]) -> list[Event]:
    listed = list(events)
    if not listed or not all(isinstance(event, Event) for event in listed):
        raise SettingsError(f"events is not a list of events: {listed!r:.100}", remedy="Make them with make_event()")
    return listed


class _Comparison:
    """It remembers the last difference, because a handler that is not deterministic may not show it again."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self.reference = cache(lambda indexes: service.run(indexes, Schedule()))
        self._found: tuple[Outcome, Outcome | HandlerFailed]

    def differs(self, indexes: Sequence[int], schedule: Schedule) -> bool:
        try:
            expected = self.reference(tuple(indexes))
        except HandlerFailed:  # an event needs one that was left out
            return False
        try:
            found: Outcome | HandlerFailed = self._service.run(indexes, schedule)
        except HandlerFailed as error:
            found = error

        if isinstance(found, Outcome) and (found.state, found.parked) == (expected.state, expected.parked):
            return False
        self._found = expected, found
        return True

    def explain(self, seed: int, indexes: list[int], schedule: Schedule) -> ReplicasDiffer:
        for name in ("crashes", "batch_size", "ranks"):
            if (other := replace(schedule, **{name: getattr(Schedule(), name)})) != schedule and self.differs(
                indexes, other
            ):
                schedule = other
        indexes = fewest(indexes, lambda some: self.differs(some, schedule))

        events = [self._service.events[index] for index in indexes]
        lines = [f"Replicas differ with seed {seed}. These events show it:"]
        lines += [f"  events[{index}]: {_described(event)}" for index, event in zip(indexes, events, strict=True)]
        lines += ["The results differ:", *_differences(*self._found), *self._circumstances(indexes, schedule)]
        is_reordered = schedule.ranks is not None
        remedy = "Make `keys` name every row that the handler reads or writes" if is_reordered else _NOT_DETERMINISTIC

        error = ReplicasDiffer("\n".join(lines).removesuffix("."), remedy=remedy)
        error.seed, error.events = seed, events
        return error

    def _circumstances(self, indexes: Sequence[int], schedule: Schedule) -> Iterator[str]:
        if schedule == Schedule():
            yield "Both replicas handled them one at a time."
        if schedule.ranks is not None and isinstance(found := self._found[1], Outcome):
            yield f"Their keys let the second replica commit them in the order {found.order}."
        if schedule.batch_size is not None:
            yield f"The second replica had batch_size={schedule.batch_size}."
        for index in sorted(schedule.crashes.intersection(indexes)):
            yield f"The second replica crashed before the commit of events[{index}]."


def _described(event: Event) -> str:
    key = "" if event.key is None else f" with key {event.key!r:.{_MAX_CHARS}}"
    return f"{event.topic}{key}: {event.value!r:.{_MAX_CHARS}}"


def _differences(expected: Outcome, found: Outcome | HandlerFailed) -> Iterator[str]:
    if isinstance(found, HandlerFailed):
        yield f"  only in the second replica: {found.what}"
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
