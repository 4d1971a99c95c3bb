"""Values of the Scribe evaluation (Castro, Druschel, Kermarrec and Rowstron, IEEE JSAC 20(8), 2002).

They come from a secondary summary of the paper and have not been checked against the paper itself. They are for 100,000
nodes on 5,050 routers, in 1,500 groups.
"""

NODES = 100_000

VALUES = {
    "rad_median": 1.68,
    "rad_max": 2.0,
    "tables_mean": 2.4,
    "tables_max": 40,
    "entries_mean": 6.2,
    "entries_median": 3,
    "entries_max": 1_059,
    "stress_mean": 2.4,
    "ip_stress_mean": 0.7,
    "stress_ratio": 2.4 / 0.7,
    "stress_max": 4_031,
    "ip_stress_max": 950,
}
