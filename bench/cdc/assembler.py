"""The assembler's speed, on records with the layout of Debezium's. It needs no broker."""

import json
import time
from collections.abc import Iterator
from itertools import islice

from totalorder.cdc import Transaction
from totalorder.cdc.assembly.assembler import Assembler
from totalorder.cdc.assembly.spill import Spill
from totalorder.subscriber import Event, Position

TABLES = [f"public.pgbench_{name}" for name in ("accounts", "tellers", "branches", "history")]
_BATCH = 2_000
_ORIGIN = Position("bench", "log", 0)
_CONTEXT = {"connectorLogicalName": "shop", "taskId": "0", "connectorName": "postgresql", "runId": "0" * 36}
_HEADERS = tuple((f"__debezium.context.{name}", value.encode()) for name, value in _CONTEXT.items())
_AFTER = (
    b'{"aid":%d,"bid":1,"abalance":-4213,"filler":"' + b" " * 84 + b'"}',
    b'{"tid":%d,"bid":1,"tbalance":-14213,"filler":null}',
    b'{"bid":%d,"bbalance":214213,"filler":null}',
    b'{"tid":7,"bid":1,"aid":%d,"delta":-4213,"mtime":1798368153361904,"filler":null}',
)
_KEYS = (b'{"aid":%d}', b'{"tid":%d}', b'{"bid":%d}', None)
_ROW = (
    b'{"before":null,"after":%s,"source":{"version":"3.7.1.Final","connector":"postgresql","name":"shop",'
    b'"ts_ms":1798368153408,"snapshot":"false","db":"shop","sequence":"[\\"%d\\",\\"%d\\"]","ts_us":1798368153408877,'
    b'"ts_ns":1798368153408877000,"schema":"public","table":"pgbench_accounts","txId":%d,"lsn":%d,"xmin":null,'
    b'"origin":null,"origin_lsn":null},"transaction":{"id":"%d:%d","total_order":%d,"data_collection_order":1},'
    b'"op":"%s","ts_ms":1798368153834,"ts_us":1798368153834542,"ts_ns":1798368153834542932}'
)
_BOUNDARY = b'{"status":"%s","id":"%d:%d","event_count":null,"data_collections":%s,"ts_ms":1798368153408}'
_FIELDS = [{"type": "int64", "optional": True, "field": f"column_{number}"} for number in range(20)]
_SCHEMA = json.dumps({"fields": [{"field": name, "fields": _FIELDS} for name in ("before", "after")]}).encode()
"""About as long as the schema of a real envelope, 2.4 kB."""


def _events(transactions: int, rows: int, *, schemas: bool = False) -> Iterator[Event]:
    """Yield transactions whose rows go to pgbench's four tables in turn."""
    sequence, lsn, topics = 0, 26_000_000, [f"shop.{table}" for table in TABLES]
    counts = [{"data_collection": table, "event_count": len(range(at, rows, 4))} for at, table in enumerate(TABLES)]
    listed = json.dumps(counts, separators=(",", ":")).encode()

    def event(topic: str, key: bytes | None, value: bytes, headers: tuple[tuple[str, bytes], ...] = ()) -> Event:
        nonlocal sequence
        sequence += 1
        if schemas:
            key = key and b'{"schema":{"type":"struct"},"payload":%s}' % key
            value = b'{"schema":%s,"payload":%s}' % (_SCHEMA if headers else b"{}", value)
        headers = tuple([(name, bytes(bytearray(text))) for name, text in headers])  # a client shares no objects
        record = (sequence % 3, sequence, key, value, headers, 1798368154303 + sequence // 100)
        return tuple.__new__(Event, (topic, topic, "id", *record, sequence, sequence, {}, None, sequence, _ORIGIN))

    for xid in range(700, 700 + transactions):
        previous = lsn
        yield event("shop.transaction", None, _BOUNDARY % (b"BEGIN", xid, lsn, b"null"))
        for number in range(rows):
            lsn, at = lsn + 100, number % 4
            op, key = b"c" if at == 3 else b"u", _KEYS[at]
            value = _ROW % (_AFTER[at] % lsn, previous, lsn, xid, lsn, xid, lsn, number + 1, op)
            yield event(topics[at], key and key % lsn, value, _HEADERS)
        lsn += 100
        yield event("shop.transaction", None, _BOUNDARY % (b"END", xid, lsn, listed))


def large_transaction(table: str, rows: int) -> Iterator[tuple[str, bytes | None, bytes, list[tuple[str, bytes]]]]:
    """Yield the topic, key, value and headers of each record of a transaction that inserts `rows` rows."""
    xid, first, topic, headers = 1 << 31, 1 << 40, f"shop.{table}", list(_HEADERS)  # later than any real transaction
    yield "shop.transaction", None, _BOUNDARY % (b"BEGIN", xid, first, b"null"), headers
    for n in range(1, rows + 1):
        lsn, after = first + n, b'{"id":%d,"n":%d,"note":"%032x"}' % (n, n, n)
        yield topic, b'{"id":%d}' % n, _ROW % (after, first, lsn, xid, lsn, xid, lsn, n, b"c"), headers
    listed = json.dumps([{"data_collection": table, "event_count": rows}]).encode()
    yield "shop.transaction", None, _BOUNDARY % (b"END", xid, first + rows + 1, listed), headers


def _assemble(events: Iterator[Event]) -> tuple[int, float]:
    """Return the number of changes, and the CPU seconds for decoding, assembling and iterating them."""
    assembler, changes, cpu_s = Assembler({"shop": TABLES}, {}, disk=Spill(), partitions=lambda _: 3), 0, 0.0
    while batch := list(islice(events, _BATCH)):
        started = time.process_time()
        assembler.feed(batch)
        while items := assembler.take(1_000):
            for item in items:
                assert isinstance(item, Transaction)
                for _ in item.changes:
                    changes += 1
        cpu_s += time.process_time() - started
    return changes, cpu_s


def rows_per_cpu_second(transactions: int = 25_000, rows: int = 4, *, schemas: bool = False) -> float:
    """Measure the assembler on transactions of `rows` rows. BEGIN and END cost time, but do not count as rows."""
    changes, cpu_s = _assemble(_events(transactions, rows, schemas=schemas))
    assert changes == transactions * rows, "every row must be delivered"
    return changes / cpu_s
