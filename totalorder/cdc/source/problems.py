"""Finds what a source would not replicate exactly. It has no I/O, and shares the writer's rules."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from totalorder.cdc.assembly.records import REWRITES, topic_of
from totalorder.cdc.check import Finding, is_filtered
from totalorder.cdc.replica import exactness
from totalorder.cdc.replica.tables import Column, Table, ancestors, with_partitions
from totalorder.cdc.source.catalog import OPERATIONS, REWRITE_TRIGGER, Catalog, SourceTable
from totalorder.cdc.source.selection import Selection
from totalorder.common.text import few

_MAX_NAMED = 10
_SQLITE_DIGITS = 15


class SourceCheck:
    """Checks a catalog, against the target's tables and the connector's settings if they are known.

    Attributes:
        tables: The chosen tables under whose names the connector would send changes.
        with_topics: Those, and the other levels of their partitions that a snapshot reads.
    """

    def __init__(
        self,
        catalog: Catalog,
        selection: Selection,
        target: Mapping[str, Table] | None,
        settings: Mapping[str, str] | None,
    ) -> None:
        self._catalog, self._selection, self._target, self._given = catalog, selection, target, settings
        self._settings = settings or {}
        self._known = {name: each.table for name, each in catalog.tables.items()}
        self._via_root = (
            catalog.publication.via_root if catalog.publication else self._value("publish.via.partition.root") == "true"
        )
        chosen = selection.choose(self._known)
        self._uncaptured = [] if selection.tables else sorted(filter(self._is_unwanted, chosen))
        self._chosen = sorted(chosen.difference(self._uncaptured))
        self.tables = sorted({self._sender(name) for name in self._chosen if not self._known[name].is_partitioned})
        self.with_topics = sorted({*self.tables, *(name for name in chosen if not is_filtered(self._settings, name))})

    def findings(self) -> Iterator[Finding]:
        """Yields each problem and warning, with its remedy."""
        yield from self._server()
        yield from self._publication()
        yield from self._rewrites()
        if self._uncaptured:
            names = few(self._uncaptured, _MAX_NAMED)
            yield Finding(f"The connector leaves these tables out, so they were not checked: {names}", False)
        if not self.tables:
            yield Finding("The source has no table to replicate. Check --source, --table and --exclude-table")
        for name in self._chosen:
            yield from self._storage(self._catalog.tables[name])
            table = self._without_excluded(self._known[name])
            copy = (self._target or {}).get(self._sender(name))
            yield from (Finding(*problem) for problem in exactness.problems(table, copy, self._given))
            for column in sorted((table.key | table.identity_key) - table.columns.keys()):
                yield Finding(f"Column {name}.{column} identifies the rows, but it is left out. Include it")
        yield from self._shared_topics()
        if self._target is not None:
            yield from self._copies(self._target)

    def _value(self, name: str) -> str:
        return self._settings.get(name, "").strip().lower()

    def _ancestry(self, name: str) -> list[str]:
        return [name, *ancestors(name, self._known)]

    def _sender(self, name: str) -> str:
        if not self._via_root:
            return name
        ancestry, publication = self._ancestry(name), self._catalog.publication
        return next(
            (each for each in reversed(ancestry) if not publication or each in publication.columns), ancestry[-1]
        )

    def _is_unwanted(self, name: str) -> bool:
        """Returns whether the connector's filters and the target both leave out a table and its partitioned parents."""
        return all(
            is_filtered(self._settings, each) and each not in (self._target or ()) for each in self._ancestry(name)
        )

    def _without_excluded(self, table: Table) -> Table:
        excluded = self._selection.columns_left_out(table.name, self._known)
        excluded |= {column for column in table.columns if is_filtered(self._settings, table.name, column)}
        return replace(table, columns={name: each for name, each in table.columns.items() if name not in excluded})

    def _server(self) -> Iterator[Finding]:
        catalog = self._catalog
        if catalog.wal_level != "logical":
            yield Finding(f"The source has wal_level={catalog.wal_level}. Set it to logical, and restart the server")
        if catalog.encoding != "UTF8":
            yield Finding(f"The source's encoding is {catalog.encoding}. Restore it into a database with UTF8")
        if (named := self._settings.get("database.dbname", catalog.database)) != catalog.database:
            text = f"The connector reads the database {named!r}, but {catalog.database!r} was checked. Check --source"
            yield Finding(text, is_problem="${" not in named)
        if self._given is None or (slot := catalog.slot) is None:
            return
        if (slot["database"], slot["plugin"]) != (catalog.database, "pgoutput"):
            yield Finding(f"Slot {slot['slot_name']} is for another database or plugin. Choose another slot.name")
        elif slot.get("wal_status") == "lost":
            yield Finding(f"Slot {slot['slot_name']} has lost changes. Drop it, and take a new snapshot")

    def _publication(self) -> Iterator[Finding]:
        publication, name = self._catalog.publication, self._catalog.publication_name
        for root in (table for table in self.tables if self._known[table].is_partitioned):
            text = f"Table {root} is published through its root, so TRUNCATE of one partition is not sent. Use DELETE"
            yield Finding(text, is_problem=False)
        mode = self._value("publication.autocreate.mode") or "all_tables"
        others = [table for table in self._keyless(self._known) if table not in self._chosen]
        for other in others:
            if any(self._will_publish(each, mode) for each in self._ancestry(other)):
                yield Finding(
                    f"Table {other} is not chosen, but PostgreSQL refuses its updates and deletes while it is "
                    f"published without a replica identity. {exactness.full_identity(self._known[other])}"
                )
        if publication is None:
            if mode in ("disabled", "no_tables"):
                yield Finding(f"There is no publication {name}. In the source, run {self._creation()}")
            elif self._given is None:
                yield Finding(
                    f"There is no publication {name} yet. If the connector uses another, give --publication", False
                )
            if mode == "all_tables" and others:
                yield Finding(
                    "By default, the connector publishes all tables. PostgreSQL then refuses the updates and deletes "
                    f"of {few(others, _MAX_NAMED)}, for lack of a replica identity. Publish only the chosen tables "
                    f"before it starts. In the source, run {self._creation()}",
                    is_problem=self._given is not None,
                )
            return
        alter = f"ALTER PUBLICATION {name}"
        if omitted := [operation for operation in OPERATIONS if operation not in publication.operations]:
            yield Finding(
                f"Publication {name} omits each {' and '.join(omitted)}. "
                f"In the source, run {alter} SET (publish = '{', '.join(OPERATIONS)}')"
            )
        for table in (self._known[each] for each in self.tables if self._is_logged(each)):
            add = f"{alter} ADD TABLE ONLY {table.sql_name}"
            if table.name not in publication.columns:
                first = self._identities([table.name])
                yield Finding(f"Table {table.name} is not in publication {name}. In the source, run {first}{add}")
                continue
            published, columns = publication.columns[table.name] or table.columns, self._without_excluded(table).columns
            omitted = [
                f"the column {each}" for each in columns if each not in published and not columns[each].is_computed
            ]
            omitted += ["rows"] * (table.name in publication.filtered)
            if omitted:
                yield Finding(
                    f"Publication {name} omits {few(omitted, _MAX_NAMED)} of {table.name}. "
                    f"In the source, run BEGIN; {alter} DROP TABLE ONLY {table.sql_name}; {add}; COMMIT"
                )

    def _rewrites(self) -> Iterator[Finding]:
        catalog = self._catalog
        what = f"Without {REWRITES}, nothing shows the values that ALTER TABLE rewrites"
        if not (catalog.has_rewrite_trigger and REWRITES in catalog.tables):
            grant = f"GRANT SELECT ON {REWRITES} TO {catalog.user}"
            yield Finding(f"{what}. It needs a superuser. In the source, run {REWRITE_TRIGGER}; {grant}")
        elif is_filtered(self._settings, REWRITES):
            yield Finding(f"{what}. The connector's filters leave it out, so add it")
        elif catalog.publication is not None and REWRITES not in catalog.publication.columns:
            yield Finding(
                f"{what}. In the source, run ALTER PUBLICATION {catalog.publication_name} ADD TABLE {REWRITES}"
            )

    def _keyless(self, names: Iterable[str]) -> list[str]:
        """Returns those of these tables and their partitions that could not be updated if they were published."""
        logged = (self._known[name] for name in with_partitions(names, self._known) if self._is_logged(name))
        bare = (replace(table, columns={}, heirs=()) for table in logged)  # only the identity is left to check
        return sorted(table.name for table in bare if any(exactness.problems(table, None, None)))

    def _is_logged(self, name: str) -> bool:
        return self._catalog.tables[name].is_logged

    def _will_publish(self, name: str, mode: str) -> bool:
        """In the mode "filtered", the connector sets the publication's tables at each start."""
        if mode == "filtered" and not is_filtered(self._settings, name):
            return True
        return self._catalog.publication is not None and name in self._catalog.publication.columns

    def _identities(self, names: Iterable[str]) -> str:
        """Returns the statements that must precede the publication of these tables."""
        return "".join(
            f"ALTER TABLE {self._known[name].sql_name} REPLICA IDENTITY FULL; " for name in self._keyless(names)
        )

    def _creation(self) -> str:
        """Returns the statements that publish the chosen tables. Naming a parent also covers its future partitions."""
        left_out = self._known.keys() - self._chosen
        whole = set(self._chosen).difference(*map(self._ancestry, left_out))
        tops = {name for name in whole if self._known[name].partition_of not in whole}
        names = list(filter(self._is_logged, self.tables if self._via_root else sorted(tops)))
        if REWRITES in self._known:
            names.append(REWRITES)
        tables = f" FOR TABLE {', '.join(f'ONLY {self._known[name].sql_name}' for name in names)}" if names else ""
        options = " WITH (publish_via_partition_root)" if self._via_root else ""
        return f"{self._identities(names)}CREATE PUBLICATION {self._catalog.publication_name}{tables}{options}"

    def _storage(self, source: SourceTable) -> Iterator[Finding]:
        name, sql_name, user = source.table.name, source.table.sql_name, self._catalog.user
        if not source.is_logged and not source.table.is_partitioned:
            yield Finding(
                f"Table {name} is unlogged, so its changes are not sent. "
                f"In the source, run ALTER TABLE {sql_name} SET LOGGED"
            )
        if not source.is_readable:
            yield Finding(
                f"Table {name} cannot be read by {user}. "
                f"In the source, run GRANT USAGE ON SCHEMA {source.schema} TO {user}; "
                f"GRANT SELECT ON {sql_name} TO {user}"
            )
        if source.hides_rows:
            yield Finding(
                f"Table {name} has row-level security, so a snapshot by {user} may omit rows. "
                f"In the source, run ALTER ROLE {user} BYPASSRLS"
            )
        if source.has_foreign_parts:
            yield Finding(
                f"Table {name} includes a foreign table, whose changes are not sent. Give --exclude-table {name}"
            )

    def _shared_topics(self) -> Iterator[Finding]:
        owners: dict[str, str] = {}
        for name in (name for name in self._known if not is_filtered(self._settings, name)):
            other = owners.setdefault(topic_of("", name).replace(".", "_"), name)  # Kafka equates these two.
            if other != name and (name in self._chosen or other in self._chosen):
                yield Finding(f"Tables {other} and {name} get topic names that collide. Rename one")

    def _copies(self, target: Mapping[str, Table]) -> Iterator[Finding]:
        for name in self.tables:
            if name in target:
                yield from _differences(self._without_excluded(self._known[name]), self._without_excluded(target[name]))
            else:
                yield Finding(
                    f"The target has no table {name}, under whose name the connector sends changes. "
                    f"Create it, or give --exclude-table {name}"
                )
        others = self._selection.choose({**target, **self._known}) - self._known.keys()
        for name in sorted(others - with_partitions(self.tables, target)):
            yield Finding(f"Table {name} is only in the target, so it gets no rows", is_problem=False)


