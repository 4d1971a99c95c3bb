"""The relay's protocol in the paper's experiment: `OverlayNode`, rings and views on the same network and workload.

The links are the paper's, so the relays B0, B1, ... can reach A only through F or R, and only A can read Kafka. F stops
responding before the first pending publication, and R takes its id at time 0. To pay the same costs as the paper's
protocols, each span carries one event.
"""

from collections.abc import Sequence
from functools import partial

from totalorder.bench.replication.metrics import Delivery, Trace
from totalorder.bench.replication.network import Broker, Link
from totalorder.bench.replication.protocols import FAULTY, PUBLISHING, REPLICA
from totalorder.bench.replication.workload import FailoverWorkload, Publication
from totalorder.bench.simulation import Clock, NodeAdapter
from totalorder.relay.core.spans import WHOLE_DOMAIN, EventEntry, Span
from totalorder.relay.core.views import View
from totalorder.relay.overlay.ids import ID_SPACE, format_id
from totalorder.relay.overlay.messages import Message, Peer, Want
from totalorder.relay.overlay.node import OverlayNode
from totalorder.relay.overlay.trees import tree_key
from totalorder.relay.overlay.tuning import Tuning

_ORDER = "bench"
_TUNING = Tuning(page_bytes=1)
_VIEW = View(trees=frozenset({WHOLE_DOMAIN}))
_WARM_UP_MS = 2_500.0
_TIMEOUT_MS = 60_000.0


class SimulatedRelay(Broker):
    """A broker that runs one `OverlayNode`. A relay with subscribers records what its view yields."""

    def __init__(self, name: str, clock: Clock, trace: Trace, *, distance: int, seeds: Sequence[str]) -> None:
        """`distance` is how far the relay's id is from the key of the tree."""
        super().__init__(name, clock)
        adapter = NodeAdapter(self._send, history_bytes=1 << 30)
        self.rings = adapter.rings
        self.dead = False
        self.cursor = 0
        self._trace = trace
        self._children: set[str] = set()
        node_id = (tree_key(_ORDER, WHOLE_DOMAIN) + distance) % ID_SPACE
        self.peer = Peer(format_id(node_id), name, incarnation=int(name == REPLICA))
        self.node = OverlayNode(
            self.peer, order=_ORDER, seeds=seeds, store=adapter, host=adapter, now=self.now_s, tuning=_TUNING
        )

    @property
    def now_s(self) -> float:
        """The engine's time in seconds."""
        return self.now / 1_000

    def start(self) -> None:
        """Start the node's timer."""
        self.clock.every(1_000 * _TUNING.tick_s, lambda: None if self.dead else self.node.tick(self.now_s))

    def publish(self, publication: Publication) -> None:
        """Give the node one event, as if from Kafka."""
        g, topic = publication.sequence + 1, str(publication.attribute)
        entry = EventEntry(g, topic, 0, topic, "", 0, 0, None, bytes([publication.value]), (), 0)
        self.node.read_span(Span(WHOLE_DOMAIN, g - 1, g, [entry]), self.now_s)

    def handle(self, sender: str, message: object) -> None:
        """Pass a message to the node."""
        assert isinstance(message, tuple)
        peer, content = message
        if self.dead:
            return
        if sender == REPLICA:
            self._trace.contacted_ms.setdefault(self.name, self.now)
        if self.name == REPLICA and isinstance(content, Want) and sender not in self._children:
            self._children.add(sender)
            self._trace.replicated_ms = self.now
        self.node.receive(peer, content, self.now_s)
        while self.name in self._trace.deliveries and (page := _VIEW.page(self.rings, self.cursor)):
            self.cursor = page.through
            for entry in page.entries:
                assert isinstance(entry, EventEntry)
                assert entry.value is not None
                publication = Publication(entry.g - 1, int(entry.topic), entry.value[0])
                self._trace.deliveries[self.name].append(Delivery(self.now, publication, sender == REPLICA))

    def _send(self, address: str, message: Message) -> None:
        if address in self.links:
            self.send(address, (self.peer, message))


def simulate(workload: FailoverWorkload) -> Trace:
    """Run until every relay has all publications, or for a minute."""
    failure_ms = min(0.0, workload.published_at(workload.publications[0]) - 1)
    clock, trace = Clock(failure_ms - _WARM_UP_MS), Trace()
    root = SimulatedRelay(PUBLISHING, clock, trace, distance=0, seeds=[FAULTY])
    faulty = SimulatedRelay(FAULTY, clock, trace, distance=1, seeds=[])
    leaves = [
        SimulatedRelay(name, clock, trace, distance=2 + number, seeds=[FAULTY])
        for number, name in enumerate(workload.connect_ms)
    ]
    replica = SimulatedRelay(REPLICA, clock, trace, distance=1, seeds=[PUBLISHING, *workload.connect_ms])
    for neighbour in (root, *leaves):
        neighbour.links = {FAULTY: Link(neighbour, faulty), REPLICA: Link(neighbour, replica)}
        faulty.links[neighbour.name] = Link(faulty, neighbour)
        replica.links[neighbour.name] = Link(replica, neighbour, opens_ms=workload.connect_ms.get(neighbour.name, 0.0))
    for relay in (faulty, root, *leaves):
        relay.start()
    for relay in (root, *leaves):
        relay.node.want(WHOLE_DOMAIN, relay.now_s)
    trace.deliveries.update({leaf.name: [] for leaf in leaves})
    root.node.read_span(Span(WHOLE_DOMAIN, 0, 0), root.now_s)
    clock.every(1_000, lambda: root.node.read_beat(WHOLE_DOMAIN, root.now_s))
    clock.at(failure_ms, partial(setattr, faulty, "dead", True))
    clock.at(0.0, replica.start)
    for publication in workload.publications:
        clock.at(workload.published_at(publication), partial(root.publish, publication))
    clock.run(until=lambda: clock.now > _TIMEOUT_MS or all(x.cursor == len(workload.publications) for x in leaves))
    return trace
