"""Runs Spark SQL on the lineage tables (docs/adr/0073-query-engines.md).

`engine` is the interface that `spark_engine` and `duckdb_engine` implement. `portable` decides whether DuckDB may run a
user's query, and `catalog` writes the statements that let other tools query the tables.
"""
