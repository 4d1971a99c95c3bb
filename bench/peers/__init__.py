"""`totalorder bench peers`: compares totalorder with other ways of ordering events, called peers.

`turn` runs each peer with the producers and subscribers of `worker`, and `judge` evaluates their deliveries. Each peer
runs two scenarios, called scenes in the code: a cold backlog and a live tail.
"""