def _differences(table: Table, copy: Table) -> Iterator[Finding]:
    if copy.key and copy.key != table.key and copy.key not in table.unique:
        yield Finding(f"Table {table.name} has another primary key in the target. Give it the source's")
    for name, column in table.columns.items():
        what, other = f"Column {table.name}.{name} ({column.declared})", copy.columns.get(name)
        if other is None:
            yield Finding(f"{what} is missing from the target. Add it. {exactness.leave_out(table, name)}")
        elif column.is_computed != other.is_computed:
            yield Finding(
                f"{what} is generated on one side only. Define it as in the source. {exactness.leave_out(table, name)}"
            )
        elif not other.affinity and _type(column) != _type(other):
            yield Finding(f"{what} has the type {other.declared} in the target. Give it the source's type")
        elif other.affinity in ("numeric", "real") and _needs_text(column):
            yield Finding(
                f"{what} has values that SQLite would change in a {other.declared} column. Declare it as text", False
            )
    for name in (name for name in copy.columns if name not in table.columns):
        yield Finding(f"Column {table.name}.{name} is only in the target, so it gets no values", is_problem=False)


def _type(column: Column) -> tuple[object, ...]:
    return column.kind, column.is_array, column.length, column.digits


def _needs_text(column: Column) -> bool:
    is_long = column.kind == "numeric" and (column.length is None or column.length > _SQLITE_DIGITS)
    return not column.is_array and (is_long or column.kind in (*exactness.TEXTS, "json", "jsonb"))
