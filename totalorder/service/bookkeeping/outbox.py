"""A service's *outputs*, which are the events that its handlers publish, until they are in Kafka.

Every replica gives an output the same number. A row of the outbox holds a run of them, because a row for each would
cost more than the handler does. The *checksum* after an output is the sum of the times of the events that have caused
the outputs so far. It shows whether two replicas mean the same output by a number.
"""

import struct
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import NamedTuple

from totalorder.errors import EventRejected
from totalorder.kafka.headers import Headers, decode_headers, encode_headers
from totalorder.service.bookkeeping.own_tables import FIRST_OUTPUT_MS, LAST_OUTPUT, OUTPUT_CHECKSUM, Counters
from totalorder.service.rows import statements
from totalorder.service.rows.tables import Stored, Table
from totalorder.service.rows.workspace import Workspace

MAX_OUTPUT_BYTES = 1_000_000
"""Of the topic's name, key, value and headers. It fits Kafka's default limit."""
CHECKSUM_MASK = (1 << 62) - 1
_ROW_BYTES = 256 << 10
"""A row takes no further output at this size."""
_MAX_ROWS = 32
"""A transaction ends after the event that has filled this many."""
_TIME = struct.Struct(">q")
_SIZES = struct.Struct(">Biii")
_HEAD = struct.Struct(">qBiii")
"""The time of the causing event, and the sizes of the topic, key, value and headers. Null has the size -1."""


class Output(NamedTuple):
    """A decoded output."""

    cause_ms: int
    topic: str
    key: bytes | None
    value: bytes | None
    headers: Headers


def encode_output(topic: str, key: bytes | None, value: bytes | None, headers: Headers) -> bytes:
    """Return an output, without the time of its cause. Raises EventRejected."""
    encoded = encode_headers(headers) if headers else b""
    content = b"".join((topic.encode(), key or b"", value or b"", encoded))
    if len(content) > MAX_OUTPUT_BYTES:
        raise EventRejected(f"An output has more than {MAX_OUTPUT_BYTES:,} bytes", kind="OutputTooLarge")

    key_size = -1 if key is None else len(key)
    value_size = -1 if value is None else len(value)
    return _SIZES.pack(len(topic), key_size, value_size, len(encoded)) + content


def records_of(outputs: Sequence[bytes], causes_ms: Sequence[int]) -> bytes:
    """Return the content of a row."""
    return b"".join(chain.from_iterable(zip(map(_TIME.pack, causes_ms), outputs, strict=True)))


def outputs_in(records: bytes) -> Iterator[tuple[int, str, bytes | None, bytes | None, Headers]]:
    """Yield the fields of each Output of a row. A named tuple would double the time."""
    end = 0
    while end < len(records):
        cause_ms, topic_size, key_size, value_size, headers_size = _HEAD.unpack_from(records, end)
        topic_at = end + _HEAD.size
        key_at = topic_at + topic_size
        value_at = key_at + key_size if key_size > 0 else key_at
        headers_at = value_at + value_size if value_size > 0 else value_at
        end = headers_at + headers_size
        yield (
            cause_ms,
            records[topic_at:key_at].decode(),
            None if key_size < 0 else records[key_at:value_at],
            None if value_size < 0 else records[value_at:headers_at],
            decode_headers(records, headers_at) if headers_size else (),
        )


class Outbox:
    """The outputs of one transaction."""

    def __init__(self, workspace: Workspace, table: Table, counters: Counters) -> None:
        self._workspace = workspace
        self._table = table
        self._counters = counters.values
        self._rows: list[Stored] = []

        self._outputs: list[bytes] = []
        self._causes_ms: list[int] = []
        self._bytes = 0
        """These three describe the row that is being filled."""

    def add(self, output: bytes, cause_ms: int) -> None:
        """Add an output after the earlier ones."""
        self._outputs.append(output)
        self._causes_ms.append(cause_ms)
        self._bytes += len(output)
        if self._bytes >= _ROW_BYTES:
            self._end_row()
            self._workspace.must_commit |= len(self._rows) >= _MAX_ROWS

    def _end_row(self) -> None:
        counters = self._counters
        if not counters[LAST_OUTPUT]:
            counters[FIRST_OUTPUT_MS] = self._causes_ms[0]
        row = {
            "first_number": counters[LAST_OUTPUT] + 1,
            "last_number": counters[LAST_OUTPUT] + len(self._outputs),
            "checksum": counters[OUTPUT_CHECKSUM],
            "records": records_of(self._outputs, self._causes_ms),
        }
        self._rows.append(row)

        counters[LAST_OUTPUT] += len(self._outputs)
        counters[OUTPUT_CHECKSUM] = (counters[OUTPUT_CHECKSUM] + sum(self._causes_ms)) & CHECKSUM_MASK
        self._outputs.clear()
        self._causes_ms.clear()
        self._bytes = 0

    def write(self) -> None:
        """Write the outputs, and count them."""
        if self._outputs:
            self._end_row()
        if self._rows:
            statements.write(self._workspace.connection, self._table, "insert", (), self._rows, in_order=True)
