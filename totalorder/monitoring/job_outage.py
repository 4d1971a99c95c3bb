"""Reads what decides whether live delivery continues without the job, and for how long."""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping

from totalorder.kafka.kafka_python.probe import KafkaProbe, Offsets, Span
from totalorder.monitoring.backlog import backlogs
from totalorder.monitoring.observation import Backlog, BacklogSlices, Expiry, ExpiryKind
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.log import SliceLog
from totalorder.sequencer.wire.stamps import Source

READ_S = 10.0
"""How long an observation reads the slice log. The next one continues."""
_POLICY, _RETENTION, _COMPACTION_LAG = "cleanup.policy", "retention.ms", "min.compaction.lag.ms"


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


class BacklogSearch:
    """Searches the slice log for unstamped backlog slices. Live subscribers of their topics wait for the job there."""

    def __init__(self, probe: KafkaProbe) -> None:
        self._probe = probe
        self._begin = -1
        self._log = SliceLog()
        self._ends: dict[Source, int] = {}
        """The end of the last backlog slice in each partition."""

    def run(self, span: Span, waiting: Mapping[Source, int]) -> BacklogSlices:
        """Returns what the span has after the offsets in `waiting`. It must start with a key record."""
        at, begin, end = span
        if begin != self._begin:
            self._begin, self._log, self._ends = begin, SliceLog(), {}

        deadline, is_complete = time.monotonic() + READ_S, True
        for record in self._probe.records({at: (max(begin, self._log.next_offset), end)}):
            piece = self._log.add(record.offset, record.value)
            if piece is not None and piece.is_backlog:
                self._ends |= {each.source: each.end for each in piece.ranges}
            if time.monotonic() > deadline:
                is_complete = False
                break

        topics = frozenset(source.topic for source, end in self._ends.items() if end > waiting.get(source, end))
        return BacklogSlices(topics, is_complete)
