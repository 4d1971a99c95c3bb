"""Compares the tables of a service's replicas at one point of the order, while they continue to serve.

| Module | Job |
|---|---|
| `hashes` | Sums the hashes of rows, and narrows a difference down to its keys. It does no I/O. |
| `snapshot` | Reads a database's rows in a form that is the same for every kind of database |
| `replica` | Responds to a `compare` message |
| `channel`, `commands` | The operator's side: find the replicas, send them requests, and judge their reports |
| `backups` | Checks a restored database before it becomes a replica |

docs/operations/replicas.md has the formats of the messages.
"""
