"""What the text of the on-demand replication paper states. Its figures' other points are not given as numbers."""

TABLE_1 = {
    "Basic-Failover": (False, True),
    "Synch-Failover": (True, True),
    "Increm-Failover": (True, False),
    "Basic-MS": (False, False),
    "Synch-MS": (True, False),
    "Increm-MS": (True, False),
    "Basic-MS-RO": (False, True),
    "Synch-MS-RO": (True, True),
    "Increm-MS-RO": (True, True),
}
"""Whether each protocol is complete and ordered: weakly for failover, and strongly for load balancing."""

REFUTED = "Increm-MS-RO"
"""Table 1 calls it ordered, but the merge needs ordered inputs, and the wait-ready queue shuffles them."""

INCREMENTAL_RESUMPTION_MS = 7_300
"""Figure 7a, at 10,000 subscriptions."""

VALUES = {
    "PDRD, Increm / Synch, most subscriptions": 0.53,  # Figure 7a, at 10,000 subscriptions
    "PDRD, Increm / Synch, 500 pending": 0.38,  # Figure 8a
    "Replication time, Synch / Increm": 0.69,  # Figure 7c
    "Fraction dropped, Basic": 0.02,
    "Ordering degree, Increm": 0.8,  # Figures 7b and 9b
    "Lowest degree by fan-out, Increm": 0.6,
    "Lowest degree, Basic-MS": 0.77,
    "Lowest degree, Increm-MS": 0.49,
    "PDRD, 20 neighbours / 1": 1.44,  # Figure 10a, with 1,000 subscriptions in all
    "PDRD, 20 / 1, 500 subscriptions each": 2.0,  # Figure 10b
    "Replication time, the same": 5.0,  # Figure 10b
    "LMPT, Synch-MS-RO / Synch-MS": 1.05,  # Figure 11
    "Throughput, Synch-MS / no replica": 2.0,
}
"""The ratios and degrees, by the names under which `experiments.compare` returns their simulated counterparts."""
