"""Translates Spark SQL for DuckDB with sqlglot. Not every translation is faithful, so each query needs a test."""

import re
from functools import lru_cache

import sqlglot
from sqlglot import exp


@lru_cache(maxsize=256)
def translated(sql: str) -> str:
    """Returns a query in DuckDB's dialect, with the names from `parameter_name`. Raises SqlglotError."""
    tree = sqlglot.parse_one(sql, read="spark")
    for hint in list(tree.find_all(exp.Hint)):  # They only choose Spark's plan.
        hint.pop()
    for rewrite in (_entries_exploded, _fields_named, _counted_from_one, _percentiles_exact, _parameters_renamed):
        tree = tree.transform(rewrite, copy=False)
    # Quote all names, because `at` and `offset` are keywords in DuckDB.
    return tree.sql("duckdb", identify=True, copy=False, unsupported_level=sqlglot.ErrorLevel.RAISE)


def parameter_name(name: str) -> str:
    """Returns a parameter's name in a translated query. DuckDB ignores case, so `:A` becomes `$_a`."""
    return re.sub("[A-Z_]", lambda letter: f"_{letter[0].lower()}", name)


def _parameters_renamed(node: exp.Expr) -> exp.Expr:
    if isinstance(node, exp.Placeholder) and node.this:
        node.set("this", parameter_name(node.name))
    return node


def _entries_exploded(node: exp.Expr) -> exp.Expr:
    """DuckDB can unnest lists but not maps. An explode that yields two columns is taken to be a map."""
    if not (isinstance(node, exp.Lateral) and type(node.this) is exp.Explode and len(node.alias_column_names) == 2):
        return node
    source, (key, value) = node.this.this.sql("duckdb"), node.alias_column_names
    both = f"SELECT unnest(map_keys({source})) AS {key}, unnest(map_values({source})) AS {value}"
    return exp.Join(this=exp.Lateral(this=sqlglot.parse_one(f"({both})", read="duckdb")), kind="CROSS")


def _fields_named(node: exp.Expr) -> exp.Expr:
    """Aliases the struct field `a.b` as `b`. Spark does so implicitly for ORDER BY, but DuckDB does not."""
    if isinstance(node, exp.Column) and node.table and isinstance(node.parent, exp.Select) and not node.is_star:
        return exp.alias_(node, node.name) if node.arg_key == "expressions" else node
    return node


def _counted_from_one(node: exp.Expr) -> exp.Expr:
    """Turns Spark's `a[0]` into DuckDB's `a[1]`. sqlglot shifts an index only if it knows that `a` is a list."""
    if isinstance(node, exp.Bracket) and node.expressions[0].is_int:
        return exp.Anonymous(this="list_extract", expressions=[node.this, node.expressions[0] + 1])
    return node


def _percentiles_exact(node: exp.Expr) -> exp.Expr:
    """Uses exact percentiles, because DuckDB's estimate differs from Spark's even for a few rows."""
    if isinstance(node, exp.ApproxQuantile):
        return exp.Anonymous(this="quantile_disc", expressions=[node.this, node.args["quantile"]])
    return node


def duckdb_type(spark_type: str) -> str:
    """Returns a column's type in DuckDB's dialect."""
    return exp.DataType.build(spark_type, dialect="spark").sql("duckdb", identify=True)
