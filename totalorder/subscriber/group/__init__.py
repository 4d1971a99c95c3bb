"""Lets a Subscriber replace a Kafka consumer group (docs/adr/0076).

`handover` reads what the group has committed when a process starts, and `committer` commits the Subscriber's saved
progress to the group. `offsets` has the rules of both, without I/O.
"""
