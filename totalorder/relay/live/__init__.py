"""Live delivery in a relay, above its unchanged delivery by stamps (see docs/adr/0048).

`chunks` turns the events of a live reader into spans, `root` keeps such a reader running, and `resume` finds the place
of a client that starts at a live position. The pure parts are `core.tails` and `core.lanes`.
"""
