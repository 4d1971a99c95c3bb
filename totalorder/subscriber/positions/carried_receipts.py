"""Encodes unsent receipts as a header of a position record, so that one write saves both.

The process still sends them to the receipts topic, in batches. If it is killed first, the next process does.
"""

import json
from collections.abc import Iterable, Iterator
from contextlib import suppress

import numpy as np

from totalorder.errors import Error
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.receipts import Receipts
from totalorder.sequencer.wire.safe_json import number, parse_json, text
from totalorder.sequencer.wire.stamps import Source

HEADER = "receipts"
VERSION = 1
MAX_RECEIPTS = 32
"""The most receipts in one header."""
_MAX_BYTES = 1 << 18
_NUMBERS = ("offset", "n", "g", "generation", "sequence", "delivered_ms")
_FLAGS = ("redelivered", "lost", "compacted")


def encode_row(topic: str, source: Source, *fields: int) -> str:
    """Encode one receipt. `fields` are those of `_NUMBERS`, then those of `_FLAGS` as 0 or 1."""
    return json.dumps([topic, *source, *fields], separators=(",", ":"))


def encode_carried(nonce: str, rows: Iterable[str]) -> bytes:
    """Return the header's value."""
    return f'{{"v":{VERSION},"nonce":{json.dumps(nonce)},"rows":[{",".join(rows)}]}}'.encode()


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
    if found["v"] != VERSION or not 0 < len(rows) <= MAX_RECEIPTS:
        raise ValueError("the version or the number of rows is invalid")
    fields = np.array([[number(field) for field in row[4:]] for row in rows], dtype=np.int64).T
    columns = dict(zip((*_NUMBERS, *_FLAGS), fields, strict=True))
    topics = [text(row[0]) for row in rows]
    sources = [Source(text(row[1]), text(row[2]), number(row[3])) for row in rows]
    distinct_topics, distinct_sources = tuple(dict.fromkeys(topics)), tuple(dict.fromkeys(sources))
    return Receipts(
        domain=domain,
        id=id,
        nonce=text(found["nonce"]),
        topics=distinct_topics,
        sources=distinct_sources,
        topic=np.array(list(map(distinct_topics.index, topics))),
        source=np.array(list(map(distinct_sources.index, sources))),
        **{name: column.astype(np.bool_) if name in _FLAGS else column for name, column in columns.items()},
    )
