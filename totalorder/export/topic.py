"""`OrderedTopic`: writes events to an ordered topic in transactions, and refuses a topic that is no longer intact."""

import logging
import math
import re
import time
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from confluent_kafka import KafkaException
from pydantic import BaseModel, ConfigDict, ValidationError

from totalorder.errors import Error, LimitExceeded, SettingsError, StateError
from totalorder.export import records
from totalorder.export.settings import MAX_PARTITIONS, ExportSettings
from totalorder.kafka.kafka_python.topic_creation import APPEND_TIME, TIMESTAMP_TYPE, NewTopic
from totalorder.kafka.librdkafka.inspector import TopicInfo
from totalorder.kafka.librdkafka.transactions import State, TransactionalWriter, check_topic_name
from totalorder.subscriber.event import Event, Lost, place

LOG = logging.getLogger("totalorder.export")
_POSITION = re.compile(rb"[\w@~./-]{1,2000}")
_DESCRIBE_S = 10.0
"""How often a busy export checks the topic's id, partitions and configs."""
_RESET = (
    "To accept the topic as it is, run this command once with --reset and --start, which says where to continue. "
    "Otherwise export to a new topic"
)


class Unwritable(Error):
    """An event cannot be written to the ordered topic. The transaction holds the events before it, and may commit."""


class TopicState(BaseModel):
    """The part of the saved state that describes the ordered topic. docs/reference/formats.md explains the fields."""

    model_config = ConfigDict(strict=True)

    id: str
    topic_id: str
    partition_by: str
    where: str | None
    sequence: int
    first_offsets: list[int]
    checked: list[int]
    since: int
    origin: str | None


