"""`TargetChecks`: refuses an ordered topic that no longer has exactly what its export has committed."""

import re
from collections.abc import Iterator, Mapping

from totalorder.errors import SettingsError, StateError
from totalorder.export import records
from totalorder.export.copies import REBUILD
from totalorder.export.settings import MAX_PARTITIONS, ExportSettings
from totalorder.export.state import TopicState
from totalorder.kafka.kafka_python.topic_creation import APPEND_TIME, TIMESTAMP_TYPE
from totalorder.kafka.producing.inspector import TopicInfo, TopicInspector
from totalorder.kafka.transport import Record

NEW_TOPIC = "For a complete copy, export to a new topic with `--to NEW --start earliest`"
ACCEPT = "To accept the topic as it is, run this command once with `--reset --start saved`"
_CAUSE = "Check the cluster for an unclean leader election or a restore"
_POSITION = re.compile(rb"[\w@~./-]{1,2000}")


class TargetChecks:
    """The checks of one export's topic. Each raises StateError or SettingsError."""

    def __init__(self, inspector: TopicInspector, settings: ExportSettings) -> None:
        self._inspector, self._settings, self._name = inspector, settings, settings.to

    def described(self, state: TopicState | None) -> TopicInfo:
        """Describes the topic, and checks that against the settings and the state."""
        name, settings, info = self._name, self._settings, self._inspector.describe(self._name)
        if info is None or (state is not None and info.id != state.topic_id):
            raise StateError(
                f"Target was {'deleted' if info is None else 'recreated'}: {name} no longer has the exported records",
                remedy=self._rebuild(),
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
                remedy=f"{ACCEPT}. {NEW_TOPIC}",
            )
        if settings.partitions not in (None, info.partitions) or info.partitions > MAX_PARTITIONS:
            raise SettingsError(
                f"Wrong number of partitions: {name} has {info.partitions}, not "
                f"{settings.partitions or f'at most {MAX_PARTITIONS}'}",
                remedy="Leave out --partitions, or export to a new topic",
            )
        return info

    def check_timestamps(self, configs: Mapping[str, str]) -> None:
        """Checks that a topic with these configs keeps its records' timestamps."""
        if configs.get(TIMESTAMP_TYPE) == APPEND_TIME:
            raise SettingsError(
                f"Target replaces timestamps: {self._name} has {TIMESTAMP_TYPE}={APPEND_TIME}, so its consumers would "
                "get other times than the events have, and each region its own",
                remedy=f"Set {TIMESTAMP_TYPE}=CreateTime on the topic, with kafka-configs.sh if it exists",
            )

    def refill_refused(self) -> StateError:
        """Returns the error for a reset that would write a deleted topic's events again."""
        return StateError(
            f"Reset would repeat events: {self._name} was deleted, and its consumers would take the same events for "
            "new ones",
            remedy=self._rebuild(),
        )

    def _rebuild(self) -> str:
        if self._settings.federation is None:
            return f"{NEW_TOPIC}, and let its consumers start with an empty state"
        return f"{REBUILD}. Without a peer: {NEW_TOPIC}, and let its consumers start with an empty state"

    def newest(self, ranges: list[range]) -> tuple[int, str | None]:
        """Returns the highest sequence number among the partitions' last records and its position, or 0 and None."""
        lasts = (self._inspector.last(self._name, number, offsets) for number, offsets in enumerate(ranges))
        found = [(records.sequence_of(one.headers) or 0, one.headers) for one in lasts if one is not None]
        sequence, headers = max(found, key=lambda pair: pair[0], default=(0, ()))
        position = records.header(headers, records.POSITION) or b""
        return sequence, position.decode() if sequence and _POSITION.fullmatch(position) else None

    def tail(self, state: TopicState, count: int) -> Iterator[Record]:
        """Yields at least the last `count` numbers' records since the last reset, in any order."""
        after, seen = max(0, state.sequence - count), set[int]()
        ranges = self._inspector.settled_ranges(self._name, len(state.checked))
        is_whole = True
        for number, (offsets, first) in enumerate(zip(ranges, state.first_offsets, strict=True)):
            for record in self._inspector.backwards(self._name, number, range(max(first, offsets.start), offsets.stop)):
                if (sequence := records.sequence_of(record.headers) or 0) <= after:
                    break
                seen.add(sequence)
                yield record
            else:
                is_whole &= offsets.start <= first
        if not is_whole and len(seen) < state.sequence - after:
            raise StateError(
                f"Cannot continue without repeats: Kafka has deleted the last records of {self._name}", remedy=NEW_TOPIC
            )

    def check_unused(self, ranges: list[range]) -> None:
        """Checks a topic that has no saved state."""
        if not any(offsets.stop for offsets in ranges):
            return
        if (position := self.newest(ranges)[1]) is None:
            raise StateError(
                f"Target is not empty: {self._name} has records that no export wrote",
                remedy="Use another --to. To append to them, run this command once with `--reset --start earliest`",
            )
        raise StateError(
            f"Saved position is missing: {self._name} has exported records, but {self._settings.position_topic} was "
            "deleted or emptied",
            remedy=self._continue_after(position),
        )

    def _continue_after(self, position: str | None) -> str:
        if position is None or self._settings.cdc is not None:  # a row's position is no cursor
            return NEW_TOPIC
        return f"To continue after the last record, run this command once with `--reset --start {position}`"

    def check_records(self, state: TopicState) -> list[range]:
        """Checks that the records from `state.checked` on are those of this committed state, and advances that.

        Returns the partitions' offsets.
        """
        checked, ranges = state.checked, self._inspector.ranges(self._name, len(state.checked))
        unchecked = {number: range(max(checked[number], at.start), at.stop) for number, at in enumerate(ranges)}
        lasts = [self._last_of(found) for found in self._inspector.read(self._name, unchecked)]
        if (highest := max(sequence for sequence, _ in lasts)) > state.sequence:
            raise StateError(
                f"Saved position is out of date: {self._name} has record {highest}, but "
                f"{self._settings.position_topic} ends at record {state.sequence}",
                remedy=f"{_CAUSE}, and for another writer. {self._continue_after(self.newest(ranges)[1])}",
            )
        for number, (offsets, (sequence, _)) in enumerate(zip(ranges, lasts, strict=True)):
            has_expired = not sequence and offsets.start > checked[number]
            if offsets.stop < checked[number] or (state.lasts and sequence < state.lasts[number] and not has_expired):
                raise self._lost(f"{self._name}[{number}]", ranges)
        is_whole = all(at.start <= first for at, first in zip(ranges, state.first_offsets, strict=True))
        if not state.lasts and is_whole and max(state.since, highest or self.newest(ranges)[0]) < state.sequence:
            raise self._lost(self._name, ranges)
        state.lasts = [sequence for sequence, _ in lasts]
        state.checked = [offset if sequence else at.stop for (sequence, offset), at in zip(lasts, ranges, strict=True)]
        return ranges

    def _last_of(self, found: Iterator[Record]) -> tuple[int, int]:
        """Returns the number and offset of a partition's last record, or zeros. The numbers must rise."""
        last = 0, 0
        for record in found:
            if (sequence := records.sequence_of(record.headers) or 0) <= last[0]:
                raise StateError(
                    f"Foreign record: this export did not write {self._name}[{record.partition}]@{record.offset}",
                    remedy=f"Allow only the export to write to the topic. {ACCEPT}. {NEW_TOPIC}",
                )
            last = sequence, record.offset
        return last

    def _lost(self, where: str, ranges: list[range]) -> StateError:
        """With several partitions, going back would repeat the records of the others."""
        remedy = self._continue_after(self.newest(ranges)[1] if len(ranges) == 1 else None)
        if self._settings.federation is not None:  # records that are written again get other numbers than the peers'
            remedy = self._rebuild()
        return StateError(
            f"Target has lost records: {where} ends before the last record that was committed to it",
            remedy=f"{_CAUSE}. {remedy}",
        )
