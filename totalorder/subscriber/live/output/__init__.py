"""Passes events to the application, from the live machine or from the stamped session's ready queue.

- `gate` says whether live events may be delivered. A Subscriber's gate also writes `reservations`.
- `deliverer` takes events and records them in the ledger. For a stamped event, `key_finder` supplies the sort key.
- `prepared` lets the application take a stamped block in small steps.
"""
