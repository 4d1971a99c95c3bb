"""Edge groups: processes on one site publish and read events in one order over UDP, without a broker or leader.

The order is that of EpTO (Matos et al., Middleware 2015), with repair added. Members spread events by gossip, hold
them for a few rounds and deliver them sorted by place. An event that arrives after its turn is delivered as late.

`core` makes all decisions and is pure. `node` runs it in a thread and connects it to `network`, `datagrams` and
`journal`. `group` is the asyncio API on top, and `uplink` writes the group's events to Kafka.

The public names load on first use, so importing this package does not need the extra `edge`.
"""

from typing import TYPE_CHECKING

from totalorder.extras import load_name

if TYPE_CHECKING:
    from totalorder.edge.core.events import EdgeEvent as EdgeEvent, Missed as Missed, Place as Place
    from totalorder.edge.faults import Faults as Faults
    from totalorder.edge.group import EdgeGroup as EdgeGroup
    from totalorder.edge.keys import generate_key as generate_key
    from totalorder.edge.uplink import Uplink as Uplink

_MODULES = {
    "EdgeEvent": "core.events",
    "EdgeGroup": "group",
    "Faults": "faults",
    "Missed": "core.events",
    "Place": "core.events",
    "Uplink": "uplink",
    "generate_key": "keys",
}

__all__ = ["EdgeEvent", "EdgeGroup", "Faults", "Missed", "Place", "Uplink", "generate_key"]


def __getattr__(name: str) -> object:
    return load_name(__name__, _MODULES, name, "edge")


def __dir__() -> list[str]:
    return __all__
