"""Which peers are alive, where they are, and which of them is the gateway."""

from dataclasses import dataclass
from itertools import batched
from random import Random

from totalorder.edge.core.messages import Address, Gossip, Outbox, Roster, Who, is_link_local
from totalorder.edge.core.store import MemberState

SILENT_ROUNDS = 150
"""A peer that nobody has heard for this long gets no balls."""
_MAX_ADDRESSES = 512
_GOSSIP_ROWS = 64
_ROSTER_ROWS = 7


@dataclass(slots=True)
class Peer:
    """One run of another member. `heard` is the last round in which it is known to have been alive."""

    source: int
    address: Address
    heard: int
    name: str = ""
    candidacy: int = 0
    replaced_another: bool = False


class Membership:
    """Learns about peers from their datagrams and from gossip, and keeps probing the addresses that are silent.

    Attributes:
        seeds: The addresses that the user gave.
        candidacy: A counter that is odd while this member can be the gateway.
    """

    def __init__(self, source: int, name: str, state: MemberState, random: Random, outbox: Outbox) -> None:
        self._source, self._name, self._state, self._random, self._outbox = source, name, state, random, outbox
        self.seeds: list[Address] = []
        self.candidacy = 0
        self._peers: dict[int, Peer] = {}
        self._addresses: dict[Address, Peer | None] = dict.fromkeys(state.addresses)
        self._own: set[Address] = set()

    def live(self) -> list[Peer]:
        """Return the peers that were heard recently."""
        since = self._state.round - SILENT_ROUNDS
        return [peer for peer in self._peers.values() if peer.heard > since]

    def gateway(self) -> tuple[str, int] | None:
        """Return the name and source of the live candidate with the least name."""
        candidates = [(peer.name, peer.source) for peer in self.live() if peer.candidacy % 2 and peer.name]
        if self.candidacy % 2:
            candidates.append((self._name, self._source))
        return min(candidates, default=None)

    def other_seeds(self) -> list[Address]:
        """Return the seeds that are not known to be this member."""
        return [address for address in self.seeds if address not in self._own]

    def contacts(self) -> list[Address]:
        """Return every address at which a peer may be."""
        return list(dict.fromkeys([*self.other_seeds(), *self._addresses]))

    def heard(self, source: int, address: Address) -> Peer | None:
        """Note a datagram, and return its sender. The result is None if this member sent it to itself."""
        peer, now = self._peers.get(source), self._state.round
        if peer is not None and peer.address == address and peer.heard > now - SILENT_ROUNDS:
            peer.heard = now
            return peer
        if source == self._source:
            self._own.add(address)
            self._forget(address)
            return None
        peer = peer or Peer(source, address, now)
        peer.heard = now
        self._set_address(peer, address)
        self.gossip([address])
        return peer

    def _set_address(self, peer: Peer, address: Address) -> None:
        if self._addresses.get(peer.address) is peer:
            del self._addresses[peer.address]
        elif address in self._addresses:
            peer.replaced_another = True
        self._forget(address)
        if len(self._addresses) >= _MAX_ADDRESSES:
            self._forget(min(self._addresses, key=lambda a: p.heard if (p := self._addresses[a]) else -1))
        peer.address = address
        self._peers[peer.source] = self._addresses[address] = peer
        self._state.addresses = list(self._addresses)

    def _forget(self, address: Address) -> None:
        peer = self._addresses.pop(address, None)
        if peer is not None:
            del self._peers[peer.source]

    def gossip(self, addresses: list[Address], *, brief: bool = False) -> None:
        """Announce this member and, unless `brief`, its live peers."""
        now = self._state.round
        rows = [] if brief else [(peer.source, now - peer.heard, peer.candidacy) for peer in self.live()]
        for some in list(batched(rows, _GOSSIP_ROWS, strict=False)) or [()]:
            self._outbox.append((Gossip(self._name, self.candidacy, self._state.uplink, list(some)), addresses))

    def probe(self) -> None:
        """Contact one silent seed and one other silent address, so that the parts of a split find each other."""
        live = {peer.address for peer in self.live()}
        for addresses in (self.other_seeds(), self._addresses):
            if silent := [address for address in addresses if address not in live]:
                self.gossip([self._random.choice(silent)], brief=True)

    def on_gossip(self, sender: Peer, gossip: Gossip) -> None:
        sender.name, sender.candidacy = gossip.name, max(sender.candidacy, gossip.candidacy)
        # A report counts as two rounds older, for the time in transit. Otherwise it could circulate without aging.
        now, unknown = self._state.round - 2, []
        for source, age, candidacy in gossip.rows:
            peer = self._peers.get(source)
            if peer is not None:
                if now - age > peer.heard:
                    peer.heard = now - age
                if candidacy > peer.candidacy:
                    peer.candidacy = candidacy
            if (peer is None or not peer.name) and source != self._source:
                unknown.append(source)
        if unknown:
            self._outbox.append((Who(unknown), [sender.address]))

    def on_who(self, sender: Peer, who: Who) -> None:
        peers = [peer for source in who.sources if (peer := self._peers.get(source)) and peer.name]
        now = self._state.round
        # The name of an interface means nothing on another machine.
        rows = [
            (p.source, p.name, p.address[0].partition("%")[0], p.address[1], now - p.heard, p.candidacy) for p in peers
        ]
        for some in batched(rows, _ROSTER_ROWS, strict=False):
            self._outbox.append((Roster(list(some)), [sender.address]))

    def on_roster(self, sender: Peer, roster: Roster) -> None:
        for source, name, host, port, age, candidacy in roster.rows:
            address = (_seen_from_here(host, sender.address[0]), port)
            heard, occupant = self._state.round - age - 2, self._addresses.get(address)
            if source in self._peers:
                self._peers[source].name = name
            elif source != self._source and address not in self._own and (occupant is None or occupant.heard < heard):
                self._set_address(Peer(source, address, heard, name, candidacy), address)
                self.gossip([address], brief=True)


def _seen_from_here(host: str, sender: str) -> str:
    """Translate a host in a roster. A loopback address is on the sender's machine, and a link-local one on its link."""
    if _is_loopback(host) and not _is_loopback(sender):
        return sender
    _, sign, interface = sender.partition("%")
    return host + sign + interface if is_link_local(host) else host


def _is_loopback(host: str) -> bool:
    return host.startswith("127.") or host == "::1"
