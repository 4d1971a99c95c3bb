"""Reports a federation subscriber's deliveries to each site, in the site's own format for receipts.

The delivery index counts across all sites, so the sites' lineage tables together give the order of the deliveries. The
receipts name the subscriber `<id>@<federation>`. Their nonce starts with "sites:", or with "sites-late:" if the events
were tagged out_of_order. An explicit start can go back in the order, so the audits must see another subscriber from
then on: the name gets a colon and the generation. A receipt waits for its event's acknowledgement, or for the end of
the process. That of a live event also waits for its stamp, and is dropped if the site's stream ends before that.
An event that a filter drops has no receipt, but uses up a delivery index, so that the audits do not report a gap.
"""

import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from itertools import takewhile
from typing import NamedTuple

import numpy as np

from totalorder.errors import BrokerUnavailable, Error
from totalorder.sequencer.wire.receipts import Outcome, Receipts, encode_receipts
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import WireRecord
from totalorder.sites.core.saved import Process
from totalorder.sites.core.stamps import AwaitedStamp
from totalorder.sites.events import SitePart
from totalorder.sites.federation import Federation
from totalorder.sites.session.directory import WAIT_S
from totalorder.sites.session.threads import KafkaLinks
from totalorder.subscriber.event import Lost
from totalorder.subscriber.receipts.journal import DeliveryJournal
from totalorder.subscriber.receipts.spans import outcome_columns

_SEND_S = 1.0
_MAX_RECEIPTS = 200_000
"""With this many unsent receipts for one site, the subscriber stops. Half of them may be waiting for stamps."""
_MAX_HELD = 100_000
"""If this many deliveries are unacknowledged, the older ones are reported with an unknown outcome."""
_LAST_S = 10.0
"""How long the last receipts wait for their stamps."""


class _Receipt(NamedTuple):
    topic: str
    source: Source
    is_late: bool
    stamp: AwaitedStamp | None
    sequence: int
    place: int
    offset: int
    n: int
    g: int
    redelivered: bool
    lost: bool

    @property
    def is_complete(self) -> bool:
        return self.stamp is None or self.stamp.is_settled


class _Result(NamedTuple):
    """What became of a delivery."""

    error: str
    delivered_ms: int
    outcome: int
    attempts: int
    inferred: bool


_Row = tuple[_Receipt, _Result]


