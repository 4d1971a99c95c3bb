"""Applies the events of one transaction.

| Module | Job |
|---|---|
| `batch` | The loop over the events: requests, verdicts and the final writes |
| `messages` | Its subclass, which also applies the service's messages and fires timers |
| `payloads` | Parses the events |
| `calls` | Calls one handler, on plain rows or on a Session, and keeps or drops what it has done |
| `prefetch`, `lookahead` | Find the rows that later events need, so that one statement loads them |
"""
