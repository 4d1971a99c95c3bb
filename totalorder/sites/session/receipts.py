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
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from itertools import chain, groupby, takewhile
from typing import Any, NamedTuple

import numpy as np

from totalorder.errors import BrokerUnavailable, Error
from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.receipts import DIGESTS, NO_DIGEST, Outcome, Receipts, encode_receipts
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import WireRecord
from totalorder.sites.core.stamps import AwaitedStamp
from totalorder.sites.events import SitePart
from totalorder.sites.session.directory import WAIT_S
from totalorder.sites.session.runs import LABEL, G, N, Places
from totalorder.sites.session.subscription import Subscription
from totalorder.subscriber.receipts.journal import DeliveryJournal
from totalorder.subscriber.receipts.spans import outcome_columns

_SEND_S = 1.0
_MAX_RECEIPTS = 200_000
"""With this many unsent receipts for one site, the subscriber stops. Half of them may be waiting for stamps."""
_MAX_HELD = 100_000
"""If this many deliveries are unacknowledged, the older ones are reported with an unknown outcome."""
_LAST_S = 10.0
"""How long the last receipts wait for their stamps."""


class _Span(NamedTuple):
    """Deliveries of one site that are numbered from `first`. The fields from `table` on have a value for each."""

    site: str
    first: int
    is_late: bool
    is_redelivered: bool
    is_lost: bool
    labels: Sequence[tuple[str, Source]]
    table: Ints
    """See Places."""
    indexes: Sequence[int]
    stamps: Sequence[AwaitedStamp] = ()
    """The stamps that replace those in `table`, if the events came before them."""

    @property
    def size(self) -> int:
        return len(self.indexes)

    @property
    def end(self) -> int:
        return self.first + self.size

    @property
    def is_complete(self) -> bool:
        return all(stamp.is_settled for stamp in self.stamps)

    def part(self, start: int, stop: int) -> "_Span":
        columns = {name: getattr(self, name)[start:stop] for name in self._fields[self._fields.index("table") :]}
        return self._replace(first=self.first + start, **columns)


class _Released(NamedTuple):
    """A span, and what became of its deliveries. They begin at `row` of `outcomes`, which other spans share."""

    span: _Span
    outcomes: dict[str, Any]
    row: int


def _span_of(part: SitePart, indexes: Sequence[int]) -> _Span:
    first, found = part.items[0], part.items[0].payload
    head = part.delivery.site, part.first, part.delivery.is_late, part.is_redelivered, part.is_lost
    stamps = () if first.stamp is None else [item.stamp for item in part.items if item.stamp is not None]
    if first.row is None:
        source = Source(found.kafka_topic, found.topic_id, found.partition)
        offset, n = found.first_offset if part.is_lost else found.offset, 0 if stamps else found.n or 0
        places = Places([(first.topic or source.topic, source)], np.array([[0, offset, n, first.g or 0]], np.int64))
        return _Span(*head, *places, indexes, stamps)
    return _Span(*head, found.places.labels, found.places.table[part.rows], indexes, stamps)


