"""Audits: SQL queries over the lineage tables that prove that the order held.

`auditor` loads the queries in sinks/audits/ and runs them on Spark. `cycles` supplies the one function that SQL cannot
express, and `report` renders the results as an HTML page.
"""
