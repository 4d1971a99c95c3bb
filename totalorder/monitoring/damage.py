"""Finds the signs that Kafka has truncated or corrupted a domain's records."""

import time
from collections.abc import Collection, Iterable, Iterator, Mapping

from totalorder.errors import SettingsError
from totalorder.jobs.topics.stop_note import note_in
from totalorder.kafka.kafka_python.probe import KafkaProbe, Offsets, Span, TopicInfo
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.monitoring.observation import Backlog, DamageSign
from totalorder.sequencer.wire.damage import RESTORED, Damage, repair_command
from totalorder.sequencer.wire.position import AcknowledgedProgress
from totalorder.sequencer.wire.stamps import Source

_SCAN_OFFSETS, _SCAN_S = 1_000, 2.0


def stop_note(probe: KafkaProbe, state: str, job_ms: int) -> list[DamageSign]:
    """Returns the damage that has stopped the job after `job_ms`. Permission to read the state topic is optional."""
    at = NamedPartition(state, 0)
    try:
        with probe.session():
            found = probe.topics([state]).get(state)
            end = probe.ends([at])[at] if found and found.online else 0
            records = list(probe.records({at: (max(0, end - 1), end)}))
    except SettingsError:
        return []
    notes = [note_in(record) for record in records if record.timestamp_ms >= job_ms]
    return [DamageSign(*note) for note in notes if note is not None]


def truncations(stamped: Offsets, highs: Offsets, topics: Collection[str]) -> Iterator[DamageSign]:
    """Yields the partitions that end before their stamps. `highs` must be newer than `stamped`."""
    for at, high in highs.items():
        if high < stamped[at]:
            yield DamageSign(
                f"Partition was truncated: {at.topic}[{at.partition}] has lost at least offsets {high} to "
                f"{stamped[at] - 1}",
                f"To accept the loss, run {repair_command(*at)}" if at.topic in topics else RESTORED,
            )


def lost_histories(positions: Mapping[str, AcknowledgedProgress], stamps_ends: Offsets) -> Iterator[DamageSign]:
    """Yields the subscriptions that have read stamps which Kafka lacks. `stamps_ends` must be newer than they are."""
    for id_, progress in positions.items():
        marks = progress.stamps
        if any(at.partition in marks and marks[at.partition].offset > end for at, end in stamps_ends.items()):
            yield DamageSign(f"Stamps are missing: {id_} has saved g {progress.g}, which is after their end", RESTORED)


class CorruptionScan:
    """Reads the first pending records of readers that have not advanced since the previous observation."""

    def __init__(self, probe: KafkaProbe) -> None:
        self._probe = probe
        self._waiting: set[tuple[NamedPartition, int]] | None = None

    def run(
        self, backlogs: Iterable[Backlog], topics: Mapping[str, TopicInfo], accepted: Collection[Damage]
    ) -> list[DamageSign]:
        """Returns the corrupt batches that no repair has accepted."""
        targets = {(at, each.offsets[at]): each.targets[at] for each in backlogs for at in each.pending}
        stalled = [place for place in targets if self._waiting is None or place in self._waiting]
        self._waiting = set(targets)

        found, deadline = [], time.monotonic() + _SCAN_S
        for at, begin in stalled:
            if at.topic in topics and time.monotonic() < deadline:
                source = Source(at.topic, topics[at.topic].topic_id, at.partition)
                span = at, begin, min(targets[at, begin], begin + _SCAN_OFFSETS)
                found += self._first_in(span, [each for each in accepted if each.source == source])
        return found

    def _first_in(self, span: Span, accepted: Collection[Damage]) -> list[DamageSign]:
        at, begin, end = span
        while offsets := self._probe.first_corrupt((at, begin, end)):
            covering = [each.end for each in accepted if each.begin <= offsets.start < each.end]
            if not covering:
                what = f"Cannot read a record: {at.topic}[{at.partition}], offsets {offsets[0]} to {offsets[-1]}"
                remedy = f"They are corrupt. If no replica is intact, accept the loss with {repair_command(*at)}"
                return [DamageSign(what, remedy)]
            begin = max(covering)
        return []
