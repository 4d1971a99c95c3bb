"""Which column types, replica identities and connector settings replicate exactly. It has no I/O.

The writer and `cdc check --source` share these rules. They describe Debezium 3.7 with pgoutput, and the differential
test compares them with the real connector.
"""

from collections.abc import Iterator, Mapping

from totalorder.cdc.replica.tables import Column, Table


def _kinds(names: str) -> frozenset[str]:
    return frozenset(names.split())


TEXTS = _kinds("text varchar bpchar char name citext")
INTEGERS = _kinds("int2 int4 int8 oid")
STRINGS = TEXTS | _kinds("uuid json jsonb xml enum range inet cidr macaddr macaddr8 ltree timetz tsvector")
"""The kinds that arrive as PostgreSQL's text."""
_SUPPORTED = (
    STRINGS | INTEGERS | _kinds("bool float4 float8 numeric money bytea date time timestamp timestamptz interval")
)
UNSUPPORTED = _kinds(
    "bit varbit hstore point box circle line lseg path polygon geometry geography vector halfvec sparsevec"
)
"""The connector sends these in encodings that the replica does not convert."""
_WITHOUT_ARRAYS = _kinds("money name interval xml varbit point")
_ARRAY_PLACEHOLDERS = _kinds("int4 int8 text varchar bpchar date uuid json jsonb bytea")
_SHOWING_DIMENSIONS = _kinds(
    "text varchar bpchar uuid json jsonb enum range inet macaddr ltree date time timetz timestamp timestamptz"
)
INLINE_DIGITS = 32
"""A number with this many digits is no larger than a TOAST pointer, so it is never stored out of line."""


def is_unknown(column: Column) -> bool:
    """Returns whether the connector sends a column only with include.unknown.datatypes, as the bytes of its text."""
    return column.has_domain_elements or column.kind not in _SUPPORTED | UNSUPPORTED


def may_be_omitted(column: Column) -> bool:
    """Returns whether the connector may leave a column out of its records because of its type."""
    return is_unknown(column) or (column.is_array and column.kind in _WITHOUT_ARRAYS)


def arrives_as_null(column: Column) -> bool:
    """Returns whether the connector may send null for an ordinary value, such as these arrays with a null element."""
    if column.is_array:
        return column.kind in UNSUPPORTED or column.kind == "tsvector" or is_unknown(column)
    return column.kind == "name"


def hides_dimensions(column: Column) -> bool:
    """Returns whether an array of only nulls may stand for one of several dimensions, such as {{1,2},{3,4}}.

    For most strings, the connector sends a recognisable text in place of each inner array, and for times it fails.
    """
    is_source_type = column.is_array and not column.affinity
    return not (column.is_flat or (is_source_type and column.kind in _SHOWING_DIMENSIONS))


def lacks_placeholder(column: Column) -> bool:
    """Returns whether a large value that an update did not change arrives as null, unless the identity is FULL."""
    if column.is_array:
        return column.is_domain or column.has_domain_elements or column.kind not in _ARRAY_PLACEHOLDERS
    return column.kind == "numeric" and (column.length is None or column.length > INLINE_DIGITS)


def leave_out(table: Table, column: str) -> str:
    """Returns the advice to replicate a table without one of its columns."""
    return f"To replicate without it, give --exclude-column {table.name}.{column}"


def full_identity(table: Table) -> str:
    """Returns the advice that makes a table's updates and deletes complete."""
    return f"In the source, run ALTER TABLE {table.sql_name} REPLICA IDENTITY FULL"


SAME_IDENTITY = (
    "give the target's table the source's REPLICA IDENTITY. In SQLite, that is a unique index whose name ends with "
    "replica_identity"
)
"""The advice for a source whose identity is an index."""


def own_rows_only(table: Table) -> str:
    """Returns the advice for a table from which others inherit."""
    select = f"SELECT * FROM ONLY {table.sql_name}"  # noqa: S608
    setting = "snapshot.select.statement.overrides"
    return (
        f"Give the connector {setting}={table.name} and {setting}.{table.name}={select}, "
        f"and in the target run ALTER TABLE … NO INHERIT {table.sql_name} for {', '.join(table.heirs)}"
    )


