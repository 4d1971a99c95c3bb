"""Runs cases in a source database twice: as they are, and from a new snapshot after following the rules' advice."""

import re
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import UTC, datetime

import psycopg

from differential.cases import Ddl
from differential.generator import TYPES_SCHEMA
from differential.recording import payload_of, record
from totalorder.cdc.replica.database import connected
from totalorder.cdc.replica.exactness import problems

_FIRST = {"interval.handling.mode": "string", "event.converting.failure.handling.mode": "warn"}
"""The second is Debezium's default. With `fail`, the connector itself would stop at some cases."""
_COLUMNS = """
SELECT relname::text, array_agg(attname::text) FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
WHERE relnamespace = %s::regnamespace AND relkind = 'r' AND attnum > 0 AND NOT attisdropped GROUP BY 1
"""


@dataclass
class Run:
    """What one run of the connector had for one case.

    Attributes:
        steps: The records, and the schema changes between them.
        rows: The source's rows at the end.
        findings: What the rules say about the source at the end.
        identities: The statements that changed replica identities in the source before this run.
    """

    prefix: str
    started: datetime
    steps: list = field(default_factory=list)
    rows: dict = field(default_factory=dict)
    findings: list = field(default_factory=list)
    identities: list = field(default_factory=list)


def rows_of(connection, schema):
    """Returns each table's own rows, with PostgreSQL's text for each value."""
    found = {}
    for table, names in connection.execute(_COLUMNS, [schema]).fetchall():
        rows = connection.execute(f"SELECT {', '.join(f'{name}::text' for name in names)} FROM ONLY {schema}.{table}")
        found[table] = [dict(zip(names, row, strict=True)) for row in rows]
    return found


def execute(connection, case, text):
    """Runs statements in the case's schema, and returns the id of their transaction."""
    with connection.transaction():
        connection.execute(f"SET LOCAL search_path = {case.name}, public; {text}")
        return connection.execute("SELECT txid_current()").fetchone()[0]


def run_twice(postgres, servers, database, cases):
    """Returns the two runs of each case, by its name."""
    postgres.create(database, TYPES_SCHEMA)
    with postgres.connect(database) as connection:
        source = _Source(postgres, servers, database, connection, cases)
        source.write(lambda case: [f"CREATE SCHEMA {case.name}; {case.schema}; {case.source_only}", *case.before])
        first = source.run(_FIRST, lambda case: case.during, lambda case: case.after)
        advice = "\n".join(text for run in first.values() for text in run.findings)
        identities = re.findall(r"In the source, run (ALTER TABLE (\w+)\.\S+ REPLICA IDENTITY FULL)", advice)
        for statement, _ in identities:
            connection.execute(statement)
        settings = dict(re.findall(r"((?:include|snapshot)\.[\w.]+)=((?:SELECT \* FROM ONLY )?[\w.]+)", advice))
        second = source.run(
            _FIRST | settings | {"publish.via.partition.root": "true"},
            lambda case: case.again[: len(case.again) // 2],
            lambda case: case.again[len(case.again) // 2 :],
        )
    for statement, name in identities:
        second[name].identities.append(statement)
    return {name: (first[name], second[name]) for name in first}


class _Source:
    def __init__(self, postgres, servers, database, connection, cases):
        self._postgres, self._servers, self._database = postgres, servers, database
        self._connection, self._cases, self._written = connection, cases, []

    def write(self, steps_of):
        for case in self._cases:
            for step in steps_of(case):
                try:
                    xid = execute(self._connection, case, step.text if isinstance(step, Ddl) else step)
                except psycopg.IntegrityError:
                    assert case.stops is None, step
                else:
                    self._written.append((case.name, step, xid))

    def run(self, settings, during, after):
        runs, self._written = {case.name: Run(self._database, datetime.now(UTC)) for case in self._cases}, []
        workloads = (lambda: self.write(during), lambda: self.write(after))
        self._divide(
            record(self._postgres, self._servers, self._database, *workloads, settings=settings, schemas=True), runs
        )
        with connected(self._postgres.url(self._database)) as catalog:
            for table in catalog.read_tables():
                if table.path[0] in runs:
                    runs[table.path[0]].findings += [text for text, _ in problems(table, None, settings)]
        for name, run in runs.items():
            run.rows = rows_of(self._connection, name)
        return runs

    def _divide(self, records, runs):
        """Gives each case the records that a connector for its schema alone would have sent."""
        transactions = defaultdict(list)
        for each in records:
            payload = payload_of(each.value)
            if block := payload if "status" in payload else payload.get("transaction"):
                transactions[int(block["id"].partition(":")[0])].append(each)
            elif payload.get("type") in ("STARTED", "COMPLETED"):
                for run in runs.values():
                    run.steps.append(each)
            else:
                table = payload.get("additional_data", {}).get("scanned_collection") or each.topic.partition(".")[2]
                if run := runs.get(table.partition(".")[0]):
                    run.steps.append(each)
        for name, step, xid in self._written:
            runs[name].steps += [step] if isinstance(step, Ddl) else transactions[xid]
