"""A seeded model of PostgreSQL, Debezium and the total order. It shares no code with the assembler.

A crash loses the end of each partition's records. The next run resumes from a stored offset, which is at most the
last record before which nothing was lost. test_model_against_debezium.py compares it with the real connector.
"""

import json
from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple
from zlib import crc32

from totalorder import Event, Position

PARENT, CHILD, KEYLESS = TABLES = ("public.parent", "public.child", "public.keyless")
PARTITIONS = 3
PLACEHOLDER = "__debezium_unavailable_value"
START_MS = 1_700_000_000_000
ORIGIN = Position("model", "log", 0)


class Write(NamedTuple):
    """A change in the source. `after` is the whole row, and `omitted` the large columns that it does not log."""

    lsn: int
    table: str
    op: str
    key: dict | None = None
    before: dict | None = None
    after: dict | None = None
    omitted: tuple = ()


@dataclass
class Commit:
    xid: int
    writes: list
    lsn: int
    time_ms: int
    state: dict = field(default_factory=dict)
    """The rows of each table after it."""


class Record(NamedTuple):
    topic: str
    partition: int
    key: bytes | None
    value: bytes | None
    headers: tuple
    sent_ms: int
    resume: tuple | None = None
    """The commit's index and the number of its rows that are sent, or None during a snapshot."""


def history(random: Random, commits: int) -> list[Commit]:
    """Random transactions whose LSNs interleave. The first entry is the initial state."""
    state = {
        PARENT: [{"id": n, "n": 0, "large": f"large {n}"} for n in range(1, 5)],
        CHILD: [{"id": n, "n": 0, "large": None} for n in range(1, 4)],
        KEYLESS: [{"n": 0}, {"n": 0}],
    }
    found = [Commit(0, [], 10_000, START_MS, deepcopy(state))]
    for number in range(1, commits + 1):
        # A long transaction starts before earlier ones commit. The remainder keeps the LSNs distinct.
        lsn, writes = (number + 1 - random.choice([1, 1, 1, 2, 4])) * 10_000 + 30_000 + number % 50, []
        for _ in range(random.choice([0, 1, 1, 2, 3, 5, 12, 30])):
            lsn += 50
            writes += _statement(random, state, lsn)
        commit = Commit(700 + number, writes, number * 10_000 + 40_000, START_MS + 400 * number, deepcopy(state))
        found.append(commit)
    return found


def _statement(random: Random, state: dict, lsn: int) -> list[Write]:
    table, n, dice = random.choice([PARENT, PARENT, CHILD, CHILD, KEYLESS]), random.randrange(3), random.random()
    rows = state[table]
    free = random.sample(sorted(set(range(1, len(rows) + 9)) - {row.get("id") for row in rows}), 3)
    if dice < 0.02:
        rows.clear()
        return [Write(lsn, table, "truncate")]
    if dice < 0.4 or not rows:  # several rows are a COPY, with one LSN
        new = [{"id": id_, "n": n, "large": f"large {lsn}"} for id_ in free[: random.choice([1, 1, 1, 3])]]
        new = [{"n": random.randrange(2)} for _ in new] if table == KEYLESS else new
        rows += new
        return [Write(lsn, table, "insert", _key(row), None, row) for row in new]
    old = rows.pop(random.randrange(len(rows)))
    before = old if table == KEYLESS else None
    if dice < 0.65:
        return [Write(lsn, table, "delete", _key(old), before)]
    new = old | {"n": n} | ({"id": free[0]} if table != KEYLESS and dice < 0.75 else {})
    rows.append(new)
    return [Write(lsn, table, "update", _key(old), before, new, ("large",) if old.get("large") else ())]


def _key(row: dict) -> dict | None:
    return {"id": row["id"]} if "id" in row else None


