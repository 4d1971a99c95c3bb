"""Edge groups: processes on one site publish and read events in one order over UDP, without a broker or leader.

The order is that of EpTO (Matos et al., Middleware 2015), with repair added. Members spread events by gossip, hold
them for a few rounds and deliver them sorted by place. An event that arrives after its turn is delivered as late.

`core` makes all decisions and is pure. `node` runs it in a thread and connects it to `network`, `datagrams` and
`journal`. `group` is the asyncio API on top, and `uplink` writes the group's events to Kafka.

The public names load on first use, so importing this package does not need the extra `edge`.
"""

from totalorder.common.extras import lazy_names

__getattr__, __dir__, __all__ = lazy_names(__name__, __file__, "edge")
