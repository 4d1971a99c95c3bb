"""Reads from a database's catalog what a commit would check or discard between two events."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from totalorder.subscriber.handlers.batching.boundaries import SQLITE_DEFERS
from totalorder.subscriber.handlers.batching.statements import words_of

Query = Callable[[str], Sequence[Sequence[Any]]]
_FIRST_USER_OID = 16384
_DEFERRABLE = """
SELECT quote_ident(n.nspname) || '.' || quote_ident(c.conname), bool_and(c.condeferred), bool_or(c.condeferred),
    bool_and(c.condeferrable AND has_schema_privilege(n.oid, 'USAGE'))
FROM pg_catalog.pg_constraint c JOIN pg_catalog.pg_namespace n ON n.oid = c.connamespace
WHERE (c.conname, c.connamespace) IN (SELECT conname, connamespace FROM pg_catalog.pg_constraint WHERE condeferrable)
GROUP BY 1
"""
"""For each name of a deferrable constraint: whether all, or any, with that name are deferred, and it can be named."""
_SET_CONFIG = "'pg_catalog.set_config(text, text, boolean)'::regprocedure::oid"
_STATEFUL = rf"""
WITH RECURSIVE own AS MATERIALIZED (
    SELECT p.oid, lower(p.proname) AS name,
        lower(CASE p.prosrc WHEN '' THEN pg_get_functiondef(p.oid) ELSE p.prosrc END) AS source
    FROM pg_catalog.pg_proc p
    WHERE p.oid >= {_FIRST_USER_OID} AND NOT EXISTS (
        SELECT FROM pg_catalog.pg_depend d
        WHERE d.classid = 'pg_catalog.pg_proc'::regclass AND d.objid = p.oid AND d.deptype = 'e'
    )
), trees (owner, tree) AS MATERIALIZED (
    SELECT ev_class, ev_action::text FROM pg_catalog.pg_rewrite WHERE oid >= {_FIRST_USER_OID}
    UNION ALL SELECT adrelid, adbin::text FROM pg_catalog.pg_attrdef
    UNION ALL SELECT conrelid, conbin::text FROM pg_catalog.pg_constraint WHERE contype = 'c'
    UNION ALL SELECT polrelid, concat(polqual, polwithcheck) FROM pg_catalog.pg_policy
), named (owner, target) AS (
    SELECT owner, split_part(rest, ' ', 1)::oid
    FROM trees, unnest((string_to_array(replace(tree, ':relid ', ':funcid '), ':funcid '))[2:]) AS rest
    UNION ALL SELECT tgrelid, tgfoid FROM pg_catalog.pg_trigger WHERE NOT tgisinternal
), packed AS MATERIALIZED (
    SELECT array_agg(owner) AS owners, array_agg(target) AS targets FROM named
    WHERE target <> owner AND (target >= {_FIRST_USER_OID} OR target = {_SET_CONFIG})
), uses AS MATERIALIZED (
    SELECT name, source FROM own
    UNION
    SELECT lower(c.relname), lower(coalesce(p.proname, used.relname))
    FROM packed, unnest(owners, targets) AS pair (owner, target) JOIN pg_catalog.pg_class c ON c.oid = owner
    LEFT JOIN pg_catalog.pg_proc p ON p.oid = target LEFT JOIN pg_catalog.pg_class used ON used.oid = target
), stateful AS (
    SELECT lower(relname) AS name FROM pg_catalog.pg_class WHERE relpersistence = 't' AND relkind IN ('r', 'p')
    UNION
    SELECT name FROM uses WHERE source ~ '\m(set_config|set\s+(local|constraints)|temp(orary)?\s+table)\M'
    UNION
    SELECT uses.name FROM uses JOIN stateful ON strpos(uses.source, stateful.name) > 0
)
SELECT name FROM stateful
"""  # noqa: S608
"""Temporary tables, functions that make settings, and the functions, views and tables that use any of these.

A table uses its triggers, rules, defaults, checks and policies. Their stored trees name functions and tables by OID.
`packed` hides the planner's high estimate of those, for which it would spend a second on compiling the query.
"""
_WITHOUT_DEFERRAL = ("mysql", "mariadb", "mssql")


class Catalog(NamedTuple):
    """What the events of a batch must respect."""

    obstacle: str | None = None
    """Why no two events can share a transaction."""
    check: str | None = None
    """A statement that checks the deferred constraints, and then gives each constraint its initial mode."""
    stateful: frozenset[str] = frozenset()
    """See `statements.effect_of`."""


def read_catalog(dialect: str, query: Query) -> Catalog:
    """Read the catalog of a database with this SQLAlchemy dialect."""
    if dialect == "postgresql":
        stateful = frozenset(word for (name,) in query(_STATEFUL) for word in words_of(name))
        return _with_constraints(query(_DEFERRABLE))._replace(stateful=stateful)
    if dialect == "sqlite":
        return Catalog("SQLite checks deferred foreign keys only at a commit" if query(SQLITE_DEFERS) else None)
    return Catalog(None if dialect in _WITHOUT_DEFERRAL else f"deferred constraints cannot be checked on {dialect}")


def _with_constraints(rows: Sequence[Sequence[Any]]) -> Catalog:
    """A handler that defers a constraint itself ends its batch, so only those that start deferred need a check."""
    if not any(is_any_deferred for _, _, is_any_deferred, _ in rows):
        return Catalog()

    immediate = []
    for name, are_all_deferred, is_any_deferred, can_be_named in rows:
        if are_all_deferred:
            continue
        if is_any_deferred or not can_be_named:
            return Catalog(f"SET CONSTRAINTS cannot name {name}: the name is ambiguous, or its schema is not usable")
        immediate.append(name)

    steps = ["ALL IMMEDIATE", "ALL DEFERRED", *([f"{', '.join(immediate)} IMMEDIATE"] if immediate else [])]
    body = "".join(f"SET CONSTRAINTS {step}; " for step in steps)
    return Catalog(check=f"DO $totalorder$ BEGIN {body}END $totalorder$")  # some drivers send one statement at a time
