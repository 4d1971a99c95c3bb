"""Compares the tables of a service's replicas at one point of the order, while they continue to serve.

| Module | Job |
|---|---|
| `hashes` | Sums the hashes of rows, and narrows a difference down to its keys. It does no I/O. |
| `snapshot` | Reads a database's rows in a form that is the same for every kind of database |

`worker/comparer.py` responds to a `compare` message, and `commands/comparison.py` sends it.
"""
