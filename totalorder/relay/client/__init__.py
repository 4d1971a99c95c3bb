"""The Python clients of a relay.

`stream` keeps one WebSocket open to one of several relays, checks that each frame follows the last, and resumes
elsewhere from its position. `inbox` turns the frames into events and batches. `readers` has the public classes:
`AsyncRelayReader` runs the stream on the caller's event loop, and `RelayReader` runs it in a background thread.
"""
