"""A service's *history*: the log in which its replicas record their results, and by which they agree (docs/adr/0101).

| Module | Job |
|---|---|
| `records` | The records of the log, and what a database keeps of it |
| `sums` | Each replica's sum of digests after each event |
| `disputes` | The votes on an event at which sums differ, and who has lost |
| `leadership` | Which release may commit an event that no replica has applied |
| `agreement` | One replica's decisions, from the three above |
| `event_keys` | Gives an event the same key in every region |

The first five use no clock and no I/O. `worker/history_log.py` reads and writes Kafka, and `worker/start.py` checks a
database before its first event.
"""
