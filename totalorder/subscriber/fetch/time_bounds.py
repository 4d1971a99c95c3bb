"""Resolves the times of a read without a subscription.

A Subscriber's grant follows all earlier events. A Reader has none, so it learns from the cuts what is still unstamped.
"""

import logging
from collections.abc import Callable, Sequence
from datetime import datetime

from totalorder.errors import SequencerUnavailable
from totalorder.kafka.transport import Partition, Transport, headers_of
from totalorder.sequencer.wire.control import Answer, Retired
from totalorder.sequencer.wire.cuts import LAST_CUTS, Cut, CutsAssembler, stamped_offsets, start_of_newest_trigger
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.fetch.publication import Boundary, BoundaryFinder, Span, if_readable
from totalorder.subscriber.fetch.seek import StartLocator
from totalorder.subscriber.fetch.stamps_scanner import Others
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.start import Published, ms_of

_LOG = logging.getLogger("totalorder.subscriber")
_WARN_S = 5.0
_RESTS = 3
"""How many polls pass between two checks of the job's progress."""


class TimeBounds:
    """Uses a transport that reads nothing but grants.

    Args:
        transport: That transport.
        domain: The domain's name.
        choice: The chosen topics.
        others: Receives the records of other topics; see StampsScanner.
        read_grants: Returns all records of the grants topic.
    """

    def __init__(
        self,
        transport: Transport,
        domain: str,
        choice: TopicFilter,
        *,
        others: Others,
        read_grants: Callable[[], Sequence[Answer]],
    ) -> None:
        self._transport = transport
        self._choice = choice
        self._others = others
        self._read_grants = read_grants
        self._names = DomainTopics(domain=domain)
        self._finder = BoundaryFinder(transport, domain, choice, others)

    def resolve(self, point: Published, clock: Callable[[], float], timeout_s: float) -> Span:
        """Return a point's place, once the events before it are stamped.

        Raises SequencerUnavailable if no batch comes for `timeout_s` until then, and the errors of `BoundaryFinder.at`.
        """
        boundary = self._finder.at(ms_of(point))
        self._finder.warn_of_doubts(boundary, ms_of(point))

        batch, waiting = self._progress(boundary)
        started_at = advanced_at = clock()
        has_warned = False
        while waiting is not None:
            why = f"{waiting.topic}[{waiting.partition}] has unstamped events from before {point}"
            if clock() >= advanced_at + timeout_s:
                raise SequencerUnavailable(
                    f"No batch from the sequencer of domain {self._names.domain!r} within {timeout_s:g} s: {why}",
                    remedy="Start `totalorder sequence`, or use a time before it stopped",
                )
            if not has_warned and clock() >= started_at + _WARN_S:
                has_warned = True
                _LOG.warning("a reader waits for the job, because %s. `totalorder status` shows its progress", why)

            for _ in range(_RESTS):
                self._finder.rest()
            previous = batch
            batch, waiting = self._progress(boundary)
            if batch > previous:
                advanced_at = clock()

        return self._locator().span(point, boundary, batch, self._read_grants())

    def resolve_any(self, point: Published | datetime, clock: Callable[[], float], timeout_s: float) -> Span | None:
        """Like `resolve`, but for a plain time return None if the times of publication are unknown."""
        if isinstance(point, Published):
            return self.resolve(point, clock, timeout_s)
        with if_readable():
            return self.resolve(Published(point), clock, timeout_s)
        return None

    def _progress(self, boundary: Boundary) -> tuple[int, Source | None]:
        """Return the newest batch's number, and a partition that has unstamped events before the boundary."""
        trigger = self._newest_trigger()
        newest = self._locator().log.newest()

        # Without a cut, the domain has been idle since it started or for its whole retention.
        stamped = stamped_offsets(trigger, newest.cut if newest else 0) if trigger else boundary.starts

        retired = {answer.topic_id for answer in self._read_grants() if isinstance(answer, Retired)}
        ranges = {
            source: range(stamped.get(source, 0), end)
            for source, end in boundary.chosen.items()
            if source.topic_id not in retired
        }
        return newest.batch if newest else 0, self._finder.first_with_records(ranges)

    def _newest_trigger(self) -> tuple[Cut, ...]:
        at = Partition(self._names.cuts, 0)
        first, end = self._finder.held(at)
        records = self._finder.records(at, max(first, end - LAST_CUTS), end)
        # The trigger's own key cut may be a stale one.
        start = start_of_newest_trigger([headers_of(record) for record in records], cuts_before=1)

        assembler = CutsAssembler(domain=self._names.domain, seeks_newest=True)
        for record in records[start:]:
            assembler.add(record.value, headers_of(record))
        return assembler.trigger

    def _locator(self) -> StartLocator:
        partitions = self._transport.partitions(self._names.stamps)
        return StartLocator(self._transport, self._names.domain, self._choice, partitions, self._others)
