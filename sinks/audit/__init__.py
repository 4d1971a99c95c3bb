"""Audits: SQL queries over the lineage tables that prove that the order held.

`definitions` loads the queries in sinks/audits/, and `verdicts` runs them on an engine from `query`. `cycles`
supplies the one function that SQL cannot express, and `report` renders the results as an HTML page.
"""
