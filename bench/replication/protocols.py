"""The paper's nine protocols: three ways to replicate, each for failover, scheduling, and scheduling with re-ordering.

The topology is the paper's. Broker A has the publishers, brokers B0, B1, ... have the subscribers, and all of them are
neighbours of the faulty broker F and of its replica R. Where the printed algorithms and the text disagree, this module
follows the text: routing tables are sets, and Algorithm 5 sends a publication to a neighbour only once.
"""

from collections import defaultdict
from collections.abc import Iterable
from enum import Enum, StrEnum, auto
from functools import partial
from typing import NamedTuple

from totalorder.bench.replication.metrics import Delivery, Trace
from totalorder.bench.replication.network import Broker, Link
from totalorder.bench.replication.queues import ReorderBuffer, Tagged, WaitReadyQueue
from totalorder.bench.replication.workload import Advertisement, FailoverWorkload, Publication, Subscription
from totalorder.bench.simulation import Clock

PUBLISHING, FAULTY, REPLICA, CLIENT = "A", "F", "R", "client"


class Replication(StrEnum):
    """How the replica gets its routing state. NONE starts no replica, and is the baseline for load balancing."""

    BASIC = "Basic"
    SYNCHRONOUS = "Synch"
    INCREMENTAL = "Increm"
    NONE = "None"


class Mode(StrEnum):
    """Whether F is dead, or slow and sharing its load by message scheduling (MS), with or without re-ordering (RO)."""

    FAILOVER = "Failover"
    SCHEDULING = "MS"
    REORDERING = "MS-RO"


class Protocol(NamedTuple):
    """One row of Table 1."""

    replication: Replication
    mode: Mode

    def __str__(self) -> str:
        return f"{self.replication}-{self.mode}"


PROTOCOLS = tuple(Protocol(each, mode) for mode in Mode for each in Replication if each is not Replication.NONE)


class Control(Enum):
    """The messages that carry no content."""

    REQUEST_ADVERTISEMENTS = auto()
    LAST_ADVERTISEMENT = auto()
    LAST_SUBSCRIPTION = auto()
    REPLICATION_DONE = auto()
    IDLE = auto()


class RoutingTable:
    """The publication routing table (PRT): subscriptions by last hop, indexed by their predicate."""

    def __init__(self) -> None:
        self._by_hop: defaultdict[str, defaultdict[tuple[int, int], set[Subscription]]] = defaultdict(
            lambda: defaultdict(set)
        )

    def insert(self, subscription: Subscription, last_hop: str) -> None:
        """Insert a subscription that came from `last_hop`."""
        self._by_hop[last_hop][subscription.attribute, subscription.above].add(subscription)

    def of(self, last_hop: str) -> list[Subscription]:
        """Return the subscriptions from one last hop, in the workload's random order."""
        return sorted(each for group in self._by_hop[last_hop].values() for each in group)

    def next_hops(self, publication: Publication) -> list[str]:
        """Return the last hops of the subscriptions that match."""
        return [hop for hop in self._by_hop if any(self._groups(publication, hop))]

    def matching(self, publication: Publication, last_hop: str) -> list[Subscription]:
        """Return the matching subscriptions from one last hop."""
        return sorted(each for group in self._groups(publication, last_hop) for each in group)

    def rename(self, old: str, new: str) -> None:
        """Replace one last hop with another."""
        for subscription in self.of(old):
            self.insert(subscription, new)
        del self._by_hop[old]

    def _groups(self, publication: Publication, last_hop: str) -> Iterable[set[Subscription]]:
        for (attribute, above), group in self._by_hop[last_hop].items():
            if attribute == publication.attribute and publication.value > above:
                yield group


class ContentBroker(Broker):
    """A broker in normal operation, which is all that F is: it forwards publications by its routing table."""

    def __init__(
        self,
        name: str,
        clock: Clock,
        protocol: Protocol,
        workload: FailoverWorkload,
        trace: Trace,
        *,
        slowdown: float = 1.0,
    ) -> None:
        super().__init__(name, clock, slowdown=slowdown)
        self.protocol, self.workload, self.trace = protocol, workload, trace
        self.advertisements: dict[Advertisement, str] = {}
        """The subscription routing table (SRT)."""
        self.subscriptions = RoutingTable()

    def handle(self, sender: str, message: object) -> None:
        """Forward a publication or an idle signal."""
        hops = self.subscriptions.next_hops(message) if isinstance(message, Publication) else list(self.links)
        for hop in hops:
            if hop != sender:
                self.send(hop, message)


