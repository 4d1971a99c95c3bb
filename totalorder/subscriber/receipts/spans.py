"""Spans of stamped deliveries, and their conversion to the columns of receipts."""

from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, groupby
from typing import Any

import numpy as np

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.receipts import DIGESTS, Outcome
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.columns import EventPlaces
from totalorder.subscriber.delivery.effects import DeliverCompacted, Deliveries, DeliverLost
from totalorder.subscriber.delivery.rows import OFFSET, SOURCE, TOPIC, G, N, Row, renumber
from totalorder.subscriber.receipts.journal import DeliveryJournal, Report

Item = Deliveries | DeliverCompacted | DeliverLost
_REPORTED = {
    "delivered_ms": np.int64,
    "redelivered": np.bool_,
    "outcome": np.int8,
    "attempts": np.int32,
    "inferred": np.bool_,
}
"""The columns of a Report. Narrow types save a subscriber with a backlog several percent of its time."""


@dataclass(slots=True, kw_only=True, eq=False)
class Span:
    """Consecutive deliveries of the stamped session: the columns `start:end` of a `Rows.table`, without payloads.

    Attributes:
        first: The first one's number in the stamped session.
        number: Its number in the application, or None while that is unknown.
        index: Its `Receipts.index`, once the span is released.
        early: The ids of the topics that are not granted at these positions.
        noted_ms: For events that the application never got, when they were passed. Otherwise None.
        is_live: Whether the application got them before their stamps.
        records: The records that it got then, with the same `start` and `end`. None if they are those of the stamps.
    """

    table: Ints
    start: int
    end: int
    names: Mapping[int, str]
    sources: Sequence[Source]
    generation: int
    first: int
    number: int | None = None
    index: int = 0
    delivered_through: int = 0
    early: frozenset[int] = frozenset()
    noted_ms: int | None = None
    is_lost: bool = False
    is_compacted: bool = False
    is_inferred: bool = False
    is_out_of_order: bool = False
    is_live: bool = False
    records: EventPlaces | None = None

    @classmethod
    def of(cls, item: Item, start: int, end: int, generation: int) -> "Span":
        """Create the span for events `start:end` of a block, or for a loss, which ignores the range."""
        if isinstance(item, DeliverLost):
            row = Row(topic=0, n=item.n, g=item.g, source=0, offset=item.begin + item.reused, crc=0, mark=0)
            return cls(
                table=np.array([row], np.int64).T,
                start=0,
                end=1,
                names={0: item.topic or item.source.topic},
                sources=[item.source],
                generation=generation,
                first=item.sequence,
                delivered_through=item.g if item.tag else 0,
                early=frozenset([0] if item.is_early else []),
                is_lost=True,
            )
        is_compacted = isinstance(item, DeliverCompacted)
        return cls(
            table=item.rows.table,
            start=start,
            end=end,
            names=item.names,
            sources=item.sources,
            generation=generation,
            first=item.first + start,
            delivered_through=0 if isinstance(item, DeliverCompacted) else item.delivered_through,
            early=item.early,
            is_lost=is_compacted,
            is_compacted=is_compacted,
        )

    def __len__(self) -> int:
        return self.end - self.start

    def split(self, count: int) -> "Span":
        """Remove the first `count` deliveries, and return them."""
        assert self.number is not None, "only numbered deliveries are split"
        head = copy(self)
        head.end = self.start = self.start + count
        self.first += count
        self.number += count
        return head

    def column(self, field: int) -> Ints:
        """Return a field of the rows. The partition and offset are what the application got, not what was stamped."""
        if self.records is not None and field in (SOURCE, OFFSET):
            return (self.records.source if field == SOURCE else self.records.offset)[self.start : self.end]
        return self.table[field, self.start : self.end]


def report_of(span: Span, count: int, journal: DeliveryJournal) -> Report:
    """Return what became of `count` deliveries from the span's first one on."""
    if span.noted_ms is not None:
        outcome = Outcome.UNKNOWN if span.is_inferred else Outcome.SKIPPED
        return Report(span.noted_ms, outcome=outcome, attempts=0, inferred=int(span.is_inferred))
    assert span.number is not None, "a span was released without its number"
    return journal.report(span.number, span.number + count - 1)


