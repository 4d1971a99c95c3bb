"""`totalorder bench edge`: an edge group on real processes.

The members, their history files and the check are those of `totalorder.edge.demo`. `trials` drives the load.
"""
