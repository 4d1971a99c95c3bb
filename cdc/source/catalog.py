"""Reads the tables, the publication and the replication settings of a source."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from totalorder.cdc.replica.tables import Table
from totalorder.cdc.replica.target import Target

# A deferrable primary key is no replica identity, and neither is an index that was dropped.
_TABLES = """
SELECT n.nspname, c.relname, c.oid, c.relreplident = 'f', c.relpersistence = 'p', row_security_active(c.oid),
    has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT'),
    array(SELECT attname::text FROM pg_index JOIN pg_attribute ON attrelid = indrelid
        AND attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1]) WHERE indrelid = c.oid AND indimmediate AND indisvalid
        AND CASE c.relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END),
    array(SELECT nspname || '.' || relname FROM pg_inherits JOIN pg_class child ON child.oid = inhrelid
        JOIN pg_namespace s ON s.oid = child.relnamespace WHERE inhparent = c.oid ORDER BY 1),
    quote_ident(n.nspname) || '.' || quote_ident(c.relname)
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.relkind IN ('r', 'p')
"""
# As JSON, because later releases of PostgreSQL have more columns.
_PUBLICATION = "SELECT to_jsonb(p), quote_ident(pubname) FROM pg_publication p WHERE pubname = %s"
_PUBLISHED = "SELECT to_jsonb(t) FROM pg_publication_tables t WHERE pubname = %s"
_SLOT = "SELECT to_jsonb(s) FROM pg_replication_slots s WHERE slot_name = %s"
_SERVER = "SELECT current_setting('wal_level'), current_setting('server_encoding'), current_database()"
OPERATIONS = ("insert", "update", "delete", "truncate")


@dataclass(frozen=True, kw_only=True)
class SourceTable:
    """A table of the source.

    Attributes:
        quoted: Its name in SQL.
        is_full: Whether it has REPLICA IDENTITY FULL.
        identity: Otherwise, the columns that identify the row of an update or delete.
        children: Its partitions, or the tables that inherit from it.
        hides_rows: Whether row-level security applies to this user.
    """

    table: Table
    oid: int
    quoted: str
    is_full: bool
    identity: frozenset[str]
    children: tuple[str, ...]
    is_logged: bool
    is_readable: bool
    hides_rows: bool


@dataclass(frozen=True, kw_only=True)
class Publication:
    """A publication.

    Attributes:
        columns: The published columns of each published table, or None for all.
        filtered: The tables that have a row filter.
    """

    quoted: str
    operations: frozenset[str]
    via_root: bool
    columns: Mapping[str, list[str] | None]
    filtered: frozenset[str]


@dataclass(frozen=True, kw_only=True)
class Catalog:
    """The facts about a source that decide what its connector sends. `slot` is a row of pg_replication_slots."""

    database: str
    wal_level: str
    encoding: str
    tables: Mapping[str, SourceTable]
    publication: Publication | None
    slot: Mapping[str, object] | None


def read_tables(source: Target) -> dict[str, SourceTable]:
    """Returns the source's tables, sorted by name."""
    tables, found = {table.path: table for table in source.read_tables()}, {}
    for schema, name, oid, is_full, is_logged, hides_rows, is_readable, identity, children, quoted in source.run(
        _TABLES
    ):
        if table := tables.get((schema, name)):
            found[table.name] = SourceTable(
                table=table,
                oid=oid,
                quoted=quoted,
                is_full=is_full,
                identity=frozenset(identity),
                children=tuple(children),
                is_logged=is_logged,
                is_readable=is_readable,
                hides_rows=hides_rows,
            )
    return dict(sorted(found.items()))


def read_catalog(source: Target, *, publication: str, slot: str) -> Catalog:
    """Returns the catalog, with the named publication and replication slot if they exist."""
    wal_level, encoding, database = source.run(_SERVER).one()
    return Catalog(
        database=database,
        wal_level=wal_level,
        encoding=encoding,
        tables=read_tables(source),
        publication=_read_publication(source, publication),
        slot=source.connection.exec_driver_sql(_SLOT, (slot,)).scalar(),
    )


def _read_publication(source: Target, name: str) -> Publication | None:
    execute = source.connection.exec_driver_sql
    if (found := execute(_PUBLICATION, (name,)).first()) is None:
        return None
    options, quoted = found
    tables = {f"{row['schemaname']}.{row['tablename']}": row for row in execute(_PUBLISHED, (name,)).scalars()}
    return Publication(
        quoted=quoted,
        operations=frozenset(operation for operation in OPERATIONS if options[f"pub{operation}"]),
        via_root=options.get("pubviaroot", False),
        columns={table: row.get("attnames") for table, row in tables.items()},
        filtered=frozenset(table for table, row in tables.items() if row.get("rowfilter")),
    )


def partitions(tables: Mapping[str, SourceTable], name: str) -> Iterator[str]:
    """Yields a table's partitions at every level. A foreign partition is not in `tables`."""
    if name in tables and tables[name].table.is_partitioned:
        for child in tables[name].children:
            yield child
            yield from partitions(tables, child)
