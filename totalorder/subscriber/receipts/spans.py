"""Spans of stamped deliveries, and their conversion to the columns of receipts."""

from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any, Generic, TypeVar

import numpy as np

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.receipts import Outcome
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.columns import EventPlaces
from totalorder.subscriber.delivery.effects import DeliverCompacted, Deliveries, DeliverLost
from totalorder.subscriber.delivery.rows import OFFSET, SOURCE, TOPIC, G, N, Row, renumber
from totalorder.subscriber.receipts.journal import DeliveryJournal, Flags

T = TypeVar("T")
Item = Deliveries | DeliverCompacted | DeliverLost


@dataclass(slots=True, kw_only=True, eq=False)
class Span:
    """Consecutive deliveries of the stamped session: the columns `start:end` of a `Rows.table`, without payloads.

    Attributes:
        first: The first one's number in the stamped session.
        number: Its number in the application, or None while that is unknown.
        index: Its `Receipts.index`, once the span is released.
        acknowledged: The application's last acknowledged number at that moment.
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
    acknowledged: int = 0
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


def columns_of(spans: Sequence[Span], journal: DeliveryJournal, granted_after_g: int) -> dict[str, Any]:
    """Return the fields of `Receipts` for released spans, except those that name the process."""
    sizes = np.array([len(span) for span in spans])
    starts, rows = sizes.cumsum() - sizes, np.arange(sizes.sum())

    def each(values: list[Any]) -> Any:
        """Return a column from one value for each span."""
        return np.full(len(rows), values[0]) if len(set(values)) == 1 else np.array(values).repeat(sizes)

    def counted(firsts: list[Any]) -> Ints:
        """Return a column from each span's first number."""
        shifts = (np.array(firsts) - starts).tolist()
        return rows + (shifts[0] if len(set(shifts)) == 1 else np.array(shifts).repeat(sizes))  # type: ignore[no-any-return]

    topics, sources = _Directory[str](), _Directory[Source]()
    n, g, offset = (np.concatenate([span.column(field) for span in spans]) for field in (N, G, OFFSET))
    sequence = counted([span.first for span in spans])
    is_in_step = all(span.index == span.first for span in spans)
    columns = {
        "topic": topics.indexes((span.column(TOPIC), span.names) for span in spans),
        "source": sources.indexes((span.column(SOURCE), (span.records or span).sources) for span in spans),
        "topics": topics.values,
        "sources": sources.values,
        "generation": each([span.generation for span in spans]),
        "sequence": sequence,
        "index": sequence if is_in_step else counted([span.index for span in spans]),
        "n": n,
        "g": g,
        "offset": offset,
        "lost": each([span.is_lost for span in spans]),
        "compacted": each([span.is_compacted for span in spans]),
        "out_of_order": each([span.is_out_of_order for span in spans]),
        "before_grant": g <= granted_after_g,
        "has_outcomes": True,
    }
    for span, start in zip(spans, starts.tolist(), strict=True):
        if span.early:
            columns["before_grant"][start : start + len(span)] |= np.isin(span.column(TOPIC), list(span.early))

    numbers, acknowledged = counted([span.number for span in spans]), each([span.acknowledged for span in spans])
    if all(span.noted_ms is None for span in spans):
        columns |= journal.report(numbers, acknowledged)._asdict()
    else:
        columns |= _passed(each([span.noted_ms or 0 for span in spans]), each([span.is_inferred for span in spans]))
        if (is_given := each([span.noted_ms is None for span in spans])).any():
            report = journal.report(numbers[is_given], acknowledged[is_given])._asdict()
            columns["errors"] = report.pop("errors")
            for name, values in report.items():
                columns[name][is_given] = values

    # A live event has the tag that the application saw, which depends on the slice log and not on g.
    is_tagged = columns["redelivered"] & each([span.is_live for span in spans])
    is_tagged |= g <= each([0 if span.is_live else span.delivered_through for span in spans])
    columns["redelivered"] = is_tagged | columns["inferred"]
    return columns


def _passed(noted_ms: Ints, is_inferred: Flags) -> dict[str, Any]:
    """Return the columns of a `Report` for events that were inferred or compacted."""
    return {
        "delivered_ms": noted_ms,
        "redelivered": np.zeros(len(noted_ms), np.bool_),
        "outcome": np.where(is_inferred, Outcome.UNKNOWN.value, Outcome.SKIPPED.value),
        "attempts": np.zeros(len(noted_ms), np.int64),
        "error": np.zeros(len(noted_ms), np.int64),
        "inferred": is_inferred,
        "errors": ("",),
    }


class _Directory(Generic[T]):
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
            numbers, values = np.concatenate([part for part, _ in parts]), parts[0][1]
            found.append(renumber(numbers, partial(self._index, values)))
        return np.concatenate(found)

    def _index(self, values: Mapping[int, T] | Sequence[T], number: int) -> int:
        return self._indexes.setdefault(values[number], len(self._indexes))
