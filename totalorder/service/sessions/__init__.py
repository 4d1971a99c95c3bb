"""Runs a handler on a real SQLAlchemy Session, which defines what an event does (docs/adr/0103).

| Module | Job |
|---|---|
| `connection` | Maps the Session's transactions to savepoints, and decides which errors a handler may see |
| `writes` | Completes and checks each row that is written, and records the event's changes |
| `session` | The Session: values from the order, and rows that the batch has loaded |
| `state` | The State whose rows are the Session's instances |
"""
