"""Connects a relay to other relays, so that Kafka serves each topic once however many relays run.

The decisions are made in `totalorder.relay.overlay`. This package gives that code a clock, sockets and Kafka.

- `source`: `MeshSource` supplies a relay's trees from the overlay.
- `links`: the TCP connections between relays. Each carries messages in one direction.
- `wire`: the frames on a link, and their limits.
- `tls`: mutual TLS.
- `settings`: the addresses and certificates of a relay in a mesh.
"""