def problems(source: Table, target: Table | None, settings: Mapping[str, str] | None) -> Iterator[tuple[str, bool]]:
    """Yields each reason why a table would not replicate exactly, with its remedy, and whether it is a problem.

    The others are warnings, which depend on rare values or on what is not given.

    Args:
        source: The source's table, without the columns that are excluded.
        target: The target's table, if it is known.
        settings: The connector's settings, if they are known.
    """
    if not source.is_partitioned:
        yield from _identity_problems(source, target)
    select = (settings or {}).get(f"snapshot.select.statement.overrides.{source.name}", "")
    if source.heirs and ("ONLY" not in select.upper().split() or (target is not None and target.heirs)):
        yield f"A snapshot of {source.name} includes the tables that inherit from it. {own_rows_only(source)}", True
    for column in source.columns.values():
        if not column.is_computed:
            for text, is_problem in _column_problems(source, column, settings):
                yield f"Column {source.name}.{column.name} ({column.declared}) {text}", is_problem


def _identity_problems(source: Table, target: Table | None) -> Iterator[tuple[str, bool]]:
    identifying = {"default": source.key, "index": source.identity_key}.get(source.identity)
    if source.identity != "full" and identifying not in source.unique:
        what = "has no replica identity, so PostgreSQL refuses its updates and deletes once it is published"
        yield f"Table {source.name} {what}. {full_identity(source)}", True
    if target is None:
        return
    if source.identity_key not in (frozenset(), source.key, target.identity_key):
        names = ", ".join(sorted(source.identity_key))
        yield f"Table {source.name} is identified by an index on ({names}), so {SAME_IDENTITY}", True
    if source.key and source.key not in source.unique and source.key in target.unique:
        what = "has a deferrable primary key. Make the target's DEFERRABLE too, or replace it with a plain index"
        yield f"Table {source.name} {what}", True


def _column_problems(table: Table, column: Column, settings: Mapping[str, str] | None) -> Iterator[tuple[str, bool]]:
    def has(name: str, value: str) -> bool:
        return (settings or {}).get(name, "").strip().lower() == value

    is_known, without = settings is not None, leave_out(table, column.name)
    is_plain = has("value.converter.schemas.enable", "false")
    if is_unknown(column) and not column.is_array:
        if is_plain or not has("include.unknown.datatypes", "true"):
            yield f"needs include.unknown.datatypes=true and JSON with schemas. Set both. {without}", True
    elif column.kind in UNSUPPORTED or may_be_omitted(column) or arrives_as_null(column):
        yield f"has a type that cannot be replicated. Change its type. {without}", True
        return
    if lacks_placeholder(column) and table.identity != "full" and not table.is_partitioned:
        yield f"arrives as null if it is large and an update keeps it. {full_identity(table)}", column.is_array
    if column.dimensions > 1:
        yield f"has several dimensions, and the connector sends only one. {without}", True
    if column.kind == "interval" and not has("interval.handling.mode", "string"):
        yield "is exact only with interval.handling.mode=string. Set that", is_known
    if column.kind == "enum" and column.is_array:
        mode = "event.converting.failure.handling.mode"
        yield f"must have no null element. Such an array arrives as null, or stops the connector if {mode}=fail", False
    if column.kind == "timetz":
        yield "arrives in UTC, without its own offset", False
    if column.kind in ("time", "timestamp") and has("time.precision.mode", "connect") and column.digits not in range(4):
        yield "is cut to milliseconds. Set time.precision.mode=adaptive", True
    if column.kind == "bytea" and (settings or {}).get("binary.handling.mode", "bytes").lower() != "bytes":
        yield "needs binary.handling.mode=bytes. Set that", True
    if column.kind in ("numeric", "money") and has("decimal.handling.mode", "double"):
        yield "is rounded. Set decimal.handling.mode=precise", True
    if column.kind in ("numeric", "time", "timestamp") and column.digits is not None and is_plain:
        yield "would get wrong values if its scale changed. Set value.converter.schemas.enable=true", False
