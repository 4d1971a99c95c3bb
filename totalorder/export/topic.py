"""`OrderedTopic`: writes batches of events to an ordered topic, in transactions that also save its state."""

import time
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from pydantic import ValidationError

from totalorder.errors import SettingsError, StateError
from totalorder.export import records
from totalorder.export.integrity import TargetChecks
from totalorder.export.limits import LOG, TargetLimits, Unwritable, with_room
from totalorder.export.regions import check_may_skip
from totalorder.export.settings import ExportSettings
from totalorder.export.state import TopicState
from totalorder.kafka.block import Ints
from totalorder.kafka.kafka_python import replication
from totalorder.kafka.kafka_python.topic_creation import TIMESTAMP_TYPE, NewTopic
from totalorder.kafka.producing.inspector import TopicInfo
from totalorder.kafka.producing.spans import Spans
from totalorder.kafka.producing.state import State, StateWriter
from totalorder.kafka.topic_names import check_topic_name
from totalorder.kafka.transport import Record
from totalorder.subscriber.api.ordered_records import GAP, PARTIAL, REPEAT
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Lost, event_label

_DESCRIBE_S = 10.0
"""How often a busy export checks the topic's id, partitions, configs and end offsets."""


class OrderedTopic(StateWriter):
    """Call `prepare`, `take_over`, and then `write` and `commit` in turn. The caller's state must not have "export".

    Args:
        settings: The export's settings.
        resets: Whether to accept the topic as it is, even if the saved state does not match it.
        copies: Whether it gets a peer's records instead of events.
    """

    state: TopicState
    """It includes the open transaction. `take_over` sets it."""

    def __init__(self, settings: ExportSettings, *, resets: bool = False, copies: bool = False) -> None:
        check_topic_name(settings.to, "--to")
        super().__init__(settings.position_topic, *settings.target(), replicas=settings.replicas)
        self.name, self._settings, self._resets = settings.to, settings, resets
        self._copies = copies
        self.committed = self.commits = 0
        """The numbers of events and of transactions that this object has committed."""
        self.uncommitted = 0
        """The number of events that were written since the last commit or takeover."""
        self.committed_end = 0
        """An offset of partition 0 that follows all committed records. Any thread may read it."""
        self.newest_position: str | None = None
        """The position in the topic's last record at a takeover that resets it."""
        self.service_topics: frozenset[str] = frozenset()
        """The source topics whose copies get the services' header. The feed sets them."""
        self._describe_at = 0.0

    @property
    def checks(self) -> TargetChecks:
        """The checks of this topic."""
        return TargetChecks(self.inspector, self._settings)

    # --- start --------------------------------------------------------------------------------------------------------

    def prepare(self) -> State | None:
        """Creates or checks the topic without disturbing a running export. Returns the saved state so far."""
        info, settings = self.inspector.describe(self.name), self._settings
        ranges = [] if info is None else self.inspector.ranges(self.name, info.partitions)
        saved = self.read()  # after the offsets, because an export commits its first state before its first record
        state = self.state_in(saved)
        if info is None and (state is None or self._resets):
            configs = {"cleanup.policy": "delete", TIMESTAMP_TYPE: "CreateTime", **settings.to_configs}
            wanted = NewTopic(name=self.name, partitions=settings.partitions or 1, configs=configs)
            self.checks.check_timestamps(configs)
            info = self.create(with_room(wanted, self.ensure_state_topic()))
            LOG.info("created %s with %d partitions", self.name, info.partitions)
        info = self._describe(None if self._resets else state)
        if state is None and not self._resets:
            self.checks.check_unused(ranges)
        self._limits.apply(settings.to_configs)
        self._limits.add_headroom()
        self._check_replicas(self.name, info)
        if (position := self.inspector.describe(self.topic)) is not None:
            self._check_replicas(self.topic, position)
        return saved

    def check_may_go_back(self) -> None:
        """Raises StateError if the topic was deleted with records, so that a reset would write their events again."""
        state = self.state_in(self.read())
        if state is not None and state.sequence and self.inspector.topic_id(self.name) != state.topic_id:
            raise self.checks.refill_refused()

    def _check_replicas(self, name: str, info: TopicInfo) -> None:
        replicas, wanted = self.inspector.replicas(name), self._settings.replicas
        if wanted not in (None, -1, replicas):
            LOG.warning("--replication-factor %d has no effect: %s exists with %d", wanted, name, replicas)
        for remedy in replication.weaknesses(info.configs, replicas, self.inspector.brokers()):
            LOG.warning("%s can lose records when a broker fails. %s", name, remedy)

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

    def _describe(self, state: TopicState | None) -> TopicInfo:
        info = self.checks.described(state)
        self.checks.check_timestamps(info.configs)
        self._limits, self._describe_at = TargetLimits(self.inspector, self.name, info), time.monotonic() + _DESCRIBE_S
        return info

    def take_over(self) -> State | None:
        """See StateWriter. It also checks the last records, and the writer is active only if they pass."""
        self._tuning["message.max.bytes"] = str(self._limits.record_bytes)
        saved = super().take_over()
        try:
            ranges = self._load(saved)
        except BaseException:
            self.give_up()
            raise
        self._place = records.Placement(self._settings.partition_by, len(ranges))
        self._next = [offsets.stop for offsets in ranges]
        """The offset at which each partition's next transaction should start."""
        self._counts, self.committed_end = [0] * len(ranges), self._next[0]
        self._committed_lasts, self.uncommitted = list(self.state.lasts), 0
        return saved

    def _load(self, saved: State | None) -> list[range]:
        """Sets `state`, and returns the partitions' offsets."""
        state, settings = self.state_in(saved), self._settings
        info = self._describe(None if self._resets else state)
        ranges = self.inspector.settled_ranges(self.name, info.partitions)
        if state is not None and not self._resets:
            if state.since > state.sequence and not self._copies:
                raise StateError(
                    f"Catch-up is incomplete: {self.name} ends at record {state.sequence}, and its peer changed its "
                    f"sites or topics at record {state.since}",
                    remedy="Run this command again with `--catch-up-from SITE`",
                )
            self.state = state
            ranges = self.checks.check_records(state)
            if state.where != settings.where:
                state.where = settings.where
                state.partial = True
                state.note_change((saved or {}).get("position"))
            return ranges
        if not self._resets:
            self.checks.check_unused(ranges)
        newest, self.newest_position = self.checks.newest(ranges)
        sequence = max(newest, state.sequence if state else 0)
        self.state = TopicState(
            id=settings.id,
            topic_id=info.id,
            partition_by=settings.partition_by,
            where=settings.where,
            sequence=sequence,
            first_offsets=[offsets.stop for offsets in ranges],
            checked=[offsets.stop for offsets in ranges],
            lasts=[0] * len(ranges),
            since=sequence,
            origin=None,
            since_change=True,
            retention=state.retention if state else [],
            partial=state.partial if state else False,
            next_start=state.next_start if state else None,
        )
        return ranges

    def note_reset(self, *, repeats: bool) -> None:
        """Notes that a reset skips events, or may repeat some."""
        self.state.note_start(PARTIAL if not self.state.sequence else REPEAT if repeats else GAP)

    # --- writing ------------------------------------------------------------------------------------------------------

    def write(self, batch: Iterable[Event | Lost]) -> None:
        """Adds a record for each event, and a marker in every partition for each loss. Each takes one sequence number.

        Raises Unwritable at the first event that the topic cannot hold, and the errors of `commit`.
        """
        self.begin()
        items, state, first = records.as_batch(batch), self.state, self.state.sequence + 1
        if items.lost:
            check_may_skip(self._settings, state, items.lost)
        found = records.records_of(items, first, self._place, state.next_start, self.service_topics)
        count, refusal = self._writable(items, found)
        if (fitting := self._fit(found.body)) < count:
            if (row := found.sequence.item(fitting) - first - len(items.lost)) < 0:
                raise Unwritable(f"Loss marker too large for {self.name}", remedy="Raise its max.message.bytes")
            count, refusal = fitting, self._limits.too_large(event_label(items[row]), records.size_of(items[row]))
        self.append(self.name, partitions := found.partition[:count], found.body[:count], found.timestamp_ms[:count])
        counts = np.bincount(partitions)
        np.maximum.at(lasts := np.zeros_like(counts), partitions, found.sequence[:count])
        for number in counts.nonzero()[0].tolist():
            self._counts[number] += counts.item(number)
            state.lasts[number] = lasts.item(number)
            state.sequence = max(state.sequence, state.lasts[number])
        self.uncommitted += state.sequence + 1 - first
        if state.sequence >= first + len(items.lost):
            state.next_start = None
        if refusal is not None:
            raise refusal
        self.send_if_due()

    def write_copies(self, copies: Sequence[Record]) -> None:
        """Adds a peer's next records unchanged to a topic with one partition. Raises like `write`, but adds none."""
        if not copies:
            return
        assert records.sequence_of(copies[0].headers) == self.state.sequence + 1, "a copy continues the numbers"
        if self.state.next_start is not None:
            copies = [records.with_start(copies[0], self.state.next_start), *copies[1:]]

        bodies, times = records.bodies_of_copies(copies), np.array([one.timestamp_ms for one in copies], np.int64)
        self._retain(times)
        oldest_ms, newest_ms = self._limits.times()
        for row in (((times < oldest_ms) | (times > newest_ms)) & (times != -1)).nonzero()[0][:1].tolist():
            raise self._limits.bad_time(records.label_of(copies[row]), times.item(row))
        if (row := self._fit(bodies)) < len(copies):
            raise self._limits.too_large(records.label_of(copies[row]), bodies.sizes.item(row))

        self.append(self.name, np.zeros(len(copies), np.int64), bodies, times)
        self.state.next_start = None
        self.state.sequence += len(copies)
        self.state.lasts[0] = self.state.sequence
        self._counts[0] += len(copies)
        self.uncommitted += len(copies)

    def _fit(self, bodies: Spans) -> int:
        """Raises the size limit if necessary. Returns the number of records before the first that exceeds it."""
        if (count := self.count_fitting(bodies)) == len(bodies):
            return count

        self._describe(self.state)  # the user may just have raised the limit
        self._limits.make_room(int(bodies.sizes.max()))
        self._record_bytes = self._limits.record_bytes
        return self.count_fitting(bodies)

    def _retain(self, times: Ints) -> None:
        """Raises the topic's retention if it would delete a record with one of these timestamps at once."""
        first_ms = int(times[times > 0].min()) if (times > 0).any() else None
        if first_ms is not None and first_ms < self._limits.times()[0]:
            self._describe(self.state)  # the user may just have set the retention
            self._limits.retain(first_ms, self.state)

    def _writable(self, items: EventBatch[Any], found: records.Records) -> tuple[int, Unwritable | None]:
        """Returns the number of records before the first that must not be written, and the error for that one."""
        times = found.timestamp_ms[(markers := len(found.sequence) - len(items)) :]
        self._retain(times)
        oldest_ms, newest_ms = self._limits.times()
        is_untimely = ((times < oldest_ms) | (times > newest_ms)) & (times != -1)
        copies = records.copies_of(items, found.body, self.name)
        for row in sorted([*is_untimely.nonzero()[0][:1].tolist(), *copies]):
            at, event = markers + row, items[row]
            if is_untimely[row]:
                return at, self._limits.bad_time(event_label(event), event.timestamp_ms)
            if records.has_looped(event, self.name):
                return at, self._looped(event)
        return len(found.sequence), None

    def _looped(self, event: Event) -> Unwritable:
        if event.topic != event.kafka_topic:
            return Unwritable(
                f"Export has read an ordered topic: {event_label(event)} is a copy, which its domain has stamped as "
                "a new event, because topics go by key or header there",
                remedy=f"Remove {event.kafka_topic} from that job's topics. To skip the copies that are stamped "
                f"""already, add `--where '_headers."{records.SEQUENCE}" IS NULL'`""",
            )
        return Unwritable(
            f"Exports feed each other: {event_label(event)} is a copy of a record that was exported to {self.name}",
            remedy=f"Remove {event.kafka_topic} from this export's topics, and run it once with "
            "`--reset --start saved`",
        )

    def commit(self, state: State | None = None) -> None:
        """See StateWriter. `state["position"]`, if there is one, is where a Reader would continue."""
        state = {**((self.saved or {}) if state is None else state)}
        if self.state.since == self.state.sequence and (self.state.origin is None or self._resets):
            self.state.origin = state.get("position")
        super().commit(state | {"export": self.state.model_dump()})
        if self.uncommitted:
            self.committed_end = self._next[0] - 1  # the offset of the transaction's marker
        self.committed, self.commits, self.uncommitted = self.committed + self.uncommitted, self.commits + 1, 0
        self._committed_lasts = list(self.state.lasts)

    def abort(self) -> None:
        """See TransactionalWriter. It always ends the writer, because `state` includes the discarded records."""
        if self.is_open:
            try:
                super().abort()
            finally:
                self.give_up()

    def _before_commit(self) -> None:
        """Compares the offsets with the number of records. They differ if anything else has happened to the topic."""
        self.flush()
        state, written = self.state, [number for number, count in enumerate(self._counts) if count]
        first = {at.partition: offset for at, offset in self._producer.first_offsets.items() if at.topic == self.name}
        is_expected = self._follows_last_commit(first)
        if not is_expected or time.monotonic() >= self._describe_at:
            ranges = self.inspector.ranges(self.name, self._describe(state).partitions)
            is_expected &= all(offsets.stop >= end for offsets, end in zip(ranges, self._next, strict=True))
        if not is_expected:  # Kafka may also have repeated a transaction marker
            sequence = state.sequence - self.uncommitted
            self.checks.check_records(state.model_copy(update={"lasts": self._committed_lasts, "sequence": sequence}))
        for number in written:
            state.checked[number] = first[number]
            self._next[number] = first[number] + self._counts[number] + 1
            self._counts[number] = 0

    def _follows_last_commit(self, first: dict[int, int]) -> bool:
        """Returns whether the transaction, which starts at these offsets, directly follows the previous one.

        One control batch may lie between them: Redpanda starts each transaction with a fence batch.
        """
        shifted = {number: self._next[number] for number, offset in first.items() if offset != self._next[number]}
        if not shifted:
            return True
        if any(first[number] != end + 1 for number, end in shifted.items()):
            return False

        ranges = self.inspector.ranges(self.name, len(self._next))
        if any(not ranges[number].start <= end <= ranges[number].stop for number, end in shifted.items()):
            return False

        # A foreign record may have taken the offset of the last marker. Without a gap, that offset has the marker.
        gaps = {
            number: range(max(ranges[number].start, end - 1), ranges[number].stop)
            for number, end in shifted.items()
            if end < ranges[number].stop
        }
        return sum(1 for found in self.inspector.read(self.name, gaps) for _ in found) == 0