class Debezium:
    """One connector. `version` is "3.4", whose counts restart with a run, or "3.7", whose counts usually continue."""

    def __init__(self, prefix="shop", *, version="3.7", schemas=False, random=None):
        self.prefix, self.version, self.schemas, self.random = prefix, version, schemas, random or Random(0)
        self.now_ms, self.run = START_MS, 0
        self.attempts = 0

    def _encode(self, payload, columns=None):
        if payload is None:
            return None
        if self.schemas:
            fields = [{"type": "string" if name == "large" else "int32", "field": name} for name in columns or ()]
            schema = {"type": "struct", "fields": [{"type": "struct", "fields": fields, "field": "after"}]}
            payload = {"schema": schema, "payload": payload}
        return json.dumps(payload, separators=(",", ":")).encode()

    def _record(self, name, key, value, headers=(), resume=None, columns=None):
        self.now_ms += self.random.choice([0, 0, 1])
        partition, encoded = 0, self._encode(key)
        if "." in name:
            partition = self.random.randrange(PARTITIONS) if key is None else crc32(encoded) % PARTITIONS
            context = {
                "connectorLogicalName": self.prefix,
                "taskId": "0",
                "connectorName": "postgresql",
                "runId": f"01a2b718-467d-77b3-a591-{self.run:012}",
            }
            headers += tuple((f"__debezium.context.{name}", text.encode()) for name, text in context.items())
        value = self._encode(value, columns)
        return Record(f"{self.prefix}.{name}", partition, encoded, value, headers, self.now_ms, resume)

    def row(self, table, op, key, before, after, *, lsn, previous=None, block=None, headers=(), resume=None):
        source = {
            "version": f"{self.version}.1.Final",
            "connector": "postgresql",
            "name": self.prefix,
            "ts_ms": self.now_ms,
            "snapshot": "true" if op == "r" else "false",
            "db": "source",
            "sequence": json.dumps([previous and str(previous), str(lsn)], separators=(",", ":")),
            "ts_us": self.now_ms * 1000,
            "ts_ns": self.now_ms * 1000_000,
            "schema": "public",
            "table": table.partition(".")[2],
            "txId": block and int(block["id"].partition(":")[0]),
            "lsn": lsn,
            "xmin": None,
        }
        times = {"ts_ms": self.now_ms, "ts_us": self.now_ms * 1000, "ts_ns": self.now_ms * 1000_000}
        value = {"before": before, "after": after, "source": source, "transaction": block, "op": op, **times}
        return self._record(table, key, value, headers, resume, ["n"] if table == KEYLESS else ["id", "n", "large"])

    def notification(self, kind, resume=None, **data):
        data = {"connector_name": self.prefix, **data}
        value = {"id": "x", "type": kind, "aggregate_type": "Initial Snapshot", "additional_data": data}
        return self._record("notification", {"id": "x"}, value | {"timestamp": self.now_ms}, resume=resume)

    def boundary(self, commit, lsn, counts=None, resume=None):
        """BEGIN, or END if there are counts."""
        listed = None if counts is None else [{"data_collection": t, "event_count": n} for t, n in counts.items()]
        value = {
            "status": "BEGIN" if counts is None else "END",
            "id": f"{commit.xid}:{lsn}",
            "event_count": None if counts is None else sum(counts.values()),
            "data_collections": listed,
            "ts_ms": commit.time_ms,
        }
        return self._record("transaction", {"id": value["id"]}, value, resume=resume)

    def snapshot(self, commits, first, *, is_consistent=True):
        """Read the tables when `first` commits exist. On an existing slot, later tables show later states."""
        self.attempts += 1
        self.now_ms = max(self.now_ms, commits[first].time_ms) + 1
        records, at = [self.notification("STARTED")], first
        for table in TABLES:
            if not is_consistent and table != KEYLESS:
                at = min(at + self.random.randrange(4), len(commits) - 1)
                self.now_ms = max(self.now_ms, commits[at].time_ms)
            # The model reads this table at once. Otherwise it would get duplicates, as the guide states.
            rows = commits[first if table == KEYLESS else at].state[table]
            records += [self.row(table, "r", _key(row), None, row, lsn=commits[first].lsn + 1) for row in rows]
            data = {"scanned_collection": table, "total_rows_scanned": str(len(rows)), "status": "SUCCEEDED"}
            records.append(self.notification("TABLE_SCAN_COMPLETED", **data))
        records.append(self.notification("COMPLETED", resume=(first + 1, None)))
        self.now_ms += 100
        return records

    def transaction(self, commits, index, previous, *, after=None, restarts=False):
        """The records of one commit. `after` of its rows were sent before, and then the counts may restart."""
        commit = commits[index]
        self.now_ms = max(self.now_ms, commit.time_ms)
        records, counts, sent = [], Counter(), 0
        if after is None or restarts:
            lsn = commit.writes[0].lsn if commit.writes else commit.lsn - 1
            records.append(self.boundary(commit, lsn, resume=(index, after or 0)))
        for write in commit.writes:
            for op, key, before, row, headers in _events(write):
                sent += 1
                counts[write.table] += not restarts or sent > after
                if sent <= (after or 0):
                    continue
                block = {"id": f"{commit.xid}:{write.lsn}", "total_order": counts.total()}
                block["data_collection_order"] = counts[write.table]
                where = {"lsn": write.lsn, "previous": previous, "block": block, "resume": (index, sent)}
                records.append(self.row(write.table, op, key, before, row, headers=headers, **where))
                if op == "d":
                    records.append(self._record(write.table, key, None, resume=(index, sent)))
        return [*records, self.boundary(commit, commit.lsn, +counts, resume=(index + 1, None))]

    def runs(self, commits, *, crashes=0, first=0):
        """Return the records that each run leaves in Kafka."""
        random, found, stored, snapshot_at = self.random, [], None, first
        for self.run in range(crashes + 1):
            if stored is None:
                if self.run:
                    snapshot_at = max(
                        at for at, each in enumerate(commits) if at <= first or each.time_ms < self.now_ms
                    )
                records = self.snapshot(commits, snapshot_at, is_consistent=not self.run)
                index, after = snapshot_at + 1, None
            else:
                records, (index, after) = [self.notification("SKIPPED", resume=stored)], stored
            records += self._stream(commits, index, after, snapshot_at)
            if self.run < crashes:
                records, stored = self._crash(records, stored)
                self.now_ms = max((each.sent_ms for each in records), default=self.now_ms) + 1
                self.now_ms += random.randrange(6_000, 8_000)
            found.append(records)
        return found

    def _stream(self, commits, index, after, snapshot_at):
        def previous(at):
            return commits[at - 1].lsn if at > snapshot_at + 1 else None

        records, restarts = [], after is not None and self.version == "3.4"
        if index > snapshot_at + 1 and self.random.random() < 0.3:  # the last commit comes again, without its rows
            sent = sum(len(_events(write)) for write in commits[index - 1].writes)
            again = self.transaction(commits, index - 1, previous(index - 1), after=sent, restarts=True)
            records += [each._replace(resume=(index, after)) for each in again]
            restarts = after is not None
        if restarts:  # only whole LSNs are skipped
            lsns = [write.lsn for write in commits[index].writes for _ in _events(write)]
            after = lsns.index(lsns[after]) if after < len(lsns) else after
        for at in range(index, len(commits)):
            inside = {"after": after, "restarts": restarts} if at == index else {}
            new = self.transaction(commits, at, previous(at), **inside)
            if at == index and restarts:  # the model stores no offset among restarted counts
                new = [each._replace(resume=(index, after)) for each in new[:-1]] + new[-1:]
            records += new
        return records

    def _crash(self, records, stored):
        random = self.random
        end = random.randrange(min(len(records), random.choice([25, 100, 250])) + 1)
        ends = {(each.topic, each.partition): end - random.choice([0, 0, 2, 10, 25]) for each in records}
        is_kept = [at < ends[each.topic, each.partition] for at, each in enumerate(records)]
        acknowledged = [*is_kept, False].index(False)
        if (flushed := acknowledged - random.choice([0, 0, 1, 3, 20, 60])) > 0:
            stored = records[flushed - 1].resume
        return [each for each, kept in zip(records, is_kept, strict=True) if kept], stored


