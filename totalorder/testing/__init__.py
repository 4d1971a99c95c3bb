"""Tests of an application's services, without Java, Spark or a network (docs/guides/testing.md).

`make_event` and `make_state` make a handler's arguments. A `MemoryDomain` runs the application's own Service or
Subscriber, and the pytest fixture `memory_domain` provides one. `check_handler` finds handlers and keys with
which replicas would differ.
"""

from totalorder.testing.check import ReplicasDiffer, check_handler
from totalorder.testing.domain import MemoryDomain
from totalorder.testing.events import make_event
from totalorder.testing.state import make_state

__all__ = ["MemoryDomain", "ReplicasDiffer", "check_handler", "make_event", "make_state"]