def outcome_columns(reports: Sequence[Report], sizes: Sequence[int]) -> dict[str, Any]:
    """Join reports of these sizes into fields of `Receipts`."""
    error = np.zeros(sum(sizes), np.int32)
    errors = {"": 0}
    for report, start in zip(reports, accumulate(sizes, initial=0), strict=False):
        for row, name in report.errors.items():
            error[start + row] = errors.setdefault(name, len(errors))
    columns = {name: _joined([getattr(one, name) for one in reports], sizes, kind) for name, kind in _REPORTED.items()}
    if any(not isinstance(one.digest, int) for one in reports):
        columns |= {name: _joined([getattr(one, name) for one in reports], sizes, np.int64) for name in DIGESTS}
    return columns | {"has_outcomes": True, "error": error, "errors": tuple(errors)}


def columns_of(spans: Sequence[Span], journal: DeliveryJournal, granted_after_g: int) -> dict[str, Any]:
    """Return the fields of `Receipts` for released spans, except those that name the process."""
    sizes = [len(span) for span in spans]
    starts = list(accumulate(sizes[:-1], initial=0))
    runs = _runs(spans)
    columns = outcome_columns([report_of(span, count, journal) for span, count in runs], [count for _, count in runs])

    def each(field: str, kind: type = np.bool_) -> Any:
        return _joined([getattr(span, field) for span in spans], sizes, kind)

    def counted(field: str) -> Ints:
        numbers = np.arange(sum(sizes))
        numbers += _joined([getattr(span, field) - at for span, at in zip(spans, starts, strict=True)], sizes, np.int64)
        return numbers

    topics = _Directory[str]()
    sources = _Directory[Source]()
    n, g, offset = (np.concatenate([span.column(field) for span in spans]) for field in (N, G, OFFSET))
    sequence = counted("first")
    columns |= {
        "topic": topics.indexes((span.column(TOPIC), span.names) for span in spans),
        "source": sources.indexes((span.column(SOURCE), (span.records or span).sources) for span in spans),
        "topics": topics.values,
        "sources": sources.values,
        "generation": each("generation", np.int64),
        "sequence": sequence,
        "index": sequence if all(span.index == span.first for span in spans) else counted("index"),
        "n": n,
        "g": g,
        "offset": offset,
        "lost": each("is_lost"),
        "compacted": each("is_compacted"),
        "out_of_order": each("is_out_of_order"),
        "before_grant": g <= granted_after_g,
    }

    # A live event has the tag that the application saw, which depends on the slice log and not on g.
    redelivered = columns["redelivered"]

    for span, start in zip(spans, starts, strict=True):
        rows = slice(start, start + len(span))
        if not span.is_live:
            redelivered[rows] = span.delivered_through and g[rows] <= span.delivered_through
        if span.early:
            columns["before_grant"][rows] |= np.isin(span.column(TOPIC), list(span.early))
    redelivered |= columns["inferred"]
    return columns


def _runs(spans: Iterable[Span]) -> list[tuple[Span, int]]:
    """Return the first span and the size of each run of deliveries that the application has numbered consecutively."""
    runs: list[tuple[Span, int]] = []
    following = None
    for span in spans:
        if span.noted_ms is None and span.number == following:
            runs[-1] = runs[-1][0], runs[-1][1] + len(span)
        else:
            runs.append((span, len(span)))
        following = None if span.noted_ms is not None or span.number is None else span.number + len(span)
    return runs


def _joined(parts: Sequence[Any], sizes: Sequence[int], kind: type) -> Any:
    """Return a new column from parts of these sizes, each of which is an array or one value."""
    column: Any = np.empty(sum(sizes), kind)
    if all(isinstance(part, int) for part in parts) and len(set(parts)) == 1:
        column.fill(parts[0])
        return column
    for part, start, size in zip(parts, accumulate(sizes, initial=0), sizes, strict=False):
        column[start : start + size] = part
    return column


class _Directory[T]:
    """Dictionary-encodes values: a column stores indexes into `values`."""

    def __init__(self) -> None:
        self._indexes: dict[T, int] = {}

    @property
    def values(self) -> tuple[T, ...]:
        """The distinct values, in index order."""
        return tuple(self._indexes)

    def indexes(self, columns: Iterable[tuple[Ints, Mapping[int, T] | Sequence[T]]]) -> Ints:
        """Re-encode columns, each given with its own lookup table, as one column of indexes into `values`."""
        found = []
        # Consecutive columns from one block or machine share a lookup table.
        for _, alike in groupby(columns, lambda column: id(column[1])):
            parts = list(alike)
            numbers = np.concatenate([part for part, _ in parts])
            values = parts[0][1]
            found.append(renumber(numbers, partial(self._index, values)))
        return np.concatenate(found)

    def _index(self, values: Mapping[int, T] | Sequence[T], number: int) -> int:
        return self._indexes.setdefault(values[number], len(self._indexes))
