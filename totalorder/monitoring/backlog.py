"""Measures how many records lie between a reader's offsets and its targets, and how old they are."""

from collections.abc import Mapping, Sequence

from totalorder.kafka.kafka_python.probe import KafkaProbe, Offsets, Span, TopicInfo
from totalorder.monitoring.observation import Backlog
from totalorder.sequencer.wire.stamps import Source

MAX_FETCHES = 400
"""The most partitions whose first pending record is fetched, for all readers together."""
_MIN_FETCHES = 4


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
