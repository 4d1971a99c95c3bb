"""Decides which connectors must wait for a snapshot when a stream starts, and where reading then begins."""

from collections.abc import Collection, Mapping
from datetime import UTC, datetime
from itertools import product
from typing import Literal

from totalorder.cdc.assembly.progress import ANY_TIME
from totalorder.cdc.assembly.records import topic_of
from totalorder.cdc.errors import NEW_SNAPSHOT, RESYNC
from totalorder.errors import EventsLost, HistoryLost, SettingsError
from totalorder.kafka.transport import Partition, Transport
from totalorder.subscriber.start import Start, ms_of

_EXAMPLE = "Give a time just before the new snapshot started, with its zone, such as 2026-05-04T09:30:00Z"
_OLDEST = datetime(2000, 1, 1, tzinfo=UTC)


def parse_time(text: str) -> datetime:
    """Parse the value of --resync. Raises SettingsError."""
    try:
        return _checked(datetime.fromisoformat(text))
    except ValueError:
        raise SettingsError(f"Invalid resync: {text!r:.100} is not a time", remedy=_EXAMPLE) from None


def _checked(time: object) -> datetime:
    if not isinstance(time, datetime) or time.utcoffset() is None:
        raise SettingsError(f"Invalid resync: {time!s:.100} is not a time with a zone", remedy=_EXAMPLE)
    if not _OLDEST <= time <= datetime.now(UTC):
        when = f"before {_OLDEST.year}" if time < _OLDEST else "in the future"
        raise SettingsError(f"Invalid resync: {time.isoformat()} is {when}", remedy=_EXAMPLE)
    return time


class Resync:
    """The arguments `resync` and `require_snapshot` of Transactions. Raises SettingsError if they are invalid.

    Args:
        prefixes: The stream's connectors.
        times: The argument `resync`.
        skip: The argument `skip`.
        is_required: The argument `require_snapshot`.
        has_events: Whether the stream has ordinary topics.
    """

    def __init__(
        self,
        prefixes: Collection[str],
        times: object,
        skip: Collection[str],
        *,
        is_required: bool | None,
        has_events: bool,
    ) -> None:
        given = times if isinstance(times, Mapping) else dict.fromkeys(() if times is None else prefixes, times)
        if unknown := [prefix for prefix in given if prefix not in prefixes]:
            raise SettingsError(f"Invalid resync: unknown prefix {unknown[0]!r:.100}", remedy="Use a key of `tables`")
        self.times = {prefix: _checked(time) for prefix, time in given.items()}
        if skipped := [prefix for prefix in given if f"{prefix}:snapshot" in skip]:
            raise SettingsError(
                "resync needs a snapshot, but skip discards them all", remedy=f"Remove {skipped[0]}:snapshot from skip"
            )
        wanting = [prefix for prefix in prefixes if f"{prefix}:snapshot" not in skip]
        self._required = wanting if is_required else []
        self._accepts_partial = is_required is False or not wanting
        self._needing_history = [prefix for prefix in wanting if is_required is None and prefix not in given]
        self._prefixes, self._has_events = prefixes, has_events

    def first_start(self, transport: Transport) -> Literal["earliest", "complete"]:
        """Return where a stream without a cursor starts. Raises EventsLost if it would lack the first snapshot.

        "complete" checks what the domain has ordered. The offsets also show what expired before the domain began.
        """
        for prefix, name in product(self._needing_history, ("notification", "transaction")):
            topic = topic_of(prefix, name)
            if transport.partitions(topic) and any(transport.beginning_offsets([Partition(topic, 0)]).values()):
                raise EventsLost(f"History is incomplete: Kafka has deleted the first records of {topic}")
        return "complete" if self._needing_history else "earliest"

    def advise_new(self, lost: EventsLost) -> EventsLost:
        """Return the refusal of a stream without a cursor, with its remedy."""
        remedy = (
            f"To get every row, note the time, {NEW_SNAPSHOT}. Then start with require_snapshot=True, which also finds "
            "a newer snapshot that Kafka already has (for an export, --resync TIME). To get only the remaining "
            "changes, pass require_snapshot=False (--start earliest)"
        )
        return EventsLost(lost.what, remedy=remedy, gone=lost.gone)

    def advise(self, lost: EventsLost | HistoryLost) -> EventsLost | HistoryLost:
        """Return the error with a remedy for a stream of transactions, which refuses those for a Subscriber."""
        also = ', and once with start="earliest" (--start earliest --reset), which repeats ordinary events'
        remedy = RESYNC + also * self._has_events
        if isinstance(lost, HistoryLost):
            return HistoryLost(lost.what, remedy=remedy)
        return EventsLost(lost.what, remedy=remedy, gone=lost.gone)

    def first_marks(self) -> dict[str, int]:
        """Return the marks of a new id."""
        return {f"awaits/{prefix}": ANY_TIME for prefix in self._required}

    def unfinished(self, marks: Mapping[str, int]) -> list[str]:
        """Return the connectors whose requested snapshot is not delivered yet."""
        return [prefix for prefix, time in self.times.items() if marks.get(f"started/{prefix}", 0) < ms_of(time)]

    def _new(self, marks: Mapping[str, int]) -> list[str]:
        return [each for each in self.unfinished(marks) if marks.get(f"awaits/{each}") != ms_of(self.times[each])]

    def start(self, marks: Mapping[str, int]) -> Start | None:
        """Return where to start in place of the saved position, if nothing at that position is needed any more."""
        if self._has_events:
            return None
        if len(self._new(marks)) == len(self._prefixes):
            return min(self.times.values())
        is_waiting = all(marks.get(f"awaits/{prefix}") == ANY_TIME for prefix in self._prefixes)
        return "earliest" if is_waiting and self._accepts_partial and not self.times else None

    def marks(self, saved: Mapping[str, int]) -> Mapping[str, int]:
        """Return the marks to start with."""
        if self.start(saved) == "earliest":
            return {}
        marks = saved
        for prefix in self._new(saved):
            since_ms = ms_of(self.times[prefix])
            cleared = {f"{name}/{prefix}": 0 for name in ("commit", "committed", "sent")}
            marks = {**marks, **cleared, f"awaits/{prefix}": since_ms}
            if (key := f"snapshot/{prefix}") in marks:
                marks = {**marks, key: min(marks[key], since_ms)}
        return marks
