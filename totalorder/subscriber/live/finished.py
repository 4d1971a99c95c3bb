"""`FinishedOffsets`: how far a live Subscriber has come without stamps, in offsets that `status` can compare.

No process resumes from these offsets, so they may be too low for a while. They are never too high.
"""

import math
from collections.abc import Mapping

from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.live.ledger import Ledger
from totalorder.subscriber.live.ordering.checkpoints import CONTROL
from totalorder.subscriber.live.ordering.machine import LiveMachine


class FinishedOffsets:
    """Follows the ledger's acknowledgements. Those of confirmed deliveries are left to the saved position."""

    def __init__(self, machine: LiveMachine, ledger: Ledger) -> None:
        self._machine = machine
        self._ledger = ledger
        self._offsets: dict[Source, int] = {}
        self._acknowledged = -math.inf
        """The last delivery number that `_offsets` covers."""
        self._passed: tuple[int, Mapping[Source, int]] | None = None
        """A delivery number, and offsets that are finished once it is acknowledged."""

    def update(self, last_delivered: int) -> Mapping[Source, int]:
        """Return the offsets below which every event of the subscription is acknowledged."""
        ledger = self._ledger
        acknowledged = min(ledger.acknowledged, last_delivered)  # a replay counts up to 0
        if acknowledged > self._acknowledged and ledger.pending:
            self._raise_to(ledger.unconfirmed.ends(self._acknowledged, acknowledged))
            self._raise_past_late(acknowledged)
            self._acknowledged = acknowledged

        self._take_passed(acknowledged)
        if self._passed is None and self._machine.is_following and not self._machine.is_next_late:
            self._passed = last_delivered, self._passed_offsets()
            self._take_passed(acknowledged)
        return self._offsets

    def _raise_past_late(self, acknowledged: int) -> None:
        for (source, offset), sequence in reversed(self._ledger.late.items()):
            if sequence <= self._acknowledged:
                break
            if sequence <= acknowledged:
                self._raise_to({source: offset + 1})

    def _passed_offsets(self) -> dict[Source, int]:
        """Return where the next slice begins, which is also after transaction markers and other topics' events."""
        queue = self._machine.queue
        unfetched = self._machine.late.unfetched
        if queue.log.layout is None or queue.log.layout.topic_by == "topic":
            passed = queue.passed
        else:  # `status` does not know which Kafka topics `kafka_topics` leaves out
            passed = dict(zip(queue.partitions.sources, queue.partitions.passed.tolist(), strict=True))
        return {source: end for source, end in passed.items() if source != CONTROL and source not in unfetched}

    def _take_passed(self, acknowledged: int) -> None:
        if self._passed is not None and self._passed[0] <= acknowledged:
            self._raise_to(self._passed[1])
            self._passed = None

    def _raise_to(self, ends: Mapping[Source, int]) -> None:
        for source, end in ends.items():
            if end > self._offsets.get(source, 0):
                self._offsets[source] = end