class Replica(ContentBroker):
    """Algorithm 1 (basic), Algorithm 4 (synchronous) and Algorithm 5 (incremental)."""

    def initialize(self) -> None:
        """Request the advertisements of all neighbours."""
        self._pending_last_advertisements = len(self.links)
        self._pending_last_subscriptions = 0
        self._sent_to: defaultdict[Publication, set[str]] = defaultdict(set)
        self._matches: defaultdict[Subscription, list[Publication]] = defaultdict(list)
        self._broadcast(Control.REQUEST_ADVERTISEMENTS)

    def handle(self, sender: str, message: object) -> None:
        """Process one message."""
        match message:
            case Advertisement():
                self.advertisements[message] = sender
                self._broadcast(message, but=sender)
                self._pending_last_subscriptions += len(self.links) - 1
            case Subscription():
                self._on_subscription(sender, message)
            case Tagged():
                self._on_tagged(message)
            case Control.LAST_ADVERTISEMENT:
                self._pending_last_advertisements -= 1
                self._finish_if_replicated()
            case Control.LAST_SUBSCRIPTION:
                self._pending_last_subscriptions -= 1
                self._finish_if_replicated()
            case _:
                super().handle(sender, message)

    def _on_subscription(self, sender: str, subscription: Subscription) -> None:
        self.trace.replicated_ms = self.now
        self.subscriptions.insert(subscription, sender)
        for hop in dict.fromkeys(hop for each, hop in self.advertisements.items() if subscription.overlaps(each)):
            self.send(hop, subscription, control=True)
        for publication in self._matches.pop(subscription, ()):
            self._forward_once(publication, sender)

    def _on_tagged(self, tagged: Tagged) -> None:
        for hop in self.subscriptions.next_hops(tagged.publication):
            self._forward_once(tagged.publication, hop)
        self.charge(self.workload.scenario.index_ms * len(tagged.matching))
        for subscription in tagged.matching:
            if subscription.home not in self._sent_to[tagged.publication]:
                self._matches[subscription].append(tagged.publication)

    def _forward_once(self, publication: Publication, hop: str) -> None:
        if hop not in self._sent_to[publication]:
            self._sent_to[publication].add(hop)
            self.send(hop, publication)

    def _finish_if_replicated(self) -> None:
        if self._pending_last_advertisements == self._pending_last_subscriptions == 0:
            self._broadcast(Control.REPLICATION_DONE)

    def _broadcast(self, message: object, *, but: str = "") -> None:
        for neighbour in self.links:
            if neighbour != but:
                self.send(neighbour, message, control=True)


