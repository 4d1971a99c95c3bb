"""Writes a receipt for each event that a reset passes, so that the audits can tell it from a missed event.

Finished events get one too. Their process may have ended before it sent theirs, and no later one will pass them.
"""

import numpy as np

from totalorder.kafka.block import Ints
from totalorder.reset.logs import DomainLogs
from totalorder.reset.plan import Plan
from totalorder.reset.scan import Scan, Stamps
from totalorder.sequencer.wire.receipts import Outcome, Receipts, encode_receipts
from totalorder.sequencer.wire.stamps import Source

_AT_ONCE = 50_000


class ReceiptWriter:
    """Reports in the name of the reset's own grant."""

    def __init__(self, logs: DomainLogs, *, generation: int, nonce: str) -> None:
        self._logs, self._generation, self._nonce = logs, generation, nonce
        self._partition = logs.partition_of_id(logs.names.receipts)
        self._topics: dict[str, int] = {}
        self._sources: dict[Source, int] = {}
        self._unsent: list[Ints] = []
        """Tables with the lines topic, source, offset, n, g and outcome."""
        self._sent = self._added = 0

    def write(self, plan: Plan) -> None:
        """Send all receipts of a plan."""
        logs, saved_g = self._logs, plan.subscription.saved.position.g
        scan = Scan(logs, plan.subscription, plan.finished, min(saved_g, plan.finished.g))
        if scan.gap_g and plan.g > saved_g and plan.restarts:
            self._add_notice(Source(logs.names.stamps, logs.origin.log, 0), 0, min(scan.gap_g, plan.g))
        for loss in plan.losses:
            for partition, (begin, _) in sorted(loss.lost.items()):
                self._add_notice(Source(loss.topic, loss.topic_id, partition), begin, loss.g)

        for stamps in scan.through(plan.last_g):
            self._add_events(plan, stamps)
        self._send()

    def _add_events(self, plan: Plan, stamps: Stamps) -> None:
        rows = stamps.rows
        is_skipped = stamps.is_pending & ~plan.pending_in(stamps)
        is_reported = is_skipped
        if not plan.stays and not plan.finished.doubt:
            is_reported = is_skipped | (stamps.is_subscribed & (rows.g <= max(plan.g, plan.finished.g)))
        outcome = np.select([is_skipped, stamps.is_handled], [Outcome.SKIPPED, Outcome.FILTERED], Outcome.UNKNOWN)

        ids = sorted(stamps.names)
        topics = np.array([self._topics.setdefault(stamps.names[each], len(self._topics)) for each in ids])
        sources = np.array([self._sources.setdefault(each, len(self._sources)) for each in stamps.sources])
        topic = topics[np.searchsorted(ids, rows.topic)]
        self._add(np.stack([topic, sources[rows.source], rows.offset, rows.n, rows.g, outcome])[:, is_reported])

    def _add_notice(self, source: Source, offset: int, g: int) -> None:
        topic = self._topics.setdefault(source.topic, len(self._topics))
        number = self._sources.setdefault(source, len(self._sources))
        self._add(np.array([[topic, number, offset, 0, g, Outcome.SKIPPED]]).T)

    def _add(self, table: Ints) -> None:
        if table.size:
            self._unsent.append(table)
            self._added += table.shape[1]
        if self._added - self._sent >= _AT_ONCE:
            self._send()

    def _send(self) -> None:
        if not self._unsent:
            return
        options = self._logs.options
        topic, source, offset, n, g, outcome = np.ascontiguousarray(np.concatenate(self._unsent, axis=1))
        is_inferred = outcome == Outcome.UNKNOWN
        receipts = Receipts(
            domain=options.domain,
            id=options.id,
            nonce=self._nonce,
            topics=tuple(self._topics),
            sources=tuple(self._sources),
            generation=np.full(len(g), self._generation),
            sequence=np.arange(self._sent, self._added) + 1,
            topic=topic,
            source=source,
            offset=offset,
            n=n,
            g=g,
            redelivered=is_inferred,
            lost=n == 0,
            delivered_ms=np.full(len(g), int(options.wall_clock() * 1000)),
            has_outcomes=True,
            outcome=outcome,
            inferred=is_inferred,
            before_grant=np.ones(len(g), np.bool_),
        )

        for record in encode_receipts(receipts):
            self._logs.transport.send(self._partition, options.id.encode(), record.value, headers=record.headers)
        self._unsent, self._sent = [], self._added