class SiteReceipts:
    """Sends receipts in the background. A failed send is repeated.

    The subscription must have started. `acknowledged` returns the number of the last acknowledged delivery.
    """

    def __init__(self, subscription: Subscription, acknowledged: Callable[[], int]) -> None:
        directory, options, restart = subscription.stream.directory, subscription.stream.options, subscription.restart
        self._labels = options.receipt_labels
        self.journal, self._acknowledged = DeliveryJournal(time.time), acknowledged
        self._held: deque[_Span] = deque()
        """The deliveries whose outcomes are not final."""
        self._federation, self._links = directory.federation, directory.links
        self._process = subscription.ownership.process
        self._name = f"{options.id}@{self._federation.name}" + (f":{restart}" if restart else "")
        self._waiting: dict[str, list[_Released]] = {}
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
        first, count = part.items[0], len(part.items)
        self.journal.note_taken(part.first)
        if first.g is None and first.stamp is None:
            self._dropped_before.clear()
            return

        indexes: Sequence[int] = range(part.first + self._dropped, part.first + self._dropped + count)
        if self._dropped_before:
            indexes = [number + self._dropped_before.popleft() for number in range(part.first, part.first + count)]
        self._held.append(span := _span_of(part, indexes))
        if (span.end - self._held[0].first) % (_MAX_RECEIPTS // 10) < count:
            self._send_at = 0.0

    def _release(self, last: int, acknowledged: int, *, is_final: bool) -> None:
        """Give the deliveries through `last` their outcomes, and queue them for their sites."""
        spans: list[_Span] = []
        while self._held and self._held[0].first <= last:
            span = self._held.popleft()
            if (count := last + 1 - span.first) < span.size:
                self._held.appendleft(span.part(count, span.size))
                span = span.part(0, count)
            spans.append(span)
        if not spans:
            return

        first, last = spans[0].first, spans[-1].end - 1
        outcomes = outcome_columns([self.journal.report(first, last)], [last - first + 1])
        self.journal.forget(last)
        if not is_final:
            outcomes["outcome"][max(0, acknowledged - first + 1) :] = Outcome.UNKNOWN
        for span in spans:
            self._waiting.setdefault(span.site, []).append(_Released(span, outcomes, span.first - first))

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
        deadline, lasts = self._links.now() + _LAST_S * waits, [own[-1].span for own in self._waiting.values() if own]
        while self._links.now() < deadline and not all(span.is_complete for span in lasts):
            self._links.wait(WAIT_S)
        self.send(is_last=True)

    def send(self, *, is_last: bool = False) -> None:
        """Start sending what is due."""
        if self._links.now() < self._send_at and not is_last:
            return
        self._send_at = self._links.now() + _SEND_S
        if self._held:
            self._last_acknowledged = self._acknowledged()
            oldest_kept = self._held[-1].end - 1 - _MAX_HELD
            self._release(max(self._last_acknowledged, oldest_kept), self._last_acknowledged, is_final=False)

        for site, waiting in self._waiting.items():
            if site in self._sending and self._sending[site][0].done():
                result, count = self._sending.pop(site)
                if not isinstance(result.exception(), BrokerUnavailable):
                    result.result()
                    del waiting[:count]
            if sum(one.span.size for one in waiting) >= _MAX_RECEIPTS and not is_last:
                raise BrokerUnavailable(
                    f"Receipts cannot be sent: site {site!r} has not accepted the last {_MAX_RECEIPTS:,}",
                    remedy="Check its brokers, or set receipts=False",
                )
            if not is_last and site in self._sending:
                continue
            if due := list(takewhile(lambda one: one.span.is_complete, waiting)):
                self._sending[site] = self._start(site, due), len(due)

    def _start(self, site: str, due: list[_Released]) -> "Future[None]":
        return self._links.call(site, lambda client: client.send_receipts(self._name, self._encode(site, due)))

    def _encode(self, site: str, due: list[_Released]) -> list[WireRecord]:
        records: list[WireRecord] = []
        stamped = [part for one in due for part in _with_stamps(one)]
        for is_late in (False, True):
            if alike := [one for one in stamped if one.span.is_late == is_late]:
                records += encode_receipts(self._receipts(site, alike, is_late=is_late))
        return records

    def _receipts(self, site: str, released: list[_Released], *, is_late: bool) -> Receipts:
        spans = [one.span for one in released]
        sizes = [span.size for span in spans]

        def repeated(name: str) -> Any:
            return np.array([getattr(span, name) for span in spans]).repeat(sizes)

        sequence, shared = _ranges([span.first for span in spans], sizes), _shared_outcomes(released)

        def outcome(name: str) -> Ints:
            return np.concatenate([outcomes[name][rows] for outcomes, rows in shared]).astype(np.int64)

        labels, table = _joined(spans)
        label, offset, n, g = table.T.copy()
        topics, topic = _numbered([name for name, _ in labels])
        sources, source = _numbered([partition for _, partition in labels])
        errors, error = _errors_of(shared)
        index = np.fromiter(chain.from_iterable(span.indexes for span in spans), np.int64, len(g))
        inferred = outcome("inferred").astype(bool)
        return Receipts(
            domain=self._federation.site(site).domain,
            id=self._name,
            nonce=f"{'sites-late' if is_late else 'sites'}:{self._process.nonce}",
            topics=topics,
            sources=sources,
            generation=np.full(len(g), self._process.generation, np.int64),
            sequence=sequence,
            index=index,
            topic=topic[label],
            source=source[label],
            offset=offset,
            n=n,
            g=g,
            redelivered=repeated("is_redelivered") | inferred,
            lost=repeated("is_lost"),
            delivered_ms=outcome("delivered_ms"),
            has_outcomes=True,
            outcome=outcome("outcome"),
            attempts=outcome("attempts"),
            error=error,
            errors=errors,
            out_of_order=np.full(len(g), is_late),
            inferred=inferred,
            **dict(_digests_of(shared), **dict(self._labels)),
        )


def _with_stamps(released: _Released) -> list[_Released]:
    """Fill in the stamps that came later, and leave out the events that have got none."""
    span, outcomes, row = released
    if not span.stamps:
        return [released]

    span, gs = span._replace(table=span.table.copy()), [stamp.g for stamp in span.stamps]
    span.table[:, N], span.table[:, G] = [stamp.n for stamp in span.stamps], gs
    if all(gs):
        return [_Released(span, outcomes, row)]
    return [_Released(span.part(at, at + 1), outcomes, row + at) for at, g in enumerate(gs) if g]


def _joined(spans: list[_Span]) -> Places:
    """Return the rows of all spans, with the labels that they use. The spans of a run share their labels."""
    labels, shifts = list[tuple[str, Source]](), dict[int, int]()
    for span in spans:
        if id(span.labels) not in shifts:
            shifts[id(span.labels)] = len(labels)
            labels += span.labels

    table = np.concatenate([span.table for span in spans])
    table[:, LABEL] += np.repeat([shifts[id(span.labels)] for span in spans], [span.size for span in spans])
    used, table[:, LABEL] = np.unique(table[:, LABEL], return_inverse=True)
    return Places([labels[at] for at in used.tolist()], table)


def _ranges(starts: list[int], sizes: list[int]) -> Ints:
    """Return the numbers of all ranges with these starts and sizes."""
    ends: Any = np.cumsum(sizes)
    numbers: Ints = np.arange(ends[-1]) + (starts - (ends - sizes)).repeat(sizes)
    return numbers


def _shared_outcomes(released: list[_Released]) -> list[tuple[dict[str, Any], Ints]]:
    """Return the outcomes of consecutive spans that were released together, each with the spans' rows."""
    groups = (list(group) for _, group in groupby(released, lambda one: id(one.outcomes)))
    return [(some[0].outcomes, _ranges([one.row for one in some], [one.span.size for one in some])) for some in groups]


def _digests_of(shared: list[tuple[dict[str, Any], Ints]]) -> dict[str, Any]:
    """Return the columns of the digests, or none if no delivery has one."""
    if not any("digest" in outcomes for outcomes, _ in shared):
        return {}
    return {
        name: np.concatenate(
            [one[name][rows] if name in one else np.full(len(rows), NO_DIGEST) for one, rows in shared]
        )
        for name in DIGESTS
    }


def _errors_of(shared: list[tuple[dict[str, Any], Ints]]) -> tuple[tuple[str, ...], Ints]:
    """Return the names of the errors, of which the first is empty, and the index of each delivery's."""
    errors, _ = _numbered(["", *(name for outcomes, _ in shared for name in outcomes["errors"])])
    indexes = (np.array(list(map(errors.index, one["errors"])))[one["error"][rows]] for one, rows in shared)
    return errors, np.concatenate(list(indexes))


def _numbered[T](values: list[T]) -> tuple[tuple[T, ...], Ints]:
    """Return the distinct values, and the index of each value among them."""
    numbers = {value: at for at, value in enumerate(dict.fromkeys(values))}
    return tuple(numbers), np.fromiter(map(numbers.__getitem__, values), np.int64, len(values))
