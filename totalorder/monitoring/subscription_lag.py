"""Measures each subscription's backlog, and counts the events that Kafka deleted before it read them."""

import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from totalorder.kafka.kafka_python.probe import KafkaProbe, Offsets, TopicInfo, by_partition
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.monitoring.backlog import backlogs, first_pending, not_before
from totalorder.monitoring.observation import Backlog
from totalorder.monitoring.slice_search import SliceSearch
from totalorder.monitoring.unread import MAX_RECORDS, UnreadStamps
from totalorder.sequencer.wire.position import AcknowledgedProgress
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.sequencer.wire.stamps_codec import decode_part

READ_S = 10.0
"""How long an observation reads stamps, and then slices. Subscriptions that it does not reach get an estimated age."""


@dataclass(frozen=True, kw_only=True)
class DomainOffsets:
    """The offsets that saved positions are compared with.

    Attributes:
        topics: The event topics.
        stamps: The stamps topic.
        starts: The oldest offset of each of their partitions.
        stamped: The offset up to which each event partition is stamped.
        ends: The offset up to which each of them can be read.
        skipped: The position of the last loss that the job has recorded in each Kafka topic.
    """

    time_ms: int
    topics: Mapping[str, TopicInfo]
    stamps: TopicInfo
    starts: Offsets
    stamped: Offsets
    ends: Offsets
    skipped: Mapping[KafkaTopic, int]


class SubscriptionLag:
    """Keeps what it has read for a subscription for as long as the saved position stays the same."""

    def __init__(self, probe: KafkaProbe) -> None:
        self._probe = probe
        self._unread: dict[str, UnreadStamps] = {}

    def measure(self, live: Mapping[str, AcknowledgedProgress], domain: DomainOffsets) -> dict[str, Backlog]:
        """Returns the backlog of each subscription, given its saved position."""
        found = backlogs(self._probe, [_reader(progress, domain) for progress in live.values()], domain.time_ms)
        by_id, kept = dict(zip(live, found, strict=True)), self._unread
        starts = {at.partition: domain.starts[at] for at in domain.stamps.online}
        self._unread = {
            id_: kept[id_] if id_ in kept and kept[id_].is_current(progress, starts) else UnreadStamps(progress, starts)
            for id_, progress in live.items()
        }
        ends = self._probe.ends(domain.stamps.online) if live else {}
        deadline = time.monotonic() + READ_S
        for id_ in sorted(by_id, key=lambda id_: live[id_].g):
            by_id[id_] = self._by_stamps(by_id[id_], self._unread[id_], domain, ends, deadline)
        return by_id

    def _of_deleted_topics(self, counts: Mapping[Source, int], domain: DomainOffsets) -> dict[Source, int]:
        """Returns the counts of the sources whose topics were deleted. A topic that is retired may still exist."""
        others = {each: count for each, count in counts.items() if not _exists(each, domain.topics)}
        names = {each.topic for each in others}.intersection(self._probe.topic_names()) if others else ()
        existing = self._probe.topics(names)
        return {each: count for each, count in others.items() if not _exists(each, existing)}

    def _by_stamps(
        self, backlog: Backlog, unread: UnreadStamps, domain: DomainOffsets, stamps_ends: Offsets, deadline: float
    ) -> Backlog:
        progress = unread.progress
        saved = progress.sources
        places = {Source(name, domain.topics[name].topic_id, n): NamedPartition(name, n) for name, n in backlog.targets}
        starts = {each: domain.starts[at] for each, at in places.items() if saved.get(each, 0) < domain.starts[at]}
        ends = {at: end for at, end in stamps_ends.items() if at.partition in unread.offsets}
        doubtful = None if unread.has_gap or _lacks_a_topic(progress, domain.topics) else starts.keys()
        if backlog.pending or doubtful is None or doubtful:
            for at, end in ends.items():
                self._read(unread, at, end, doubtful, deadline)
        is_complete = all(unread.offsets[at.partition] >= end for at, end in ends.items())
        lost = {
            each: start - saved.get(each, 0)
            for each, start in starts.items()
            if domain.skipped.get(each.kafka_topic, 0) > progress.g  # These events have no stamps.
        }
        for counts in (
            unread.lost(starts, is_complete=is_complete),
            self._of_deleted_topics(unread.counts(), domain),
            unread.unordered({each: backlog.targets[at] for each, at in places.items()}),
        ):
            lost |= {each: max(count, lost.get(each, 0)) for each, count in counts.items()}
        since_ms = unread.since_ms or not_before(unread.read_to_ms, backlog.since_ms)
        return replace(backlog, since_ms=since_ms, lost=sum(lost.values()))

    def _read(
        self, unread: UnreadStamps, at: NamedPartition, end: int, doubtful: Collection[Source] | None, deadline: float
    ) -> None:
        """Reads until the doubtful sources are settled, or to the end if any source may have losses."""
        begin = unread.offsets[at.partition]
        records = self._probe.records({at: (begin, min(end, begin + MAX_RECORDS))})
        while (doubtful is None or unread.needs_more(at.partition, doubtful)) and time.monotonic() < deadline:
            if (record := next(records, None)) is None:
                unread.offsets[at.partition] = max(begin, min(end, begin + MAX_RECORDS))
                return
            unread.add(at.partition, record.offset, record.timestamp_ms, decode_part(record.value))


