"""Reports a federation subscriber's deliveries to each site, in the site's own format for receipts.

The delivery index counts across all sites, so the sites' lineage tables together give the order of the deliveries. The
receipts name the subscriber `<id>@<federation>`. Their nonce starts with "sites:", or with "sites-late:" if the events
were tagged out_of_order. An explicit start can go back in the order, so the audits must see another subscriber from
then on: the name gets a colon and the generation. The receipt of a live event waits for its stamp, and is dropped if
the site's stream ends before that.
"""

import time
from concurrent.futures import Future
from itertools import takewhile
from typing import NamedTuple

import numpy as np

from totalorder.errors import BrokerUnavailable
from totalorder.sequencer.wire.receipts import Receipts, encode_receipts
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import WireRecord
from totalorder.sites.core.saved import Process
from totalorder.sites.core.stamps import AwaitedStamp
from totalorder.sites.events import SitePart
from totalorder.sites.federation import Federation
from totalorder.sites.session.directory import WAIT_S
from totalorder.sites.session.threads import KafkaLinks
from totalorder.subscriber.event import Lost

_SEND_S = 1.0
_MAX_RECEIPTS = 200_000
"""With this many unsent receipts for one site, the subscriber stops. Half of them may be waiting for stamps."""
_LAST_S = 10.0
"""How long the last receipts wait for their stamps."""


class _Receipt(NamedTuple):
    topic: str
    source: Source
    is_late: bool
    stamp: AwaitedStamp | None
    sequence: int
    offset: int
    n: int
    g: int
    redelivered: bool
    lost: bool
    delivered_ms: int

    @property
    def is_complete(self) -> bool:
        return self.stamp is None or self.stamp.is_settled


class SiteReceipts:
    """Sends receipts in the background. A failed send is repeated."""

    def __init__(
        self, federation: Federation, links: KafkaLinks, subscriber: str, process: Process, restart: int
    ) -> None:
        self._federation, self._links, self._process = federation, links, process
        self._name = f"{subscriber}@{federation.name}" + (f":{restart}" if restart else "")
        self._waiting: dict[str, list[_Receipt]] = {}
        self._sending: dict[str, tuple[Future[None], int]] = {}
        self._send_at = 0.0

    def note(self, part: SitePart) -> None:
        """Record the delivery of some events or a loss."""
        site, first, found = part.delivery.site, part.items[0], part.items[0].payload
        if first.g is None and first.stamp is None:
            return
        is_late, is_lost = part.delivery.is_late, isinstance(found, Lost)
        if first.row is None:
            source, n = Source(found.kafka_topic, found.topic_id, found.partition), 0 if first.stamp else found.n or 0
            records = [(source, found.first_offset if is_lost else found.offset, n)]
        else:
            records = found.records
        waiting, shared = (
            self._waiting.setdefault(site, []),
            (part.is_redelivered, is_lost, time.time_ns() // 1_000_000),
        )
        for sequence, item in enumerate(part.items, part.first):
            source, offset, n = records[item.row or 0]
            topic = item.topic or source.topic
            waiting.append(_Receipt(topic, source, is_late, item.stamp, sequence, offset, n, item.g or 0, *shared))
        if len(waiting) >= _MAX_RECEIPTS:
            raise BrokerUnavailable(
                f"Receipts cannot be sent: site {site!r} has not accepted the last {_MAX_RECEIPTS:,}",
                remedy="Check its brokers, or set receipts=False",
            )
        if len(waiting) % (_MAX_RECEIPTS // 10) < len(part.items):
            self._send_at = 0.0

    def finish(self, *, waits: bool) -> None:
        """Start sending the last receipts. With `waits`, first wait a while for the stamps of live events."""
        deadline = self._links.now() + _LAST_S * waits
        while self._links.now() < deadline and not all(own[-1].is_complete for own in self._waiting.values() if own):
            self._links.wait(WAIT_S)
        self.send(is_last=True)

    def send(self, *, is_last: bool = False) -> None:
        """Start sending what is due."""
        if self._links.now() < self._send_at and not is_last:
            return
        self._send_at = self._links.now() + _SEND_S
        for site, waiting in self._waiting.items():
            if site in self._sending and self._sending[site][0].done():
                result, count = self._sending.pop(site)
                if not isinstance(result.exception(), BrokerUnavailable):
                    result.result()
                    del waiting[:count]
            if (is_last or site not in self._sending) and (due := list(takewhile(lambda r: r.is_complete, waiting))):
                self._sending[site] = self._start(site, due), len(due)

    def _start(self, site: str, receipts: list[_Receipt]) -> "Future[None]":
        return self._links.call(site, lambda client: client.send_receipts(self._name, self._encode(site, receipts)))

    def _encode(self, site: str, receipts: list[_Receipt]) -> list[WireRecord]:
        records: list[WireRecord] = []
        stamped = (row._replace(n=row.stamp.n, g=row.stamp.g) if row.stamp else row for row in receipts)
        receipts = [row for row in stamped if row.g or not row.stamp]
        for is_late, prefix in ((False, "sites"), (True, "sites-late")):
            if not (rows := [receipt for receipt in receipts if receipt.is_late == is_late]):
                continue
            topics = {topic: at for at, topic in enumerate(dict.fromkeys(row.topic for row in rows))}
            sources = {source: at for at, source in enumerate(dict.fromkeys(row.source for row in rows))}
            sequence, offset, n, g, redelivered, lost, delivered_ms = np.array([row[4:] for row in rows], np.int64).T
            records += encode_receipts(
                Receipts(
                    domain=self._federation.site(site).domain,
                    id=self._name,
                    nonce=f"{prefix}:{self._process.nonce}",
                    topics=tuple(topics),
                    sources=tuple(sources),
                    generation=np.full(len(rows), self._process.generation, np.int64),
                    sequence=sequence,
                    topic=np.array([topics[row.topic] for row in rows], np.int64),
                    source=np.array([sources[row.source] for row in rows], np.int64),
                    offset=offset,
                    n=n,
                    g=g,
                    redelivered=redelivered.astype(bool),
                    lost=lost.astype(bool),
                    delivered_ms=delivered_ms,
                )
            )
        return records
