"""`totalorder bench replication`: the protocols of the on-demand replication paper, and the relay's, simulated.

The paper (Yoon, Muthusamy and Jacobsen) replaces a faulty broker of a content-based overlay with a replica that
rebuilds its routing tables from the faulty broker's neighbours. Its nine protocols exist only in this package. They run
on a virtual clock, and a checker that knows nothing about them compares the deliveries with the workload.

workload     advertisements, subscriptions and publications, generated from a seed
network      the virtual clock, and brokers with one engine and one output queue per neighbour
queues       the wait-ready queue and the re-ordering buffer
protocols    the paper's Algorithms 1 to 5, message scheduling and re-ordering
product      the relay's own pure code on the same network and workload
metrics      the paper's properties and four metrics
experiments  Table 1 and the sweeps of Figures 7 to 11
published    the values that the paper's text states
plots        the figures
"""
