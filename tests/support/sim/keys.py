"""Control keys of a simulated domain: key distribution, rotation, forged requests and signature checks.

The signature code follows docs/reference/formats.md and does not use the product's implementation.
"""

import hashlib
import hmac
import json
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.control import Renew, Request, Retire, Skip, Subscribe, Unsubscribe, encode_request

if TYPE_CHECKING:
    from sim.simulation import Simulation

CONTROL_KEYS = ("newer" * 8, "older" * 8)
"""The keys of a domain in the middle of a key rotation."""
_RETIRE = "/retire"
_OF_TOPICS = ("retire", "skip")


def is_signed(request: Mapping[str, Any], keys: Sequence[str], domain: str) -> bool:
    """Whether a request has an authorized signature. Without keys, every request does."""
    signer = _RETIRE if request.get("kind") in _OF_TOPICS else request.get("id")
    given = request.get("signature")
    return not keys or any(given == _signature(key, domain, str(signer), request) for key in keys)


def signed(request: Request, key: str | None, domain: str) -> bytes:
    """Encode a tenant's request, signed with the tenant key derived from the domain key."""
    record = json.loads(encode_request(request))
    signature = {"signature": _signature(key, domain, request.id, record)} if key is not None else {}
    return json.dumps(record | signature).encode()


