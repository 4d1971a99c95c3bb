"""The pure core of a relay: no clock, no I/O and no randomness.

- `spans`: a span lists all events of one tree between two positions. It is true whoever made it, so a relay may take
  spans from any source, in any order and any number of times.
- `rings`: a relay keeps the recent events of each tree in a ring. All rings share one memory budget.
- `views`: a view merges the rings of a client's topics by g, up to the position that all of them have reached, and
  applies the client's filter. A client has a cursor into a view and no queue.
- `tails`: a live relay keeps the events that have no stamp yet after each ring.
- `lanes`: a lane merges the tails of a view, and checks what its live clients have received against the stamps.
- `frames`: the JSON frames between a relay and its clients.
"""
