"""A hostile tenant of a simulated domain. Its requests are well-formed, correctly signed and use its own ids.

It reads the control topic, so it knows the nonces and generations of other subscribers. The reference model treats its
requests like any others. The other subscribers must receive the same events as without it.
"""

from typing import TYPE_CHECKING, Any

from sim.keys import signed
from sim.process import may_lack_grant
from sim.truth import Truth, read_request

from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.control import Renew, Request, Subscribe, Unsubscribe, Withdraw

if TYPE_CHECKING:
    from sim.simulation import Simulation

TENANTS = ("s", "s00", "s0.", "s1:", "S0", "sequencer", "job", "renew", "reject")
"""Ids that resemble those of honest subscribers and the job, and the prefixes of keys on the grants topic."""
_MAX_CLIMBED = 4
"""The most generations that a tenant steps through at once to reach another subscriber's generation."""


class Tenants:
    """The hostile tenants of a run."""

    def __init__(self, sim: "Simulation") -> None:
        self._sim, self._rng = sim, sim.rng
        self._control = Partition(sim.names.control, 0)
        self._ownership: set[tuple[str, str, int]] = set()
        """The id and nonce of each honest process, and the position that it gave for its grant."""

    def ask(self) -> None:
        """Send requests modelled on a recent request of an honest process."""
        self._note_grants()
        honest = self._honest()
        if not honest:
            return
        id_, copied = self._rng.choice(TENANTS), self._rng.choice(honest[-3:])
        for request in self._rng.choice([self._climbing, self._any])(id_, copied):
            value = signed(request, self._sim.keys.at_hand(), self._sim.domain.name)
            self._sim.kafka.append(self._control, key=self._rng.choice([id_, copied["id"]]).encode(), value=value)

    def _honest(self) -> list[dict[str, Any]]:
        found = (read_request(record.value) for record in self._sim.kafka.logs.get(self._control, [])[-40:])
        asked = [(process.id, process.nonce) for process in self._sim.by_nonce.values()]
        return [one for one in found if (one.get("id"), one.get("nonce")) in asked and "generation" in one]

    def _held(self, id_: str) -> tuple[int, str]:
        """Return the generation and nonce of the id according to the responses so far."""
        answers = reversed(self._sim.sequencer.answers)
        return next(((answer.generation, answer.nonce) for answer in answers if answer.id == id_), (0, "x"))

    def _climbing(self, id_: str, copied: dict[str, Any]) -> list[Request]:
        """Return requests that reach the other subscriber's current or next generation."""
        first = self._held(id_)[0] + 1
        last = min(max(first, copied["generation"] + self._rng.randint(0, 1)), first + _MAX_CLIMBED)
        return [self._subscribe(id_, generation, copied["nonce"]) for generation in range(first, last + 1)]

    def _any(self, id_: str, copied: dict[str, Any]) -> list[Request]:
        """Return requests of a random kind. Half of them are valid, and the rest keep the copied values."""
        rng, (generation, nonce) = self._rng, self._held(id_)
        kind = rng.choice([Subscribe, Renew, Unsubscribe, Withdraw])
        if rng.random() < 0.5:
            generation, nonce = copied["generation"], copied["nonce"]
        elif kind is Renew:
            generation = max(generation, 1)
        else:
            generation, nonce = generation + 1, nonce if kind is Withdraw else copied["nonce"]
        if kind is Subscribe:
            return [self._subscribe(id_, generation, nonce)]
        return [kind(id=id_, generation=generation, nonce=nonce)]

    def _subscribe(self, id_: str, generation: int, nonce: str) -> Subscribe:
        """Build a subscription, possibly to unused topics or with end offsets and partitions that never existed."""
        rng = self._rng
        topics = tuple(sorted({*self._sim.some_topics(), *rng.sample(["t", "t00", "s0"], rng.randint(0, 1))}))
        ends = {number: rng.choice([0, 1, 10**12]) for number in rng.sample(range(14), rng.randint(0, 4))}
        lease_s = rng.choice([0, 1, 1, 5])
        return Subscribe(id=id_, generation=generation, nonce=nonce, topics=topics, lease_s=lease_s, stamps_ends=ends)

    def _note_grants(self) -> None:
        """Record the grant that each process holds. Few would reveal a wrong one through their next request."""
        alive = self._sim.turns.alive
        for one in (one for one in alive if one.subscriber is not None):
            session = one.subscriber._source.session
            nonce = session.early.prediction.base.nonce if session.subscription.is_predicted else one.nonce
            self._ownership.add((one.id, nonce, one.subscriber.granted_g))

    def check(self, truth: Truth) -> None:
        """Check that no process mistook a response to a tenant that used its nonce for its own."""
        strange = self._ownership - {
            (response.id, response.nonce, response.g) for response in truth.responses if response.kind == "Grant"
        }
        assert not strange, f"(id, nonce, g) {min(strange)} holds a grant that is not its own"
        refused = {(response.id, response.nonce) for response in truth.responses if response.kind == "Rejection"}
        for process in self._sim.by_nonce.values():
            is_true = process.ended != "Rejected" or (process.id, process.nonce) in refused
            assert is_true or may_lack_grant(self._sim, truth, process), f"{process}: rejected for a tenant's request"
