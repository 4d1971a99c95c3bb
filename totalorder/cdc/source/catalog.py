"""Reads the tables, the publication and the replication settings of a source."""

from collections.abc import Mapping
from dataclasses import dataclass

from totalorder.cdc.replica.tables import Table
from totalorder.cdc.replica.target import Target

_USER = """
SELECT rolname, quote_ident(rolname) FROM pg_roles WHERE rolname IN (%s, current_user) ORDER BY rolname = current_user
"""
_TABLES = """
SELECT n.nspname, c.relname, c.oid, quote_ident(n.nspname) AS schema, c.relpersistence = 'p' AS is_logged,
    has_schema_privilege(r.oid, n.oid, 'USAGE') AND has_table_privilege(r.oid, c.oid, 'SELECT') AS is_readable,
    c.relrowsecurity AND NOT (r.rolsuper OR r.rolbypassrls)
        AND (c.relforcerowsecurity OR NOT pg_has_role(r.oid, c.relowner, 'USAGE')) AS hides_rows,
    EXISTS (SELECT FROM pg_inherits JOIN pg_foreign_table ON ftrelid = inhrelid WHERE inhparent = c.oid)
        AS has_foreign_parts
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_roles r ON rolname = coalesce(%s, current_user)
WHERE c.relkind IN ('r', 'p')
"""
# As JSON, because later releases of PostgreSQL have more columns.
_PUBLICATION = "SELECT to_jsonb(p) FROM pg_publication p WHERE pubname = %s"
_PUBLISHED = "SELECT to_jsonb(t) FROM pg_publication_tables t WHERE pubname = %s"
_SLOT = "SELECT to_jsonb(s) FROM pg_replication_slots s WHERE slot_name = %s"
_SERVER = "SELECT current_setting('wal_level'), current_setting('server_encoding'), current_database(), quote_ident(%s)"
_HAS_TRIGGER = "SELECT count(*) > 0 FROM pg_event_trigger WHERE evtname = 'totalorder_rewrites' AND evtenabled = 'A'"
# The reasons 2 and 4 are a default that differs between rows, and a new type.
REWRITE_TRIGGER = " ".join(
    """
CREATE TABLE IF NOT EXISTS public.totalorder_rewrites (name text, at timestamptz PRIMARY KEY);
CREATE OR REPLACE FUNCTION public.totalorder_rewrites() RETURNS event_trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    INSERT INTO public.totalorder_rewrites SELECT t::regclass, clock_timestamp()
    FROM pg_event_trigger_table_rewrite_oid() AS t
    WHERE pg_event_trigger_table_rewrite_reason() & 6 <> 0 AND EXISTS (
        SELECT FROM pg_publication_tables p JOIN pg_namespace n ON n.nspname = p.schemaname
        JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = p.tablename
        WHERE c.oid = t OR c.oid IN (SELECT relid FROM pg_partition_ancestors(t)));
END $$;
DROP EVENT TRIGGER IF EXISTS totalorder_rewrites;
CREATE EVENT TRIGGER totalorder_rewrites ON table_rewrite EXECUTE FUNCTION public.totalorder_rewrites();
ALTER EVENT TRIGGER totalorder_rewrites ENABLE ALWAYS
""".split()  # noqa: SIM905
)
"""The statements that make a source report its rewritten tables, on one line."""
OPERATIONS = ("insert", "update", "delete", "truncate")


@dataclass(frozen=True, kw_only=True)
class SourceTable:
    """A table of the source.

    Attributes:
        schema: Its schema's name in SQL.
        hides_rows: Whether row-level security applies to the connector's user.
        has_foreign_parts: Whether a foreign table is its partition, or inherits from it.
    """

    table: Table
    oid: int
    schema: str
    has_foreign_parts: bool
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

    operations: frozenset[str]
    via_root: bool
    columns: Mapping[str, list[str] | None]
    filtered: frozenset[str]


@dataclass(frozen=True, kw_only=True)
class Catalog:
    """The facts about a source that decide what its connector sends.

    `user` and `publication_name` are quoted for SQL, and `slot` is a row of pg_replication_slots.
    """

    database: str
    wal_level: str
    encoding: str
    tables: Mapping[str, SourceTable]
    user: str
    publication_name: str
    publication: Publication | None
    slot: Mapping[str, object] | None
    has_rewrite_trigger: bool


def read_tables(source: Target, user: str | None = None) -> dict[str, SourceTable]:
    """Returns the source's tables, sorted by name, with the privileges of `user` or else of the current user."""
    tables, found = {table.path: table for table in source.read_tables()}, {}
    for facts in map(dict, source.connection.exec_driver_sql(_TABLES, (user,)).mappings()):
        if table := tables.get((facts.pop("nspname"), facts.pop("relname"))):
            found[table.name] = SourceTable(table=table, **facts)
    return dict(sorted(found.items()))


def read_catalog(source: Target, *, publication: str, slot: str, user: str) -> Catalog:
    """Returns the catalog for a connector's publication, slot and user. The current user replaces an unknown one."""
    wal_level, encoding, database, publication_name = source.connection.exec_driver_sql(_SERVER, (publication,)).one()
    user, quoted_user = source.connection.exec_driver_sql(_USER, (user,)).all()[0]
    return Catalog(
        database=database,
        wal_level=wal_level,
        encoding=encoding,
        user=quoted_user,
        tables=read_tables(source, user),
        publication_name=publication_name,
        publication=_read_publication(source, publication),
        slot=source.connection.exec_driver_sql(_SLOT, (slot,)).scalar(),
        has_rewrite_trigger=source.connection.exec_driver_sql(_HAS_TRIGGER).scalar_one(),
    )


def _read_publication(source: Target, name: str) -> Publication | None:
    execute = source.connection.exec_driver_sql
    if (options := execute(_PUBLICATION, (name,)).scalar()) is None:
        return None
    tables = {f"{row['schemaname']}.{row['tablename']}": row for row in execute(_PUBLISHED, (name,)).scalars()}
    return Publication(
        operations=frozenset(operation for operation in OPERATIONS if options[f"pub{operation}"]),
        via_root=options.get("pubviaroot", False),
        columns={table: row.get("attnames") for table, row in tables.items()},
        filtered=frozenset(table for table, row in tables.items() if row.get("rowfilter")),
    )
