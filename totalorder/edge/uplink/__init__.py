"""The gateway of an edge group, which writes the group's events to one Kafka partition, each once.

Every member with an `Uplink` is a candidate, and the group elects one. The election only saves work. Safety comes from
Kafka: all candidates share one transactional id, and each transaction holds both events and the checkpoint that covers
them.

`gateway` makes the decisions and is pure. `formats` defines the records, `session` talks to Kafka, and `runner`
connects the three to a member.
"""

from totalorder.edge.uplink.runner import Uplink

__all__ = ["Uplink"]
