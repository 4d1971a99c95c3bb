"""A relay's server: it keeps recent events in rings and serves them over WebSocket and server-sent events.

Events flow through these modules:

1. A feed (`feed`) reads the order from any position: from Kafka (`kafka`) or from another relay (`upstream`).
2. `root` follows the present with one feed reader and turns its output into spans. In a mesh, other relays supply
   most spans instead.
3. `trees` stores the spans in the rings and tracks which trees are needed and which of them lag.
4. `fanout` moves each client's cursor through its view and writes each frame to all clients that share it. A cursor
   that the rings no longer reach is served by `replays`, which reads the feed again.

`routes` handles HTTP. It checks a request with `origins`, its token and `admission`, and then passes the socket to
`fanout` as a session (`sessions`). `relay` connects all parts. Everything except Kafka's clients runs on one event
loop, and no task or queue exists per client beyond the suspended request handler.
"""
