"""Encodes unsent receipts as a header of a position record, so that one write saves both.

The process still sends them to the receipts topic, in batches. If it is killed first, the next process does.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from totalorder.errors import Error
from totalorder.kafka.block import Ints
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.receipts import DIGESTS, LABELS, NO_DIGEST, Receipts
from totalorder.sequencer.wire.safe_json import number, parse_json, text
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.rows import Row
from totalorder.subscriber.receipts.journal import Report
from totalorder.subscriber.receipts.spans import Span

HEADER = "receipts"
VERSION = 1
BEFORE_GRANT_VERSION = 2
"""The same format, for events before a grant. Earlier releases ignore it."""
MAX_RECEIPTS = 32
"""The most receipts in one header."""
_MAX_BYTES = 1 << 18
_NUMBERS = ("offset", "n", "g", "generation", "sequence", "delivered_ms")
_FLAGS = ("redelivered", "lost", "compacted")
_OUTCOME_NUMBERS = ("index", "outcome", "attempts")
_OUTCOME_FLAGS = ("out_of_order", "inferred")
_ENCODE = json.JSONEncoder(separators=(",", ":")).encode


class CarriedReceipts:
    """The receipts that a process's position records carry."""

    def __init__(self, nonce: str, labels: Mapping[str, str] = {}) -> None:
        self._process = _ENCODE({"nonce": nonce, **labels})[1:-1]
        self._rows: list[str] = []
        self._outcomes: list[str] = []
        self._digests: list[list[int] | None] = []
        self._is_before_grant = False

    def add(self, span: Span, report: Report, granted_after_g: int) -> bool:
        """Add a span that was delivered by its stamps. Returns False, and adds nothing, if it cannot be carried."""
        rows = list(map(Row._make, span.table[:, span.start : span.end].T.tolist()))
        kinds = {row.g <= granted_after_g or row.topic in span.early for row in rows}
        if self._rows:
            kinds.add(self._is_before_grant)
        if span.is_live or len(kinds) > 1:
            return False
        self._is_before_grant = kinds.pop()

        columns = (report.delivered_ms, report.outcome, report.attempts, report.inferred)
        for at, row in enumerate(rows):
            time_ms, outcome, attempts, is_inferred = (_value_at(column, at) for column in columns)
            numbers = row.offset, row.n, row.g, span.generation, span.first + at, time_ms
            flags = map(int, (row.g <= span.delivered_through or is_inferred, span.is_lost, span.is_compacted))
            self._rows.append(_ENCODE([span.names[row.topic], *span.sources[row.source], *numbers, *flags]))
            error = _ENCODE(report.errors.get(at, ""))
            is_late = int(span.is_out_of_order)
            self._outcomes.append(f"[{error},{span.index + at},{outcome},{attempts},{is_late},{is_inferred}]")
            digest = _value_at(report.digest, at)
            self._digests.append(None if digest == NO_DIGEST else [digest, _value_at(report.digest_sum, at)])
        return True

    def clear(self) -> None:
        """Remove all receipts."""
        self._rows.clear()
        self._outcomes.clear()
        self._digests.clear()

    @property
    def headers(self) -> list[tuple[str, bytes]]:
        """The header, or none without receipts."""
        if not self._rows:
            return []
        version = BEFORE_GRANT_VERSION if self._is_before_grant else VERSION
        rows = ",".join(self._rows)
        outcomes = ",".join(self._outcomes)
        digests = f',"digests":{_ENCODE(self._digests)}' if any(self._digests) else ""
        value = f'{{"v":{version},{self._process},"rows":[{rows}],"outcomes":[{outcomes}]{digests}}}'
        return [(HEADER, value.encode())]


def _value_at(column: Ints | int, row: int) -> int:
    return int(column if isinstance(column, int) else column.item(row if column.ndim else 0))


def carried_in(records: Iterable[Record], domain: str, id: str) -> Iterator[Receipts]:  # noqa: A002
    """Yield the receipts in the newest position record of each of an id's generations. Invalid ones are left out."""
    prefix = f"{id}/".encode()
    newest = {record.key: record for record in records if record.key is not None and record.key.startswith(prefix)}
    for record in newest.values():
        if value := dict(record.headers).get(HEADER):
            with suppress(Error, ValueError, KeyError, TypeError, IndexError, OverflowError):
                yield _decode(value, domain, id)


def _decode(value: bytes, domain: str, id: str) -> Receipts:  # noqa: A002
    found = parse_json(value, _MAX_BYTES)
    rows = found["rows"]
    if found["v"] not in (VERSION, BEFORE_GRANT_VERSION) or not 0 < len(rows) <= MAX_RECEIPTS:
        raise ValueError("the version or the number of rows is invalid")

    fields = np.array([[number(field) for field in row[4:]] for row in rows], dtype=np.int64).T
    columns = dict(zip((*_NUMBERS, *_FLAGS), fields, strict=True))

    topics = [text(row[0]) for row in rows]
    sources = [Source(text(row[1]), text(row[2]), number(row[3])) for row in rows]
    distinct_topics = tuple(dict.fromkeys(topics))
    distinct_sources = tuple(dict.fromkeys(sources))

    return Receipts(
        domain=domain,
        id=id,
        nonce=text(found["nonce"]),
        topics=distinct_topics,
        sources=distinct_sources,
        topic=np.array(list(map(distinct_topics.index, topics))),
        source=np.array(list(map(distinct_sources.index, sources))),
        before_grant=np.full(len(rows), found["v"] == BEFORE_GRANT_VERSION),
        **{name: column.astype(np.bool_) if name in _FLAGS else column for name, column in columns.items()},
        **(_decode_outcomes(found["outcomes"]) if "outcomes" in found else {}),
        **_decode_replica(found),
    )


def _decode_replica(found: Any) -> dict[str, Any]:
    fields: dict[str, Any] = {name: text(found[name]) for name in LABELS if name in found}
    if "digests" in found:
        pairs = [[NO_DIGEST] * 2 if pair is None else list(map(number, pair)) for pair in found["digests"]]
        fields |= zip(DIGESTS, np.array(pairs, np.int64).T, strict=True)
    return fields


def _decode_outcomes(rows: Any) -> dict[str, Any]:
    fields = np.array([[number(field) for field in row[1:]] for row in rows], dtype=np.int64).T
    columns = dict(zip((*_OUTCOME_NUMBERS, *_OUTCOME_FLAGS), fields, strict=True))
    names = [text(row[0]) for row in rows]
    errors = tuple(dict.fromkeys(["", *names]))
    return {
        "has_outcomes": True,
        "errors": errors,
        "error": np.array(list(map(errors.index, names))),
        **{name: column.astype(np.bool_) if name in _OUTCOME_FLAGS else column for name, column in columns.items()},
    }
