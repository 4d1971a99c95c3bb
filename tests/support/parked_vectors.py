"""Examples of the records that parking an event and replaying it write."""

import json
import random
from typing import Any

from totalorder.cli.replay_log import ReplayLog
from totalorder.cli.replay_targets import ReplayTargets
from totalorder.kafka.transport import Partition, Record
from totalorder.subscriber.api.dead_letter import DeadLetterWriter, ParkedEvent
from totalorder.subscriber.event import Event
from totalorder.testing.kafka import SimKafka, SimTransport

_TIME_MS = 1_790_000_000_000
_DEAD_LETTERS, _POSITIONS = Partition("shop.parked", 0), Partition("shop.positions", 0)


def parked_vectors() -> list[dict[str, Any]]:
    """Park one event and replay it, with the program's own writers."""
    kafka = SimKafka(policies={_DEAD_LETTERS.topic: "compact"})
    for topic in ("orders", _DEAD_LETTERS.topic, _POSITIONS.topic):
        kafka.create(topic, 1)
    kafka.append(Partition("orders", 0), key=b"ann", value=b"order", headers=[("trace", None)], timestamp_ms=_TIME_MS)
    transport = SimTransport(kafka, random.Random(0), lambda _: None, fair=True)

    place = "orders", "orders", kafka.ids["orders"], 0, 0
    event = Event(*place, b"ann", b"order", (("trace", None),), _TIME_MS, n=1, g=2, entries=(), tag=None, sequence=1)
    writer = DeadLetterWriter(transport, domain="shop", id="billing", wall_clock=lambda: _TIME_MS / 1000 + 1)
    writer.open(_DEAD_LETTERS.topic, lambda _: False)
    writer.park(event, ValueError("no such account"), attempts=3)

    parked = ParkedEvent.read(kafka.ever(_DEAD_LETTERS)[0])
    ReplayLog(transport, _DEAD_LETTERS.topic, ["shop"]).publish(parked, ReplayTargets(transport, None).of(parked))

    names = ("the dead-letter topic is announced", "a parked event", "a replay begins", "a replay has published")
    records = [*kafka.ever(_POSITIONS), *kafka.ever(_DEAD_LETTERS)]
    return [_vector(name, record) for name, record in zip(names, records, strict=True)]


def _vector(name: str, record: Record) -> dict[str, Any]:
    headers = {key: value.decode() for key, value in record.headers}
    return {
        "name": name,
        "topic": record.topic,
        "key": record.key.decode(),
        "headers": headers,
        "value": record.value.hex(),
        "content": json.loads(headers.get("totalorder.parked", record.value)),
    }