class OrderedTopic(TransactionalWriter):
    """Call `prepare`, `take_over`, and then `write` and `commit` in turn. The caller's state must not have "export".

    Args:
        settings: The export's settings.
        resets: Whether to accept the topic as it is, even if the saved state does not match it.
    """

    state: TopicState
    """It includes the open transaction. `take_over` sets it."""

    def __init__(self, settings: ExportSettings, *, resets: bool = False) -> None:
        check_topic_name("--to", settings.to)
        super().__init__(settings.position_topic, *settings.target(), replicas=settings.replication_factor)
        self.name, self._settings, self._resets = settings.to, settings, resets
        self.committed = self.commits = 0
        """The numbers of events and of transactions that this object has committed."""
        self._uncommitted = 0
        self._describe_at = 0.0

    # --- checks -------------------------------------------------------------------------------------------------------

    def prepare(self) -> State | None:
        """Creates or checks the topic without disturbing a running export. Returns the saved state so far."""
        info = self.inspector.describe(self.name)
        ranges = [] if info is None else self.inspector.ranges(self.name, info.partitions)
        saved = self.read()  # after the offsets, because an export commits its first state before its first record
        state = self.state_in(saved)
        if info is None and (state is None or self._resets):
            settings = self._settings
            configs = {"cleanup.policy": "delete", TIMESTAMP_TYPE: "CreateTime", **settings.to_configs}
            partitions, replicas = settings.partitions or 1, settings.replication_factor
            info = self.inspector.create(
                NewTopic(name=self.name, partitions=partitions, configs=configs, replicas=replicas)
            )
            LOG.info("created %s with %d partitions", self.name, info.partitions)
        info = self._check_topic(info or self.inspector.describe(self.name), None if self._resets else state)
        if state is None and not self._resets:
            self._check_unused(ranges)
        if info.configs.get(TIMESTAMP_TYPE) == APPEND_TIME:
            LOG.warning(
                "%s has %s=%s, so Kafka replaces the events' timestamps", self.name, TIMESTAMP_TYPE, APPEND_TIME
            )
        return saved

    def state_in(self, saved: State | None) -> TopicState | None:
        """Returns the topic's part of a saved state. Raises Error if it does not belong to this export."""
        if saved is None:
            return None
        try:
            state = TopicState.model_validate(saved.get("export"))
        except ValidationError:
            raise StateError(
                f"Invalid saved position: no export wrote the last record of {self.topic}", remedy="Use another --to"
            ) from None
        if state.id != self._settings.id:
            raise SettingsError(
                f"Target is in use: {self.name} belongs to the export with id {state.id!r}",
                remedy="An ordered topic has one export. Use that id, or another --to",
            )
        return state

    def _check_topic(self, info: TopicInfo | None, state: TopicState | None) -> TopicInfo:
        """Checks the topic against the settings and the state, and notes its limits."""
        name, settings = self.name, self._settings
        if info is None or (state is not None and info.id != state.topic_id):
            raise StateError(
                f"Target was {'deleted' if info is None else 'recreated'}: {name} no longer has the exported records",
                remedy=f"{_RESET}. With --start earliest, the export fills the topic again",
            )
        if "compact" in info.configs.get("cleanup.policy", ""):
            raise SettingsError(
                f"Target is compacted: Kafka would remove records of {name} that have equal keys, even from different "
                "source topics",
                remedy="Set its cleanup.policy to delete, or export to a new topic",
            )
        if state is not None and (len(state.checked), state.partition_by) != (info.partitions, settings.partition_by):
            raise StateError(
                f"Partitioning has changed: {name} was written in {len(state.checked)} partitions by "
                f"{state.partition_by}, and would continue in {info.partitions} by {settings.partition_by}. Keys would "
                "move to other partitions and lose their order",
                remedy=_RESET,
            )
        if settings.partitions not in (None, info.partitions) or info.partitions > MAX_PARTITIONS:
            raise SettingsError(
                f"Wrong number of partitions: {name} has {info.partitions}, not "
                f"{settings.partitions or f'at most {MAX_PARTITIONS}'}",
                remedy="Leave out --partitions, or export to a new topic",
            )
        self._configs, self._describe_at = info.configs, time.monotonic() + _DESCRIBE_S
        return info

    def _newest(self, ranges: list[range]) -> tuple[int, bytes | None]:
        """Returns the highest sequence number among the partitions' last records and its position, or 0 and None."""
        lasts = (self.inspector.last(self.name, number, offsets) for number, offsets in enumerate(ranges))
        found = [(records.sequence_of(one.headers) or 0, one.headers) for one in lasts if one is not None]
        sequence, headers = max(found, key=lambda pair: pair[0], default=(0, ()))
        return sequence, records.header(headers, records.POSITION) if sequence else None

    def _check_unused(self, ranges: list[range]) -> None:
        if not any(offsets.stop for offsets in ranges):
            return
        if (position := self._newest(ranges)[1]) is None or not _POSITION.fullmatch(position):
            raise StateError(f"Target is not empty: {self.name} has records that no export wrote", remedy=_RESET)
        raise StateError(
            f"Saved position is missing: {self.name} has exported records, but {self.topic} was deleted or emptied",
            remedy="To continue after the last record, run this command once with --reset --start "
            f"{position.decode()!r}",
        )

    def _check_records(self) -> list[range]:
        """Checks that only this export has written since the last check. Returns the partitions' offsets."""
        checked, ranges = self.state.checked, self.inspector.ranges(self.name, len(self.state.checked))
        for number, offsets in enumerate(ranges):
            if offsets.stop < checked[number]:
                raise StateError(
                    f"Target has lost records: {self.name}[{number}] ends at offset {offsets.stop}, but had reached "
                    f"{checked[number]}",
                    remedy=f"Check the cluster for an unclean leader election or a restore. {_RESET}",
                )
        unchecked = {number: range(max(checked[number], at.start), at.stop) for number, at in enumerate(ranges)}
        position = (self.saved or {}).get("position")
        reached = f". The export is at {position!r}" if position else ""
        for found in self.inspector.read(self.name, unchecked):
            before = 0
            for record in found:
                sequence = records.sequence_of(record.headers) or 0
                if not before < sequence <= self.state.sequence:
                    raise StateError(
                        f"Foreign record: this export did not write {self.name}[{record.partition}]@{record.offset}",
                        remedy=f"Allow only the export to write to the topic. {_RESET}{reached}",
                    )
                before = sequence
        self.state.checked = [offsets.stop for offsets in ranges]
        return ranges

    # --- start --------------------------------------------------------------------------------------------------------

    def take_over(self) -> State | None:
        """See TransactionalWriter. It also checks the records that were written since the last commit."""
        limit = int(self._configs["max.message.bytes"])
        self._tuning["message.max.bytes"] = str(min(max(limit, 1_000), 1_000_000_000))
        self._tuning["batch.size"] = str(min(limit, int(self._tuning["batch.size"])))
        saved = super().take_over()
        state, settings = self.state_in(saved), self._settings
        info = self._check_topic(self.inspector.describe(self.name), None if self._resets else state)
        if state is None or self._resets:
            ranges = self.inspector.ranges(self.name, info.partitions)
            if not self._resets:
                self._check_unused(ranges)
            sequence = self._newest(ranges)[0] if state is None else state.sequence
            self.state = TopicState(
                id=settings.id,
                topic_id=info.id,
                partition_by=settings.partition_by,
                where=settings.where,
                sequence=sequence,
                first_offsets=[offsets.stop for offsets in ranges],
                checked=[offsets.stop for offsets in ranges],
                since=sequence,
                origin=None,
            )
        else:
            self.state = state
            self._check_records()
            if state.where != settings.where:
                state.where = settings.where
                self.note_change((saved or {}).get("position"))
        self._place = records.placement(settings.partition_by, info.partitions)
        self._next = list(self.state.checked)
        """The offset at which each partition's next transaction should start."""
        self._counts = [0] * info.partitions
        self._first: dict[int, int] = {}
        """The offset of the open transaction's first record in each partition."""
        self._uncommitted = 0
        return saved

    def note_change(self, position: str | None) -> None:
        """Notes that other events are selected after this position, from the next record on. `verify` starts there."""
        self.state.since, self.state.origin = self.state.sequence, position

    # --- writing ------------------------------------------------------------------------------------------------------

    def write(self, items: Iterable[Event | Lost]) -> None:
        """Adds a record for each event, and a marker in every partition for each loss. Each takes one sequence number.

        Raises Unwritable at the first event that the topic cannot hold, and the errors of `produce`.
        """
        self.begin()
        name, state, counts, place_of, produce = (
            self.name,
            self.state,
            self._counts,
            self._place,
            self._producer.produce,
        )
        oldest_ms, newest_ms = self._time_limits()
        sequence, headers_of = state.sequence, records.headers_of
        try:
            for item in items:
                if isinstance(item, Lost):
                    for partition in range(len(counts)):
                        self._add(None, None, partition, 0, records.marker_headers(item, sequence + 1))
                    sequence += 1
                    continue
                time_ms = item.timestamp_ms or 1  # librdkafka would replace 0 with the current time
                if not oldest_ms <= time_ms <= newest_ms and time_ms != -1:
                    raise self._bad_time(item, is_old=time_ms < oldest_ms)
                if item.headers and records.has_looped(item, name):
                    raise Unwritable(
                        f"Exports feed each other: {place(item)} is a copy of a record that was exported to {name}",
                        remedy=f"Remove {item.kafka_topic} from this export's topics, and run it once with --reset "
                        f"--start {str(item.position)!r}",
                    )
                partition, headers = place_of(item), headers_of(item, sequence + 1)
                try:
                    if counts[partition]:
                        produce(name, item.value, item.key, partition, None, None, time_ms, headers)
                        counts[partition] += 1
                        sequence += 1
                        continue
                except (BufferError, KafkaException):
                    pass  # `_add` waits for room, or explains the error
                try:
                    self._add(item.value, item.key, partition, time_ms, headers)
                except LimitExceeded:
                    raise self._too_large(item) from None
                sequence += 1
        finally:
            self._uncommitted += sequence - state.sequence
            state.sequence = sequence

    def _add(self, value: bytes | None, key: bytes | None, partition: int, time_ms: int, headers: list[Any]) -> None:
        report = {} if self._counts[partition] else {"on_delivery": partial(self._delivered, partition)}
        self.produce(self.name, value, key, partition, timestamp=time_ms, headers=headers, **report)
        self._counts[partition] += 1

    def _delivered(self, partition: int, error: object, record: Any) -> None:
        if error is None and (offset := record.offset()) is not None:
            self._first[partition] = offset

    def _time_limits(self) -> tuple[float, float]:
        """Returns the oldest and the newest timestamp that the topic accepts and retains."""
        if self._configs.get(TIMESTAMP_TYPE) == APPEND_TIME:
            return -math.inf, math.inf
        now_ms = time.time() * 1000
        return now_ms - _limit(self._configs, _PAST)[0], now_ms + _limit(self._configs, _FUTURE)[0]

    def _bad_time(self, event: Event, *, is_old: bool) -> Unwritable:
        limit_ms, config = _limit(self._configs, _PAST if is_old else _FUTURE)
        effect = "delete it at once" if config == "retention.ms" else "refuse it"
        return Unwritable(
            f"Timestamp too {'old' if is_old else 'far ahead'}: {place(event)} has {event.timestamp_ms}, and "
            f"{self.name} would {effect}, because its {config} is {limit_ms}",
            remedy=f"Raise that config of the topic, or set {TIMESTAMP_TYPE}={APPEND_TIME} to replace all timestamps. "
            "Then start the export again",
        )

    def _too_large(self, event: Event) -> Unwritable:
        size = len(event.key or b"") + len(event.value or b"")
        size += sum(len(name) + len(value or b"") for name, value in records.headers_of(event, 0))
        return Unwritable(
            f"Record too large: {place(event)} has {size} bytes with the export's headers, and {self.name} has "
            f"max.message.bytes={self._configs['max.message.bytes']}, which includes Kafka's framing",
            remedy=f"Raise that config of the topic to {size + 1_000} or more, and start the export again",
        )

    def commit(self, state: State | None) -> None:
        """See TransactionalWriter. `state["position"]`, if there is one, is where a Reader would continue."""
        state = {**((self.saved or {}) if state is None else state)}
        if self.state.since == self.state.sequence and (self.state.origin is None or self._resets):
            self.state.origin = state.get("position")
        super().commit(state | {"export": self.state.model_dump()})
        self.committed, self.commits, self._uncommitted = self.committed + self._uncommitted, self.commits + 1, 0

    def _before_commit(self) -> None:
        """Compares the offsets with the number of records. They differ if anything else has happened to the topic."""
        self._flush()
        written = [number for number, count in enumerate(self._counts) if count]
        is_expected = all(self._first.get(number, self._next[number]) == self._next[number] for number in written)
        if not is_expected or time.monotonic() >= self._describe_at:
            self._check_topic(self.inspector.describe(self.name), self.state)
        if not is_expected:  # Kafka may also have repeated a transaction marker
            self._check_records()
        for number in written:
            if is_expected and number in self._first:
                self.state.checked[number] = self._first[number]
            self._next[number] = self._first.get(number, self._next[number]) + self._counts[number] + 1
            self._counts[number] = 0
        self._first.clear()

    def abort(self) -> None:
        """See TransactionalWriter. Call `take_over` before writing again, because the numbers have advanced."""
        was_open = self.is_open
        super().abort()
        if was_open:
            self._drop_producer()


_DIFFERENCE = "message.timestamp.difference.max.ms"
_PAST = ("retention.ms", "message.timestamp.before.max.ms", _DIFFERENCE)
_FUTURE = ("message.timestamp.after.max.ms", _DIFFERENCE)


def _limit(configs: Mapping[str, str], names: tuple[str, ...]) -> tuple[float, str]:
    """Returns the lowest of these limits and its name. A negative or missing one is no limit."""
    limits = ((int(configs.get(name) or -1), name) for name in names)
    return min(((limit, name) for limit, name in limits if limit >= 0), default=(math.inf, ""))
