"""Replays a case's records into a replica, and does what each error advises."""

import re
from random import Random

from debezium.assembling import assembler_for
from debezium.model import events_of

from differential.cases import Ddl
from differential.source import execute, rows_of
from totalorder.cdc.replica.coverage import Coverage
from totalorder.cdc.replica.database import connected
from totalorder.cdc.replica.writer import CannotApply
from totalorder.cdc.resync import Resync

_MAX_STOPS = 40


class Operator:
    """Keeps the replica of one case. `stops` has the messages of the errors so far."""

    def __init__(self, url, connection, case):
        self._url, self._connection, self._case, self._random = url, connection, case, Random(case.name)
        self._records, self._point, self._foreign_keys = [], (None, {}), True
        self._late, self._excluded, self.stops = [], [], []
        self._skip = []
        execute(connection, case, f"CREATE SCHEMA {case.name}; {case.schema}")

    def replay(self, run):
        """Applies a run and compares the tables. Returns False if the replica needs the next snapshot."""
        resync, changes, self._excluded = run.started if self._records else None, [], []
        for step in run.steps:
            if isinstance(step, Ddl):
                changes.append((len(self._records), step))
            else:
                self._records.append(step)
        while True:
            try:
                self._apply(run.prefix, resync, changes)
                break
            except CannotApply as error:
                self.stops.append(str(error))
                assert len(self.stops) < _MAX_STOPS
                if not self._follow(error, run):
                    return False
        self._catch_up()
        self._compare(run.rows, rows_of(self._connection, self._case.name))
        return True

    def _apply(self, prefix, time, changes):
        """Does the work of one process, from the saved cursor."""
        events, (last, marks) = events_of(self._records), self._point
        resync = Resync({prefix: ["*"]}, time, (), is_required=False, has_events=False)
        with connected(self._url, foreign_keys=self._foreign_keys) as target:
            target.prepare()
            names = [f"{self._case.name}.{name}" for name in self._case.tables]
            coverage = Coverage(target, names, (), self._excluded, self._skip)
            assembler = assembler_for({prefix: coverage}, resync.marks(marks), resyncing=resync.unfinished(marks))
            at = 0 if last is None else last.g
            while True:
                end = changes[0][0] if changes else len(events)
                assembler.feed(events[at:end])
                self._commit(assembler, coverage)
                if assembler.connectors[prefix].activity() is not None:
                    assembler.connectors[prefix].settle()
                    self._commit(assembler, coverage)
                assert assembler.waiting() is None, "the replica would wait for ever"
                if not changes:
                    return
                at, change = changes.pop(0)
                if change.is_late:
                    self._late.append(change.text)
                else:
                    execute(self._connection, self._case, change.text)

    def _commit(self, assembler, coverage):
        while batch := assembler.take(self._random.choice([1, 3, 100])):
            coverage.writer.commit(batch, bool)
            self._point = batch[-1]._point

    def _catch_up(self):
        while self._late:
            execute(self._connection, self._case, self._late.pop(0))

    def _follow(self, error, run):
        """Follows a remedy that applies, or raises the error. Returns whether the replica can start again at once."""
        remedy, case = error.remedy, self._case
        assert f"{case.name}." in error.what, "an error must name its table"
        if self._late and re.match(r"Add it|Create it|Give the .* the source's type", remedy):
            self._catch_up()
        elif found := re.search(r"--skip (\S+:types)", remedy):
            assert re.search("'(narrow|v)'", error.what), "only these columns get a new type"
            if "rewritten" in case.name:
                return False
            self._skip.append(found[1])
        elif run.identities and (found := re.search(r"IDENTITY is FULL, give .* run (ALTER TABLE .*? FULL)", remedy)):
            execute(self._connection, case, found[1])
        elif found := re.search(r"--exclude-column (\S+)", remedy):
            is_predicted = any(f"Column {found[1]} " in text for text in run.findings)
            assert is_predicted or case.stops, f"the rules accept what the writer refuses: {error}"
            self._excluded.append(found[1])
        elif (case.source_only or run.identities) and "the source's REPLICA IDENTITY" in remedy:
            execute(self._connection, case, "; ".join([case.source_only, *run.identities]))
        elif found := re.search(r"in the target run (ALTER TABLE … NO INHERIT \S+) for (\S+)\. .*--resync", remedy):
            execute(self._connection, case, found[1].replace("…", found[2]))
            return False
        elif remedy == "Give --no-foreign-keys":
            assert "PARTITION" in case.schema or "may have moved" not in error.what, "a real delete was refused"
            self._foreign_keys = False
        elif self._foreign_keys and "--no-foreign-keys" in remedy and "PARTITION" in case.schema:
            self._foreign_keys = False  # A row that moves to another partition arrives as a delete and an insert.
        else:
            raise error
        return True

    def _compare(self, source, replica):
        assert replica.keys() == source.keys()
        for table in source:
            owners = (table, table.partition("_")[0])
            excluded = {name.split(".")[2] for name in self._excluded if name.split(".")[1] in owners}
            wanted, found = (
                sorted(repr({name: row[name] for name in sorted(row.keys() - excluded)}) for row in rows[table])
                for rows in (source, replica)
            )
            assert found == wanted, f"{table} differs in {self._case.schema}"