def _events(write: Write) -> list[tuple]:
    after = write.after and write.after | dict.fromkeys(write.omitted, PLACEHOLDER)
    if write.op == "update" and write.key != _key(write.after):
        new, old = (json.dumps(key).encode() for key in (_key(after), write.key))
        return [
            ("d", write.key, None, None, (("__debezium.newkey", new),)),
            ("c", _key(after), None, after, (("__debezium.oldkey", old),)),
        ]
    op = {"insert": "c", "update": "u", "delete": "d", "truncate": "t"}[write.op]
    return [(op, write.key, write.before, after, ())]


def total_order(random: Random, runs: list[list[Record]], *, appends: bool = False) -> list[Record]:
    """Order the records of all runs. A partition lags by up to 40 ms. With `appends`, that is in the timestamps."""
    arrivals, latest = [], {}
    for number, record in enumerate(record for run in runs for record in run):
        at = (record.topic, record.partition)
        latest[at] = max(latest.get(at, 0), record.sent_ms + random.choice([0, 0, 1, 5, 40]))
        arrivals.append((latest[at], number, record._replace(sent_ms=latest[at]) if appends else record))
    return [record for _, _, record in sorted(arrivals)]


def events_of(records) -> list[Event]:
    """Give the records their offsets and global sequence numbers."""
    offsets, events = Counter(), []
    for g, each in enumerate(records, 1):
        where = (each.topic, each.topic, f"id-{each.topic}", each.partition, offsets[each.topic, each.partition])
        events.append(Event(*where, each.key, each.value, each.headers, each.sent_ms, g, g, {}, None, g, ORIGIN))
        offsets[each.topic, each.partition] += 1
    return events
