"""The operator's side of `totalorder service`. docs/operations/replicas.md describes the commands.

| Module | Job |
|---|---|
| `channel` | Finds the replicas, sends them requests, and reads their reports |
| `comparison` | Judges those reports, for `compare` and `switch` |
| `history` | Reads the history, and adds an operator's decisions to it |
| `backups` | Checks a restored database before it becomes a replica |
"""