class SiteReceipts:
    """Sends receipts in the background. A failed send is repeated.

    `acknowledged` returns the number of the last acknowledged delivery.
    """

    def __init__(
        self,
        federation: Federation,
        links: KafkaLinks,
        subscriber: str,
        process: Process,
        restart: int,
        acknowledged: Callable[[], int],
    ) -> None:
        self.journal, self._acknowledged = DeliveryJournal(time.time), acknowledged
        self._held: deque[tuple[str, _Receipt]] = deque()
        """The deliveries whose outcomes are not final, each with its site."""
        self._federation, self._links, self._process = federation, links, process
        self._name = f"{subscriber}@{federation.name}" + (f":{restart}" if restart else "")
        self._waiting: dict[str, list[_Row]] = {}
        self._sending: dict[str, tuple[Future[None], int]] = {}
        self._send_at = 0.0
        self._last_acknowledged = 0
        self._dropped = 0
        self._dropped_before: deque[int] = deque()
        """For each event that has passed the filter and is not noted yet, the value that `_dropped` had then."""

    def note_filtered(self, passes: list[bool]) -> None:
        """Record which of the next events have passed the filter. `note` must follow for those that have."""
        for has_passed in passes:
            if has_passed:
                self._dropped_before.append(self._dropped)
            else:
                self._dropped += 1

    def note(self, part: SitePart) -> None:
        """Record the delivery of some events or a loss."""
        site, first, found = part.delivery.site, part.items[0], part.items[0].payload
        self.journal.note_taken(part.first)
        if first.g is None and first.stamp is None:
            self._dropped_before.clear()
            return
        is_late, is_lost = part.delivery.is_late, isinstance(found, Lost)
        if first.row is None:
            source, n = Source(found.kafka_topic, found.topic_id, found.partition), 0 if first.stamp else found.n or 0
            records = [(source, found.first_offset if is_lost else found.offset, n)]
        else:
            records = found.records
        for sequence, item in enumerate(part.items, part.first):
            source, offset, n = records[item.row or 0]
            dropped = self._dropped_before.popleft() if self._dropped_before else self._dropped
            numbers = sequence, sequence + dropped, offset, n, item.g or 0
            receipt = _Receipt(
                item.topic or source.topic, source, is_late, item.stamp, *numbers, part.is_redelivered, is_lost
            )
            self._held.append((site, receipt))
        if len(self._held) % (_MAX_RECEIPTS // 10) < len(part.items):
            self._send_at = 0.0

    def _release(self, last: int, acknowledged: int, *, is_final: bool) -> None:
        """Give the deliveries through `last` their outcomes, and queue them for their sites."""
        held = [self._held.popleft() for _ in list(takewhile(lambda one: one[1].sequence <= last, self._held))]
        if not held:
            return
        first, last = held[0][1].sequence, held[-1][1].sequence
        columns = outcome_columns([self.journal.report(first, last)], [last - first + 1])
        self.journal.forget(last)
        if not is_final:
            columns["outcome"][max(0, acknowledged - first + 1) :] = Outcome.UNKNOWN

        errors = [columns["errors"][error] for error in columns["error"].tolist()]
        results = list(map(_Result, errors, *(columns[name].tolist() for name in _Result._fields[1:])))
        for site, receipt in held:
            self._waiting.setdefault(site, []).append((receipt, results[receipt.sequence - first]))

    def end(self) -> None:
        """Release every delivery with the outcome that it has now. No more will be acknowledged."""
        acknowledged = self._last_acknowledged
        with suppress(Error):  # the outcomes of the last transactions then stay unknown
            acknowledged = self._acknowledged()
        self._release(self.journal.end(acknowledged), acknowledged, is_final=True)
        self._held.clear()

    def finish(self, *, waits: bool) -> None:
        """Start sending the last receipts. With `waits`, first wait a while for the stamps of live events."""
        self.end()
        deadline, lasts = self._links.now() + _LAST_S * waits, [own[-1][0] for own in self._waiting.values() if own]
        while self._links.now() < deadline and not all(receipt.is_complete for receipt in lasts):
            self._links.wait(WAIT_S)
        self.send(is_last=True)

    def send(self, *, is_last: bool = False) -> None:
        """Start sending what is due."""
        if self._links.now() < self._send_at and not is_last:
            return
        self._send_at = self._links.now() + _SEND_S
        if self._held:
            self._last_acknowledged = self._acknowledged()
            oldest_kept = self._held[-1][1].sequence - _MAX_HELD
            self._release(max(self._last_acknowledged, oldest_kept), self._last_acknowledged, is_final=False)

        for site, waiting in self._waiting.items():
            if site in self._sending and self._sending[site][0].done():
                result, count = self._sending.pop(site)
                if not isinstance(result.exception(), BrokerUnavailable):
                    result.result()
                    del waiting[:count]
            if len(waiting) >= _MAX_RECEIPTS and not is_last:
                raise BrokerUnavailable(
                    f"Receipts cannot be sent: site {site!r} has not accepted the last {_MAX_RECEIPTS:,}",
                    remedy="Check its brokers, or set receipts=False",
                )
            if (is_last or site not in self._sending) and (due := list(takewhile(lambda r: r[0].is_complete, waiting))):
                self._sending[site] = self._start(site, due), len(due)

    def _start(self, site: str, rows: list[_Row]) -> "Future[None]":
        return self._links.call(site, lambda client: client.send_receipts(self._name, self._encode(site, rows)))

    def _encode(self, site: str, rows: list[_Row]) -> list[WireRecord]:
        stamped = ((one._replace(n=one.stamp.n, g=one.stamp.g) if one.stamp else one, result) for one, result in rows)
        rows = [(one, result) for one, result in stamped if one.g or not one.stamp]
        records: list[WireRecord] = []
        for is_late in (False, True):
            if alike := [row for row in rows if row[0].is_late == is_late]:
                records += encode_receipts(self._receipts(site, alike, is_late=is_late))
        return records

    def _receipts(self, site: str, rows: list[_Row], *, is_late: bool) -> Receipts:
        receipts, results = zip(*rows, strict=True)
        topics = {topic: at for at, topic in enumerate(dict.fromkeys(one.topic for one in receipts))}
        sources = {source: at for at, source in enumerate(dict.fromkeys(one.source for one in receipts))}
        errors = {error: at for at, error in enumerate(dict.fromkeys(["", *(one.error for one in results)]))}
        sequence, index, offset, n, g, redelivered, lost = np.array([one[4:] for one in receipts], np.int64).T
        delivered_ms, outcome, attempts, inferred = np.array([one[1:] for one in results], np.int64).T
        return Receipts(
            domain=self._federation.site(site).domain,
            id=self._name,
            nonce=f"{'sites-late' if is_late else 'sites'}:{self._process.nonce}",
            topics=tuple(topics),
            sources=tuple(sources),
            generation=np.full(len(rows), self._process.generation, np.int64),
            sequence=sequence,
            index=index,
            topic=np.array([topics[one.topic] for one in receipts], np.int64),
            source=np.array([sources[one.source] for one in receipts], np.int64),
            offset=offset,
            n=n,
            g=g,
            redelivered=(redelivered | inferred).astype(bool),
            lost=lost.astype(bool),
            delivered_ms=delivered_ms,
            has_outcomes=True,
            outcome=outcome,
            attempts=attempts,
            error=np.array([errors[one.error] for one in results], np.int64),
            errors=tuple(errors),
            out_of_order=np.full(len(rows), is_late),
            inferred=inferred.astype(bool),
        )