def _signature(key: str, domain: str, signer: str, request: Mapping[str, Any]) -> str:
    content = {name: value for name, value in request.items() if name != "signature"}
    text = json.dumps(content, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    return _h(_key_of(key, domain, signer), "totalorder control", domain, text)


def _key_of(key: str, domain: str, signer: str) -> str:
    return f"{signer}:{_h(key, 'totalorder key', domain, signer)}"


def _h(key: str, *parts: str) -> str:
    return hmac.new(key.encode(), "\0".join(parts).encode(), hashlib.sha256).hexdigest()


class Keys:
    """The keys of a simulation run, and a record of the requests forged in the name of a subscriber or the job."""

    def __init__(self, sim: "Simulation") -> None:
        self._sim, self._rng = sim, sim.rng
        self.forged: set[int] = set()
        """The control offsets of forged requests."""
        self._changes = 0
        """The number of keys added since the domain was created."""
        self._in_front_at = 0
        """The end offset of the control topic when the job started to sign with its current key."""

    def of(self, id: str) -> str | None:  # noqa: A002
        """Return the key given to a subscriber: the domain key, the previous one, or its own derived key."""
        keys, name = self._sim.domain.keys, self._sim.domain.name
        if not keys:
            return None
        if self._sim.has("rekeys") and not self._sim.healing:
            keys = (self._any_key(),)
        given = [*keys, *(_key_of(key, name, id) for key in keys)]
        return given[sum(id.encode()) % len(given)]

    def at_hand(self) -> str | None:
        """Return one of the domain's keys, from which a tenant key can be derived."""
        keys = self._sim.domain.keys
        if self._sim.has("rekeys"):
            return self._any_key()
        return self._rng.choice(keys) if keys else None

    def _any_key(self) -> str:
        """Pick a key. Some clients get the next key before the job does, and some keep a removed key."""
        job, rng = self._sim.sequencer, self._rng
        return rng.choice(job.domain.keys if rng.random() < 0.7 else (self._coming, *job.former_keys[-1:]))

    @property
    def _coming(self) -> str:
        return f"key{self._changes:02}" * 8

    def change(self) -> None:
        """Take the next step of "Rotating keys" (docs/operations/security.md), unless a batch is half written."""
        sim, job = self._sim, self._sim.sequencer
        control = Partition(sim.names.control, 0, sim.kafka.ids[sim.names.control])
        if job.planned is not None:
            return
        if len(job.domain.keys) == 1:
            job.rekey((self._coming, *job.domain.keys))
            self._changes, self._in_front_at = self._changes + 1, sim.kafka.end(control)
        elif job.offsets.get(control, 0) >= self._in_front_at:  # the job's own signed requests are all answered
            job.rekey(job.domain.keys[:1])
        sim.domain = job.domain

    def forge(self) -> None:
        """Send a forged request, as a party that has one tenant's key and can read the control topic."""
        sim, rng = self._sim, self._rng
        control = Partition(sim.names.control, 0)
        request = json.loads(encode_request(rng.choice([self._change, self._of_topic])()))
        signature, is_good = self._wrong(request)
        if signature is not None:
            request["signature"] = signature
        value = json.dumps(request).encode()
        if not is_good:
            self.forged.add(sim.kafka.end(control))
        sim.kafka.append(control, key=str(request["id"]).encode(), value=value)

    def _change(self) -> Request:
        """Return a subscription change or renewal that would be accepted if it were signed."""
        sim, rng = self._sim, self._rng
        id_ = rng.choice(sim.slots).id
        held = next((answer for answer in reversed(sim.sequencer.answers) if answer.id == id_), None)
        generation, nonce = (held.generation, held.nonce) if held is not None else (0, "x")
        kind = rng.random()
        if kind < 0.2 and generation:
            return Renew(id=id_, generation=generation, nonce=nonce)
        new = rng.choice([nonce, "evil"])
        if kind < 0.6:
            return Unsubscribe(id=id_, generation=generation + 1, nonce=new)
        at = [Partition(sim.names.stamps, number) for number in range(sim.domain.stamps_partitions)]
        ends = {place.number: sim.kafka.end(place) for place in at}
        topics, lease_s = tuple(sorted(sim.some_topics())), rng.choice([0, 1])
        return Subscribe(id=id_, generation=generation + 1, nonce=new, topics=topics, lease_s=lease_s, stamps_ends=ends)

    def _of_topic(self) -> Request:
        """Return a request to retire or skip part of a topic that still exists."""
        sim, rng = self._sim, self._rng
        topic = rng.choice(sorted(sim.kafka.topics.keys() & set(sim.kafka_topics)) or ["t0"])
        id_, at = sim.kafka.ids.get(topic, "id0"), Partition(topic, 0)
        if rng.random() < 0.4:
            return Retire(id="job", nonce="n", topic=topic, topic_id=id_, seen={0: sim.kafka.end(at)})
        begin = sim.sequencer.offsets.get(at._replace(topic_id=id_), 0)
        end = max(begin, sim.kafka.end(at)) + rng.randint(1, 5)
        return Skip(id="job", nonce="n", topic=topic, topic_id=id_, partition=0, begin=begin, end=end)

    def _wrong(self, request: dict[str, Any]) -> tuple[str | None, bool]:
        """Return a signature that was not made for this request, and whether it happens to be valid."""
        sim, rng = self._sim, self._rng
        domain, signer = sim.domain, _RETIRE if request["kind"] in _OF_TOPICS else str(request["id"])
        key, true = rng.choice(domain.keys), _signature(domain.keys[0], domain.name, signer, request)
        found = rng.choice(
            [
                None,
                "",
                true.upper(),
                true[:-1],
                _signature("wrong" * 8, domain.name, signer, request),
                _signature(key, "another", signer, request),
                _signature(key, domain.name, "mallory", request),
                _signature(key, domain.name, str(request["id"]) if signer == _RETIRE else _RETIRE, request),
                _signature(key, domain.name, signer, request | {"nonce": "another"}),
                self._copied(),
            ]
        )
        return found, is_signed(request | {"signature": found}, domain.keys, domain.name)

    def _copied(self) -> str | None:
        """Return the signature of an earlier request."""
        log = self._sim.kafka.logs.get(Partition(self._sim.names.control, 0), [])
        found = [json.loads(record.value) for record in log if record.value and b'"signature"' in record.value]
        return str(self._rng.choice(found).get("signature")) if found else None
