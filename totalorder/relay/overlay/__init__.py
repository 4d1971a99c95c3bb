"""The overlay of relays: Pastry routing and Scribe trees, without clocks, I/O or randomness.

Each tree has a key, and the relay whose id is closest to the key is its root. Only the root reads the tree from Kafka.
Any other relay that needs the tree requests it from its next hop towards the key, which does the same. Spans flow back
along these edges. A span is true whoever sent it, so routing decides cost and latency but never what is delivered.

- `node`: `OverlayNode` is the entry point. It takes messages and the time, and acts through a `Host`.
- `pastry`: joining, failure detection and the repair of the routing state.
- `trees`: parents, children, heartbeats, and the fallback to Kafka.
- `lag`: how far a tree is behind the positions that neighbours report.
- `clock`: longer timeouts while this relay is itself suspended or overloaded.
- `routing`, `ids`: the routing table, the leaf set and the choice of the next hop.
- `messages`, `host`, `tuning`: what relays send, what a node needs from its surroundings, and its timeouts.
"""
