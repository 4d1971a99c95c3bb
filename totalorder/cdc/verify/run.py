"""Runs `totalorder cdc verify`."""

import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from totalorder.cdc.cursor_store import CURSORS_TABLE
from totalorder.cdc.replica.database import connected
from totalorder.cdc.source.catalog import read_tables
from totalorder.cdc.source.selection import Selection
from totalorder.cdc.verify.pairs import Plan
from totalorder.cdc.verify.progress import ReplicaProgress
from totalorder.cdc.verify.readers import PostgresReader, Reader, Unreadable, reader_of
from totalorder.cdc.verify.rows import Comparison, scratch_file
from totalorder.cdc.verify.verdicts import Verdict
from totalorder.errors import SettingsError

_MIN_PAUSE_S, _MAX_PAUSE_S = 0.005, 1.0
_IDENTITY = "SELECT current_database(), pg_postmaster_start_time()"


class Report:
    """Counts the results, and writes a line for the first `max_rows` of each table and verdict."""

    def __init__(self, write: Callable[[str], None], max_rows: int) -> None:
        self._write, self._max_rows = write, max_rows
        self._counts: dict[tuple[Verdict, str], int] = {}

    def add(self, verdict: Verdict, table: str, text: str) -> None:
        """Records a result."""
        self._counts[verdict, table] = self._counts.get((verdict, table), 0) + 1
        if not table or self._counts[verdict, table] <= self._max_rows:
            self._write(f"{verdict.name.lower()}: {text}.")

    def finish(self, compared: Collection[Comparison]) -> Verdict:
        """Writes the summary, and returns the verdict for the whole replica."""
        totals = dict.fromkeys(Verdict, 0)
        for (verdict, table), count in self._counts.items():
            totals[verdict] += count
            if table and count > self._max_rows:
                self._write(f"{verdict.name.lower()}: {table} has {count - self._max_rows:,} more such rows.")
        self._write(
            f"Tables compared: {len(compared):,}. Rows: {sum(each.rows for each in compared):,}. "
            f"Different: {totals[Verdict.DIFFERENT]:,}. Unknown: {totals[Verdict.UNKNOWN]:,}."
        )
        return next((verdict for verdict, total in totals.items() if total), Verdict.EQUAL)


def verify(
    source_url: str,
    replica_url: str,
    write: Callable[[str], None],
    *,
    selection: Selection,
    id: str | None,  # noqa: A002
    caught_up: bool,
    wait_s: float,
    max_rows: int,
) -> Verdict:
    """Compares the databases, and passes each line of the report to `write`. The arguments are the command's flags."""
    report = Report(write, max_rows)
    with connected(source_url, role="source") as first:
        originals, source = read_tables(first), reader_of(first, "source")
        with connected(replica_url) as second, scratch_file() as scratch:
            copies = {table.name: table for table in second.read_tables()}
            replica = reader_of(second, "replica")
            _check_servers(source, replica)
            plan = Plan({name: each.table for name, each in originals.items()}, copies, selection)
            oids = [originals[name].oid for name in plan.published]
            cursors = next((table for table in copies.values() if table.path[-1] == CURSORS_TABLE), None)
            progress = ReplicaProgress(source, replica, oids, cursors=cursors, id=id, caught_up=caught_up)
            for text in plan.differences:
                report.add(Verdict.DIFFERENT, "", text)
            compared = [Comparison(pair, number, source, replica, scratch) for number, pair in enumerate(plan.pairs)]
            _compare(compared, progress, report, wait_s)
            if undecided := [each for each in compared if each.suspects]:
                for each in undecided:
                    for text in each.undecided():
                        report.add(Verdict.UNKNOWN, each.name, text)
                write(f"{progress.obstacle}.")
    return report.finish(compared)


def _check_servers(source: Reader, replica: Reader) -> None:
    if source.query("SELECT pg_is_in_recovery()")[0][0]:
        raise SettingsError(
            "The source is a standby, which may lag behind the replica", remedy="Give the primary's URL"
        )
    if isinstance(replica, PostgresReader) and source.query(_IDENTITY) == replica.query(_IDENTITY):
        raise SettingsError("--source and --to are the same database", remedy="Give the replica's URL as --to")


def _compare(tables: list[Comparison], progress: ReplicaProgress, report: Report, wait_s: float) -> None:
    """Scans the tables and rechecks their suspects. It removes the tables that cannot be read."""

    @contextmanager
    def reading(table: Comparison) -> Iterator[None]:
        try:
            yield
        except Unreadable as error:
            tables.remove(table)
            report.add(Verdict.UNKNOWN, "", f"{table.name} was not compared, because {error}")

    def recheck(table: Comparison) -> float:
        started = time.monotonic()
        with reading(table):
            for text in table.recheck(progress):
                report.add(Verdict.DIFFERENT, table.name, text)
        spent_s[table] += (took_s := time.monotonic() - started)
        return took_s

    spent_s = dict.fromkeys(tables, 0.0)
    for table in list(tables):
        with reading(table):
            table.scan()
    for _ in range(2):  # A difference takes two rounds to prove, however long they take.
        for table in [each for each in tables if each.suspects]:
            recheck(table)
    spent_s = dict.fromkeys(tables, 0.0)
    deadline = time.monotonic() + wait_s
    while time.monotonic() < deadline and (waiting := [each for each in tables if each.suspects]):
        # Tables get equal time, because a row that changes all the time needs many samples.
        took_s = recheck(min(waiting, key=spent_s.__getitem__))
        time.sleep(min(max(took_s, _MIN_PAUSE_S), _MAX_PAUSE_S))
