"""`totalorder demo --sites`: the three New York airports as three sites with delayed links.

`deployment` starts a broker and a job for each site, and `proxy` delays the links between them. `regions` runs their
exports. `run` publishes each airport's departures at its own site, compares what services at different airports
receive, and destroys one site. The benchmarks and `make regions` use the same modules.
"""
