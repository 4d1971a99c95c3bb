"""Measures how many records lie between a reader's offsets and its targets, how old they are and when they expire."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from totalorder.kafka.kafka_python.probe import KafkaProbe, Offsets, Span, TopicInfo
from totalorder.monitoring.observation import Backlog, Expiry, ExpiryKind
from totalorder.sequencer.wire.cuts import Cut
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source

MAX_FETCHES = 400
"""The most partitions whose first pending record is fetched, for all readers together."""
_MIN_FETCHES = 4
_STALLED_MS = 30_000
_POLICY, _RETENTION, _COMPACTION_LAG = "cleanup.policy", "retention.ms", "min.compaction.lag.ms"


def backlogs(probe: KafkaProbe, readers: Sequence[tuple[Offsets, Offsets]], now_ms: int | None = None) -> list[Backlog]:
    """Returns the backlog of each reader, given its offsets and its targets.

    If there is too much to fetch, ages come from the partitions and readers with the most pending offsets. They come
    from the records' timestamps, except those that are missing or after `now_ms`.
    """
    pending = [_pending(offsets, targets) for offsets, targets in readers]
    each = max(_MIN_FETCHES, MAX_FETCHES // max(1, sum(map(bool, pending))))
    furthest = sorted(pending, key=lambda spans: -sum(end - begin for _, begin, end in spans))
    times = probe.first_times([span for spans in furthest for span in spans[:each]][:MAX_FETCHES])
    return [_backlog(*reader, spans, times, now_ms) for reader, spans in zip(readers, pending, strict=True)]


def first_pending(backlog: Backlog, topics: Mapping[str, TopicInfo]) -> dict[Source, int]:
    """Returns the first pending offset of each partition that has one."""
    return {Source(at.topic, topics[at.topic].topic_id, at.partition): backlog.offsets[at] for at in backlog.pending}


def stamping_rate(cuts: Sequence[tuple[int, Cut]], since_ms: int | None, now_ms: int) -> float | None:
    """Returns the offsets per second of the batches planned after `since_ms`, or None if they are too few or stalled.

    `cuts` are the newest ones, each with its time. A trigger has finished when the next one's first cut is written.
    """
    later = [(time_ms, cut) for time_ms, cut in cuts if since_ms is not None and time_ms >= since_ms]
    firsts = [index for index, (_, cut) in enumerate(later) if not cut.earlier]
    if not firsts:
        return None
    (began_ms, _), (ended_ms, _) = later[firsts[0]], later[firsts[-1]]
    if (took_ms := ended_ms - began_ms) <= 0 or now_ms - ended_ms > max(took_ms, _STALLED_MS):
        return None
    return 1000 * sum(int(cut.count.sum()) for _, cut in later[firsts[0] : firsts[-1]]) / took_ms


def plausible(time_ms: int | None, now_ms: int | None) -> int | None:
    """Returns a producer's timestamp, or None if it is -1, which means that there is none, or in the future."""
    return None if time_ms is None or time_ms < 0 or (now_ms is not None and time_ms > now_ms) else time_ms


def not_before(earliest_ms: int | None, time_ms: int | None) -> int | None:
    """Returns the later of two times that may be unknown."""
    return max((each for each in (earliest_ms, time_ms) if each is not None), default=None)


def _pending(offsets: Offsets, targets: Offsets) -> list[Span]:
    spans = [(at, offsets[at], end) for at, end in targets.items() if offsets[at] < end]
    return sorted(spans, key=lambda span: span[1] - span[2])


def _backlog(
    offsets: Offsets, targets: Offsets, spans: list[Span], times: Mapping[Span, int | None], now_ms: int | None
) -> Backlog:
    # A span without records holds only transaction markers and aborted records, which nobody waits for.
    real = [span for span in spans if times.get(span, 0) is not None]
    known = [time_ms for span in real if (time_ms := plausible(times.get(span), now_ms)) is not None]
    pending = {at: end - begin for at, begin, end in real}
    return Backlog(offsets=offsets, targets=targets, pending=pending, since_ms=min(known, default=None))


def expiries(probe: KafkaProbe, names: DomainTopics, unstamped: Backlog, now_ms: int) -> Iterator[Expiry]:
    """Yields when Kafka may first remove records that the job has not stamped, for each topic that has some."""
    if not unstamped.pending:
        return
    targets: defaultdict[str, Offsets] = defaultdict(dict)
    for at in unstamped.pending:
        if at.topic != names.control:
            targets[at.topic][at] = unstamped.targets[at]

    # Kafka counts from a record's timestamp, which may be much older than the outage.
    offsets = dict(unstamped.offsets)
    found = backlogs(probe, [(offsets, ends) for ends in targets.values()], now_ms)
    oldest_ms = {topic: each.since_ms for topic, each in zip(targets, found, strict=True)}

    configs = probe.configs([*targets, names.slices], [_POLICY, _RETENTION, _COMPACTION_LAG])
    for topic, config in configs.items():
        since_ms = oldest_ms.get(topic) or unstamped.since_ms or now_ms
        if not config:
            yield Expiry(kind="retention", topic=topic, time_ms=None)
        for kind, lifetime_ms in _lifetimes(config):
            yield Expiry(kind=kind, topic=topic, time_ms=since_ms + lifetime_ms)


def _lifetimes(config: Mapping[str, str]) -> Iterator[tuple[ExpiryKind, int]]:
    policy = config.get(_POLICY) or "delete"
    retention_ms = int(config.get(_RETENTION) or -1)
    if "delete" in policy and retention_ms >= 0:
        yield "retention", retention_ms
    if "compact" in policy:
        yield "compaction", int(config.get(_COMPACTION_LAG) or 0)
