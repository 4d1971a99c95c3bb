"""Pastry's membership protocol: joining, failure detection and the repair of the routing state.

A peer enters the routing state only when it answers a ping. So the state has a measured round-trip time for each
entry, and a dead relay does not return because somebody still lists it.
"""

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass

from totalorder.relay.overlay.host import Host
from totalorder.relay.overlay.ids import remoteness
from totalorder.relay.overlay.messages import MAX_PEERS, GetPeers, Join, Peer, Peers, Ping, Pong, Replaced
from totalorder.relay.overlay.routing import RoutingState
from totalorder.relay.overlay.tuning import Tuning

_FORMER_PEERS = 32
_PROXIMITY_PROBES = 2  # for each list of peers, in addition to those for which the routing state has room


@dataclass(slots=True)
class Contact:
    """A peer in the routing state."""

    peer: Peer
    round_trip_s: float
    heard_at: float
    pinged_at: float


class Pastry:
    """Keeps one relay's routing state current.

    Attributes:
        contacts: The peers in the routing state, by `hex_id`.
        joined: Whether the routing state is complete enough for this relay to act as a root.
        replaced_by: The later relay that has taken this relay's id, if any.
        version: Increases whenever a route may have changed.
    """

    def __init__(self, me: Peer, seeds: Sequence[str], host: Host, tuning: Tuning, frontier: Callable[[], int]) -> None:
        self.me = me
        self.routing = RoutingState(me.id, digit_bits=tuning.digit_bits, leaf_size=tuning.leaf_size)
        self.contacts: dict[str, Contact] = {}
        self._by_id: dict[int, Peer] = {}
        self._seeds = [seed for seed in seeds if seed != me.address]
        self.joined = not self._seeds
        self.replaced_by: Peer | None = None
        self.version = 0
        self._host, self._tuning, self._frontier = host, tuning, frontier
        self._probes: dict[Peer, float] = {}  # pinged candidates
        self._measured: dict[Peer, float] = {}  # candidates that have answered
        self._former: dict[str, float] = {}  # addresses of removed peers
        self._join_answered = False
        self._join_deadline = tuning.join_timeout_s
        self._maintain_at = 0.0
        self._round = me.id % 1000  # so that relays do not all turn to the same address at once

    def next_hop(self, key: int, avoid: Container[int] = ()) -> Peer | None:
        """Returns the next peer towards a key, or None if this relay is the closest that it knows."""
        return self._by_id.get(self.routing.next_hop(key, avoid))

    def knows(self, peer: Peer) -> bool:
        """Returns whether this run of a relay is in the routing state."""
        contact = self.contacts.get(peer.hex_id)
        return contact is not None and contact.peer == peer

    def admit(self, sender: Peer, now: float) -> bool:
        """Notes that a message has arrived, and returns whether to handle it."""
        contact = self.contacts.get(sender.hex_id)
        if contact is None:
            return sender.hex_id != self.me.hex_id
        if contact.peer != sender:
            if _rank(sender) < _rank(contact.peer):
                self._host.send(sender.address, Replaced(contact.peer))
                return False
            # The old relay is among the receivers. The others may be its children, which the new one does not know.
            for each in self.contacts.values():
                if each.peer.address != sender.address:
                    self._host.send(each.peer.address, Replaced(sender))
            self._host.report("relay replaced", id=sender.hex_id, old=contact.peer.address, new=sender.address)
            contact.peer = self._by_id[sender.id] = sender
            self.version += 1
        contact.heard_at = now
        return True

    def on_progress(self, sender: Peer, now: float) -> None:
        """Keeps a peer whose link is busy, and pings it, because it gets no response to its own pings meanwhile."""
        if self.knows(sender):
            contact = self.contacts[sender.hex_id]
            contact.heard_at = now
            if contact.pinged_at <= now - self._tuning.ping_s:
                contact.pinged_at = now
                self._ping(sender, now)

    def on_ping(self, sender: Peer, ping: Ping, now: float) -> None:
        """Answers a ping."""
        self._host.send(sender.address, Pong(ping.sent_at, self._frontier()))
        self.consider(sender, now)

    def consider(self, sender: Peer, now: float) -> None:
        """Pings a relay that routes through this one, if it could improve the routing state."""
        if self._is_candidate(sender) and (sender not in self._measured or self.routing.has_room_for(sender.id)):
            self._probe(sender, now)

    def on_pong(self, sender: Peer, pong: Pong, now: float) -> None:
        """Offers the sender to the routing state with its round-trip time."""
        if not 0 <= pong.sent_at <= now:
            return  # it answers an earlier relay at this address
        round_trip_s, contact = now - pong.sent_at, self.contacts.get(sender.hex_id)
        probed = self._probes.pop(sender, None) is not None
        if contact is None:
            self._measured[sender] = now
            self._former.pop(sender.address, None)
            self._add(Contact(sender, round_trip_s, now, now))
            if sender.id in self.routing.leaves:
                self._host.send(sender.address, GetPeers())
            if probed:
                self._ping(sender, now)  # the first round trip included opening the links
        elif round_trip_s < contact.round_trip_s - self._tuning.margin_s:
            contact.round_trip_s = round_trip_s
            self._add(contact)
        self._check_joined(now)

    def on_join(self, join: Join) -> None:
        """Sends this relay's peers to a joining relay, and passes its request on."""
        peer = join.peer
        if peer.hex_id == self.me.hex_id:
            return
        # An earlier relay with the joining id may be dead or slow, so the route goes around it.
        hop = self.next_hop(peer.id, {peer.id})
        self.send_peers(peer, ends_join=hop is None)
        if hop is not None:
            self._host.send(hop.address, join)

    def send_peers(self, to: Peer, *, ends_join: bool = False) -> None:
        """Sends the leaf set and the routing table."""
        peers = [self._by_id[peer] for peer in self.routing.peers()[:MAX_PEERS]]
        self._host.send(to.address, Peers(peers, ends_join))

    def on_peers(self, sender: Peer, message: Peers, now: float) -> None:
        """Pings the listed peers that could improve the routing state."""
        spare = _PROXIMITY_PROBES if self.joined else MAX_PEERS
        for peer in (sender, *message.peers):
            if not self._is_candidate(peer):
                continue
            if self.routing.has_room_for(peer.id):
                self._probe(peer, now)
            elif spare and peer not in self._measured:
                spare -= 1
                self._probe(peer, now)
        self._join_answered |= message.ends_join
        self._check_joined(now)

    def on_replaced(self, message: Replaced, now: float) -> None:
        """Notes that a later relay has this relay's id, or contacts the relay that has taken a peer's id."""
        new, contact = message.by, self.contacts.get(message.by.hex_id)
        if new.hex_id == self.me.hex_id and _rank(new) > _rank(self.me):
            self.replaced_by = new
        elif contact is not None and _rank(new) > _rank(contact.peer) and new not in self._probes:
            self._probe(new, now)

    def link_down(self, address: str, now: float) -> None:
        """Removes the peers at an address to which the link has failed."""
        self._probes = {peer: at for peer, at in self._probes.items() if peer.address != address}
        for contact in [contact for contact in self.contacts.values() if contact.peer.address == address]:
            self._remove(contact.peer, "link closed", now)
        self._check_joined(now)

    def tick(self, now: float, timeout_factor: float) -> None:
        """Pings silent peers, removes dead ones and runs the periodic maintenance."""
        ping_before, dead_before = now - self._tuning.ping_s, now - self._tuning.peer_timeout_s * timeout_factor
        for contact in [contact for contact in self.contacts.values() if contact.heard_at <= ping_before]:
            if contact.heard_at < dead_before:
                self._remove(contact.peer, "no response", now)
            elif contact.pinged_at <= ping_before:
                contact.pinged_at = now
                self._ping(contact.peer, now)
        if self._probes:
            self._probes = {peer: at for peer, at in self._probes.items() if at >= dead_before}
        self._join_deadline = self._tuning.join_timeout_s * timeout_factor
        if now >= self._maintain_at:
            self._maintain(now)
        self._check_joined(now)

    def _maintain(self, now: float) -> None:
        """Joins again through a seed or a former peer, which merges the parts of an overlay that was split."""
        forget_before = now - self._tuning.remember_s
        self._measured = {peer: at for peer, at in self._measured.items() if at >= forget_before}
        self._former = {address: at for address, at in self._former.items() if at >= forget_before}
        self._round += 1
        addresses = [] if self.contacts else list(self._seeds)
        if others := [*self._seeds, *self._former]:
            addresses.append(others[self._round % len(others)])
        for address in dict.fromkeys(addresses):
            self._host.send(address, Join(self.me))
        if peers := self.routing.peers():
            self._host.send(self._by_id[peers[self._round % len(peers)]].address, GetPeers())
        self._maintain_at = now + (self._tuning.maintain_s if self.contacts else self._tuning.ping_s)

    def _check_joined(self, now: float) -> None:
        if not self.joined and (now >= self._join_deadline or (self._join_answered and not self._probes)):
            self.joined = True
            self.version += 1
            if self.contacts:
                self._host.report("joined the mesh", peers=len(self.contacts))
            else:
                self._host.report("running alone until a relay answers", join=self._seeds)

    def _is_candidate(self, peer: Peer) -> bool:
        return (
            peer.hex_id not in self.contacts
            and peer not in self._probes
            and peer.hex_id != self.me.hex_id
            and peer.address != self.me.address
        )

    def _probe(self, peer: Peer, now: float) -> None:
        self._probes[peer] = now
        self._ping(peer, now)

    def _ping(self, peer: Peer, now: float) -> None:
        self._host.send(peer.address, Ping(now, self._frontier()))

    def _add(self, contact: Contact) -> None:
        self.contacts[contact.peer.hex_id] = contact
        self._by_id[contact.peer.id] = contact.peer
        self.routing.add(contact.peer.id, contact.round_trip_s, margin=self._tuning.margin_s)
        for displaced in self._by_id.keys() - self.routing.peers():
            del self.contacts[self._by_id.pop(displaced).hex_id]
        self.version += 1

    def _remove(self, peer: Peer, reason: str, now: float) -> None:
        """Removes a peer, and requests replacements from the peers that are most likely to know them."""
        routing, gone = self.routing, peer.id
        leaves, half = list(routing.leaves), routing.leaf_size // 2
        del self.contacts[peer.hex_id], self._by_id[gone]
        routing.remove(gone)
        for contact in self.contacts.values():
            routing.add(contact.peer.id, contact.round_trip_s, margin=self._tuning.margin_s)
        sources = [min(self._by_id, key=lambda other: remoteness(other, gone), default=gone)]
        if gone in leaves and len(leaves) == routing.leaf_size:
            sources.append(leaves[half - 1] if leaves.index(gone) < half else leaves[half])
        for source in dict.fromkeys(sources):
            if source != gone:
                self._host.send(self._by_id[source].address, GetPeers())
        self._former[peer.address] = now
        if len(self._former) > _FORMER_PEERS:
            del self._former[next(iter(self._former))]
        self.version += 1
        self._host.report("relay lost", id=peer.hex_id, address=peer.address, reason=reason)


def _rank(peer: Peer) -> tuple[int, str]:
    return peer.incarnation, peer.address