class LiveLag:
    """Measures live subscriptions from the offsets that they have finished to the end of the slice log.

    Only their own partitions count, so a quiet subscription has no lag however old its saved position is.
    """

    def __init__(self, probe: KafkaProbe) -> None:
        self._probe = probe
        self._since: dict[str, tuple[dict[Source, int], int | None]] = {}
        """The first pending offsets of each subscription that lags, and when they were sampled."""

    def measure(
        self,
        by_stamps: Mapping[str, Backlog],
        finished: Mapping[str, Mapping[Source, int]],
        domain: DomainOffsets,
        slices: SliceSearch,
    ) -> dict[str, Backlog]:
        """Returns the backlog of each subscription in `finished`. It keeps the losses of the one by stamps."""
        sampled = by_partition(slices.ends(), domain.topics) if finished else {}
        readers = [_live_reader(by_stamps[id_], offsets, sampled, domain) for id_, offsets in finished.items()]
        found = dict(zip(finished, backlogs(self._probe, readers, domain.time_ms), strict=True))

        kept, self._since, deadline = self._since, {}, time.monotonic() + READ_S
        for id_, backlog in sorted(found.items(), key=lambda item: -sum(item[1].pending.values())):
            waiting = first_pending(backlog, domain.topics)
            since_ms = by_stamps[id_].since_ms or backlog.since_ms if waiting else None
            if waiting and id_ in kept and kept[id_][0] == waiting:
                _, since_ms = self._since[id_] = kept[id_]
            elif waiting and time.monotonic() < deadline:
                _, since_ms = self._since[id_] = waiting, slices.sampled_ms(waiting, since_ms)
            found[id_] = replace(backlog, since_ms=since_ms, lost=by_stamps[id_].lost)
        return found


def _live_reader(
    by_stamps: Backlog, finished: Mapping[Source, int], sampled: Offsets, domain: DomainOffsets
) -> tuple[Offsets, Offsets]:
    reached = by_partition(finished, domain.topics)
    offsets = {at: max(offset, reached.get(at, 0)) for at, offset in by_stamps.offsets.items()}
    targets = {at: max(end, min(sampled.get(at, 0), domain.ends[at])) for at, end in by_stamps.targets.items()}
    return offsets, targets


def _lacks_a_topic(progress: AcknowledgedProgress, topics: Mapping[str, TopicInfo]) -> bool:
    is_unknown = progress.topic_by == "topic" and any(name not in topics for name in progress.topics.values())
    return is_unknown or not all(_exists(source, topics) for source in progress.sources)


def _exists(source: Source, topics: Mapping[str, TopicInfo]) -> bool:
    return source.topic in topics and topics[source.topic].topic_id == source.topic_id


def _reader(progress: AcknowledgedProgress, domain: DomainOffsets) -> tuple[Offsets, Offsets]:
    topics = domain.topics
    names = topics.keys() & progress.topics.values() if progress.topic_by == "topic" else topics.keys()
    saved = by_partition(progress.sources, topics)
    targets = {at: domain.stamped[at] for name in names for at in topics[name].online}
    return {at: max(saved.get(at, 0), domain.starts[at]) for at in targets}, targets
