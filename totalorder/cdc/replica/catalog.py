"""Reads the descriptions of tables from PostgreSQL's catalog."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from sqlalchemy import Connection

from totalorder.cdc.replica.tables import Column, ForeignKey, Table

# Every change of a column writes a new version of its row in pg_attribute.
_VERSION = (
    "(SELECT string_agg(xmin::text, ' ' ORDER BY attnum) FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0)"
)
_VERSIONS = f"""
SELECT {_VERSION} FROM unnest(%s::text[]) WITH ORDINALITY AS t(name, at), to_regclass(name) AS c(oid) ORDER BY at
"""  # noqa: S608
_TABLES = f"""
SELECT c.oid, n.nspname, c.relname, c.relkind = 'p' AS is_partitioned, c.relreplident, {_VERSION} AS version,
    (SELECT inhparent FROM pg_inherits WHERE inhrelid = c.oid AND c.relispartition) AS partition_of,
    array(SELECT inhrelid::regclass::text FROM pg_inherits WHERE inhparent = c.oid AND c.relkind = 'r') AS heirs,
    array(SELECT tgname::text FROM pg_trigger WHERE tgrelid = c.oid AND NOT tgisinternal AND tgenabled = 'O'
        UNION ALL SELECT 'the rule ' || rulename FROM pg_rewrite WHERE ev_class = c.oid AND ev_enabled = 'O'
    ) AS triggers,
    has_schema_privilege(n.oid, 'USAGE') AND (SELECT bool_and(has_table_privilege(c.oid, needed))
        FROM unnest(array['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS needed) AS is_writable
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind IN ('r', 'p') AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
    AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
"""  # noqa: S608
# The recursion goes from domains to their base types, and from arrays to their elements.
_COLUMNS = """
WITH RECURSIVE found AS (
    SELECT attrelid, attnum, atttypid AS type, atttypmod AS modifier, false AS is_array, false AS is_domain,
        NULL::oid AS element_domain
    FROM pg_attribute WHERE attnum > 0 AND NOT attisdropped AND attrelid = ANY (%s::oid[])
    UNION ALL
    SELECT attrelid, attnum, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END, greatest(modifier, typtypmod),
        is_array OR typtype <> 'd', is_domain OR typtype = 'd' AND NOT is_array,
        coalesce(element_domain, CASE WHEN typtype = 'd' AND is_array THEN type END)
    FROM found JOIN pg_type t ON t.oid = type WHERE typtype = 'd' OR typcategory = 'A'
)
SELECT found.*, attname, attndims, atthasdef, attgenerated, attidentity, format_type(atttypid, atttypmod) AS declared,
    format_type(coalesce(element_domain, type), -1) AS bare,
    is_array AND EXISTS (SELECT FROM pg_constraint WHERE conrelid = attrelid AND conkey = ARRAY[attnum]
        AND pg_get_constraintdef(oid) ~ '^CHECK [(]+array_ndims[(][^ ]+ <?= 1[)]+( AND (?!.* OR )|$)') AS is_flat,
    CASE WHEN typtype = 'e' THEN 'enum' WHEN typtype = 'r' AND typnamespace = 'pg_catalog'::regnamespace THEN 'range'
        ELSE typname::text END AS kind
FROM found JOIN pg_attribute USING (attrelid, attnum) JOIN pg_type t ON t.oid = type
WHERE typtype <> 'd' AND typcategory <> 'A' ORDER BY attrelid, attnum
"""
_UNIQUE = """
SELECT indrelid, indisprimary, indisreplident, indimmediate, indpred IS NULL AND indexprs IS NULL AS is_whole,
    array(SELECT attname::text FROM pg_attribute
        WHERE attrelid = indrelid AND attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1])) AS names
FROM pg_index WHERE indisunique AND indrelid = ANY (%s::oid[]) ORDER BY indexrelid
"""
# Changes arrive under the name of a partition or of its parent, so each has the other's references.
_FOREIGN_KEYS = """
SELECT DISTINCT coalesce(child.relid::oid, conrelid), coalesce(parent.relid::oid, confrelid), confupdtype, confdeltype,
    array(SELECT ARRAY[own.attname::text, other.attname::text] FROM unnest(conkey, confkey) AS pair (own, other)
        JOIN pg_attribute AS own ON own.attrelid = conrelid AND own.attnum = pair.own
        JOIN pg_attribute AS other ON other.attrelid = confrelid AND other.attnum = pair.other ORDER BY 1)
FROM pg_constraint LEFT JOIN LATERAL pg_partition_ancestors(conrelid) AS child ON true
    LEFT JOIN LATERAL (SELECT relid FROM pg_partition_tree(confrelid)
        UNION SELECT relid FROM pg_partition_ancestors(confrelid)) AS parent ON true
WHERE contype = 'f'
"""
_IDENTITIES = {"d": "default", "f": "full", "i": "index", "n": "nothing"}
_ACTIONS = {"c": "delete", "n": "update", "d": "update"}


def read_tables(connection: Connection, *, with_triggers: bool) -> list[Table]:
    """Returns the database's tables."""
    execute = connection.exec_driver_sql
    found = execute(_TABLES).all()
    names = {row.oid: f"{row.nspname}.{row.relname}" for row in found}
    columns, indexes, links = defaultdict(list), defaultdict(list), defaultdict(list)
    for row in execute(_COLUMNS, (list(names),)):
        columns[row.attrelid].append(_column(row))
    for row in execute(_UNIQUE, (list(names),)):
        indexes[row.indrelid].append(row)
    for oid, parent, on_update, on_delete, pairs in execute(_FOREIGN_KEYS):
        if parent in names:
            link = ForeignKey(
                parent=names[parent],
                columns=tuple(map(tuple, pairs)),
                follows=on_update in _ACTIONS,
                on_delete=_ACTIONS.get(on_delete, ""),
            )
            links[oid].append(link)
    return [
        Table(
            name=names[row.oid],
            path=(row.nspname, row.relname),
            columns={column.name: column for column in columns[row.oid]},
            key=frozenset(name for each in indexes[row.oid] if each.indisprimary for name in each.names),
            unique=tuple(frozenset(each.names) for each in indexes[row.oid] if each.is_whole and each.indimmediate),
            partly_unique=tuple(frozenset(each.names) for each in indexes[row.oid] if not each.is_whole),
            identity=_IDENTITIES[row.relreplident],
            identity_key=frozenset(name for each in indexes[row.oid] if each.indisreplident for name in each.names),
            partition_of=names.get(row.partition_of),
            heirs=tuple(row.heirs),
            version=row.version or "",
            foreign_keys=tuple(links[row.oid]),
            triggers=tuple(row.triggers) if with_triggers else (),
            is_partitioned=row.is_partitioned,
            is_writable=row.is_writable,
        )
        for row in found
    ]


def read_versions(connection: Connection, quoted_names: Sequence[str]) -> list[str]:
    """Returns the current `Table.version` of each table."""
    return [version or "" for (version,) in connection.exec_driver_sql(_VERSIONS, (list(quoted_names),))]


def _column(row: Any) -> Column:
    length, digits = _limits(row.kind, row.modifier)
    # Money goes through numeric, because its text depends on the locale.
    casts = ("numeric", "money") if row.bare == "money" else (row.bare.replace("%", "%%"),)
    return Column(
        name=row.attname,
        kind=row.kind,
        declared=row.declared,
        length=length,
        digits=digits,
        dimensions=row.attndims,
        is_flat=row.is_flat,
        is_array=row.is_array,
        has_default=row.atthasdef,
        is_domain=row.is_domain,
        has_domain_elements=row.element_domain is not None,
        cast="::".join(f"{cast}[]" if row.is_array else cast for cast in casts),
        is_computed=bool(row.attgenerated),
        is_fixed=row.attidentity == "a",
    )


def _limits(kind: str, modifier: int) -> tuple[int | None, int | None]:
    """Returns the length and the digits that a type modifier declares."""
    if modifier < 0:
        return None, None
    if kind == "numeric":  # The scale is in 11 bits, and can be negative.
        return (modifier - 4) >> 16, (((modifier - 4) & 0x7FF) ^ 0x400) - 0x400
    if kind in ("varchar", "bpchar"):
        return modifier - 4, None
    if kind in ("time", "timetz", "timestamp", "timestamptz", "interval"):
        return None, min(modifier & 0xFFFF, 6)  # An interval has its fields in the upper bits.
    return None, None