class Neighbour(ContentBroker):
    """Algorithm 2 (basic), Algorithm 3 (synchronous), the wait-ready queue (incremental), and load balancing."""

    def __init__(self, name: str, clock: Clock, protocol: Protocol, workload: FailoverWorkload, trace: Trace) -> None:
        super().__init__(name, clock, protocol, workload, trace)
        self._forwarded: set[Subscription] = set()
        self._wait_ready: WaitReadyQueue | None = None
        self._buffers = {each.attribute: ReorderBuffer((FAULTY, REPLICA)) for each in workload.advertisements}
        self._via_replica: set[Publication] = set()
        self._redirected = False

    def handle(self, sender: str, message: object) -> None:
        """Process one message."""
        match message:
            case Control.REQUEST_ADVERTISEMENTS:
                self._on_request()
            case Advertisement():
                self._on_advertisement(message)
            case Subscription():
                self.subscriptions.insert(message, REPLICA)
                if self._wait_ready is not None:
                    self._wait_ready.make_ready(message)
                    self.links[REPLICA].wake(self.now)
            case Control.REPLICATION_DONE:
                self._wait_ready = None
                self.links[REPLICA].queue.suspended = False
                self.links[REPLICA].wake(self.now)
            case Publication() if sender == CLIENT:
                self.route(message)
            case Publication():
                self._deliver(sender, message)
            case Control.IDLE if sender == CLIENT:
                self.send(FAULTY, message)
                self.send(REPLICA, message)
            case Control.IDLE:
                for buffer in self._buffers.values():
                    self._record(buffer.add(sender, None))

    def route(self, publication: Publication) -> None:
        """Queue a local publisher's publication for F or for R."""
        hops = self.subscriptions.next_hops(publication)
        if not hops:
            return
        if REPLICA not in hops and not self._redirected:
            hop = FAULTY
        elif self.protocol.mode is Mode.FAILOVER:
            hop = REPLICA
        else:
            hop = min((FAULTY, REPLICA), key=lambda name: len(self.links[name].queue))
        if hop == REPLICA and self._wait_ready is not None:
            tagged = Tagged(publication, self.subscriptions.matching(publication, FAULTY))
            self.charge(self.workload.scenario.index_ms * len(tagged.matching))
            self._wait_ready.index(tagged)
            self.links[REPLICA].wake(self.now)
        else:
            self.send(hop, publication)

    def _on_request(self) -> None:
        self.trace.contacted_ms[self.name] = self.now
        if self.protocol.replication is not Replication.BASIC:
            self._redirect()
        for advertisement, last_hop in self.advertisements.items():
            if last_hop == CLIENT:
                self.send(REPLICA, advertisement, control=True)
        if self.protocol.replication is not Replication.BASIC:
            self.send(REPLICA, Control.LAST_ADVERTISEMENT, control=True)

    def _redirect(self) -> None:
        """Hold back user messages for R, and route the publications that are still queued for F again."""
        self._redirected = True
        if self.protocol.replication is Replication.INCREMENTAL:
            self.links[REPLICA].queue = self._wait_ready = WaitReadyQueue()
        self.links[REPLICA].queue.suspended = True
        queued = list(self.links[FAULTY].queue.user)
        self.links[FAULTY].queue.user.clear()
        for publication in queued:
            assert isinstance(publication, Publication)
            self.route(publication)
        if self.protocol == (Replication.SYNCHRONOUS, Mode.FAILOVER):
            self.subscriptions.rename(FAULTY, REPLICA)

    def _on_advertisement(self, advertisement: Advertisement) -> None:
        self.advertisements[advertisement] = REPLICA
        for subscription in self.subscriptions.of(CLIENT):
            if subscription.overlaps(advertisement) and subscription not in self._forwarded:
                self._forwarded.add(subscription)
                self.send(REPLICA, subscription, control=True)
        if self.protocol.replication is not Replication.BASIC:
            self.send(REPLICA, Control.LAST_SUBSCRIPTION, control=True)

    def _deliver(self, sender: str, publication: Publication) -> None:
        if sender == REPLICA:
            self._via_replica.add(publication)
        if self.protocol.mode is Mode.REORDERING:
            self._record(self._buffers[publication.attribute].add(sender, publication))
        else:
            self._record([publication])

    def _record(self, publications: Iterable[Publication]) -> None:
        self.trace.deliveries[self.name] += [
            Delivery(self.now, publication, publication in self._via_replica) for publication in publications
        ]


def simulate(protocol: Protocol, workload: FailoverWorkload) -> Trace:
    """Run one protocol from the start of the replica until no message is left."""
    clock, trace, scenario = Clock(), Trace(), workload.scenario
    shared = (clock, protocol, workload, trace)
    faulty = ContentBroker(FAULTY, *shared, slowdown=scenario.congestion)
    replica = Replica(REPLICA, *shared)
    neighbours = {name: Neighbour(name, *shared) for name in (PUBLISHING, *workload.connect_ms)}
    publishing = neighbours[PUBLISHING]
    for name, neighbour in neighbours.items():
        neighbour.links[FAULTY] = Link(neighbour, faulty, slowdown=scenario.congestion)
        neighbour.links[FAULTY].stopped = protocol.mode is Mode.FAILOVER
        neighbour.links[REPLICA] = Link(neighbour, replica)
        faulty.links[name] = Link(faulty, neighbour)
        replica.links[name] = Link(replica, neighbour, opens_ms=workload.connect_ms.get(name, 0.0))
        neighbour.advertisements = dict.fromkeys(workload.advertisements, CLIENT if name == PUBLISHING else FAULTY)
    for subscription in workload.subscriptions:
        neighbours[subscription.home].subscriptions.insert(subscription, CLIENT)
        faulty.subscriptions.insert(subscription, subscription.home)
        publishing.subscriptions.insert(subscription, FAULTY)

    for publication in workload.publications:
        if publication.sequence < scenario.pending:
            publishing.route(publication)
        else:
            clock.at(workload.published_at(publication), partial(publishing.receive, CLIENT, publication))
    if protocol.mode is Mode.REORDERING:
        idle_ms = (scenario.live + 1) * scenario.live_interval_ms
        clock.at(idle_ms, partial(publishing.receive, CLIENT, Control.IDLE))
    if protocol.replication is not Replication.NONE:
        replica.initialize()
    clock.run()
    trace.exempt = {each for each in publishing.links[FAULTY].queue.user if isinstance(each, Publication)}
    return trace
