"""Keeps a replica of a connector's tables in PostgreSQL or SQLite: `totalorder cdc apply` (docs/adr/0053)."""
