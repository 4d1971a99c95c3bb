"""The threads of one process of a service.

    application ── submit ─► callers ─► publisher ─► Kafka ─► subscriber ─► applier ─► database
                                ▲                                              │          │
                                └────────── results, after the commit ─────────┘          │
                                └────────── in a standby, by polling ─────────────────────┘

`supervisor` opens one subscriber after another, and `applier` runs the transactions of each. `database` prepares the
replica's tables.
"""
