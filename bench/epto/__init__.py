"""`totalorder bench epto`: the figures of the EpTO paper (Matos et al., Middleware 2015), in a discrete simulator.

`simulator` runs processes in rounds over a network with latency, loss and churn, and `views` chooses their peers.
`processes` has the two dissemination rules: the paper's, and the edge group's. Both record the round in which each
event arrived and the round in which it became stable. `measure` then feeds those rounds to the edge group's own
delivery queue, and counts delays and holes. `figures` lists the experiments, and `plots` draws them.
"""
