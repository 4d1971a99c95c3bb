"""`totalorder bench edge`: an edge group on real processes, beside a NATS server on the same load.

The members, their history files and the check are those of `totalorder.edge.demo`. `trials` drives the load,
`nats_client` is the program that takes a member's place for NATS.
"""
