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
RESUMPTION_BY_SUBSCRIPTIONS = 0.53
"""Figure 7a: incremental divided by synchronous, at 10,000 subscriptions."""
RESUMPTION_BY_FANOUT = 0.38
"""Figure 8a: incremental divided by synchronous."""
REPLICATION_TIME = 0.69
"""Figure 7c: synchronous divided by incremental."""
BASIC_DROPPED = 0.02
ORDERING = 0.8
"""Figures 7b and 9b: the incremental protocol."""
LOWEST_ORDERING_BY_FANOUT = 0.6
RESUMPTION_WITH_20_NEIGHBOURS = 1.44
"""Figure 10a: 20 neighbours divided by one, with 1,000 subscriptions in all."""
RESUMPTION_WITH_20_FULL_NEIGHBOURS = 2.0
REPLICATION_WITH_20_FULL_NEIGHBOURS = 5.0
"""Figure 10b: 20 neighbours divided by one, with 500 subscriptions each."""
LOWEST_ORDERING_BASIC_MS = 0.77
LOWEST_ORDERING_INCREMENTAL_MS = 0.49
REORDERING_LAST_PENDING = 1.05
"""Figure 11: the last message processed time with re-ordering divided by that without."""
BALANCED_THROUGHPUT = 2.0
