"""A simulated clock, and links with latency, limited windows, partitions and loss."""

import heapq
import itertools
from collections import Counter
from dataclasses import dataclass

from totalorder.relay.overlay.messages import Data, LiveData

WINDOW = 4
"""How many spans a link holds."""


class Clock:
    def __init__(self):
        self.now = 0.0
        self._queue, self._count = [], itertools.count()

    def at(self, time, call, *args):
        heapq.heappush(self._queue, (time, next(self._count), call, args))

    def after(self, delay, call, *args):
        heapq.heappush(self._queue, (self.now + delay, next(self._count), call, args))

    def run(self, seconds):
        until, queue = self.now + seconds, self._queue
        while queue and queue[0][0] <= until:
            self.now, _, call, args = heapq.heappop(queue)
            call(*args)
        self.now = until


@dataclass(slots=True)
class Link:
    latency: float
    free_at: float = 0.0
    spans: int = 0
    blocked: bool = False


class Network:
    def __init__(self, clock, rng):
        self.clock, self.rng = clock, rng
        self.relays = {}
        """The last relay that was started at each address."""
        self.cuts = []
        """Pairs of sets of addresses. Nothing gets from the first set to the second."""
        self.loss = 0.0
        self.sent = Counter()
        self.fullest = 0

    def link(self, sender, address):
        link = sender.links.get(address)
        if link is None:
            other = self.relays.get(address, sender)
            link = sender.links[address] = Link(0.001 + 0.04 * abs(sender.place - other.place))
        return link

    def send(self, sender, address, message):
        link, kind = self.link(sender, address), type(message)
        self.sent[kind] += 1
        assert kind is not LiveData or message.span.is_well_formed()
        if kind in (Data, LiveData):
            link.spans += 1
            self.fullest = max(self.fullest, link.spans)
        link.free_at = max(link.free_at + 1e-9, self.clock.now + link.latency + sender.send_delay)
        self.clock.at(link.free_at, self._arrive, sender, link, address, message)

    def _arrive(self, sender, link, address, message):
        receiver = self.relays.get(address)
        if receiver is not None and receiver.backlog is not None:
            receiver.backlog.append((self._arrive, (sender, link, address, message)))
            return
        if type(message) in (Data, LiveData):
            link.spans -= 1
            if link.blocked:
                link.blocked = False
                sender.later(link.latency, sender.link_drained, address)
        if self.cuts and any(sender.address in first and address in second for first, second in self.cuts):
            return
        if receiver is None or not receiver.up:
            if receiver is None or not receiver.vanished:
                sender.later(link.latency, sender.link_down, address)
        elif not self.loss or self.rng.random() >= self.loss:
            receiver.node.receive(sender.peer, message, self.clock.now)

    def close_links_to(self, address):
        for relay in self.relays.values():
            if address in relay.links:
                relay.later(relay.links[address].latency, relay.link_down, address)
