"""The cursor, which delivers without checking for periodic work, has no observable effect."""

import json
import random
from itertools import chain
from typing import Any

import pytest
from sim.receipts import Receipt, receipts_of
from sim.small_domain import Simulation, await_ready, take

from totalorder.errors import EventsLost
from totalorder.kafka.transport import Partition
from totalorder.subscriber import Event
from totalorder.subscriber.session.session import Session

SETS = ["a", "ab", "bc", "abc"]
_DELIVERED_MS = 9
"""The column of the delivery time in the receipts that a position record carries."""


def life(seed: int, m: int) -> tuple[list[Any], list[Receipt], list[Any], list[int]]:
    """Return what an application sees, its receipts and saved positions, and apart from those all delivery times.

    It takes events singly and in batches, is sometimes slow, pauses, and changes its topics.
    """
    sim, rng, seen = Simulation(min_subscriptions=m), random.Random(seed), list[Any]()
    subscriber = sim.subscriber(
        "abc", nonce="mine", save_interval_s=rng.choice([0, 0.01, 1]), lease_s=9, on_change=seen.append
    )
    event: Event | None = None
    for _ in range(400):
        step = rng.random()
        if step < 0.3:
            for _ in range(rng.randint(1, 8)):
                sim.publish(rng.choice("abc"))
        elif step < 0.8:
            event = subscriber.poll(rng.choice([0, 0, 0.2]))
            seen.append((event, subscriber.topics, subscriber.metrics()))
            if event is not None and rng.random() < 0.9:
                subscriber.ack(event)
        elif step < 0.85:
            batch = subscriber.poll_batch(rng.randint(1, 5))
            seen.append((list(batch), subscriber.topics, subscriber.metrics()))
        elif step < 0.95:
            sim.now += rng.choice([0.0001, 0.0004, 0.002, 0.3, 2.0])
        elif step < 0.98:
            held = rng.random() < 0.5
            (subscriber.pause if held else subscriber.resume)()
        else:
            subscriber.subscribe(list(rng.choice(SETS)))
    subscriber.resume()
    subscriber.close()
    logs = [sim.kafka.logs.get(Partition("d.positions", number), []) for number in range(2)]
    receipts, saved = receipts_of(sim.kafka, "s"), []
    times_ms = [receipt.delivered_ms for receipt in receipts]
    for record in chain(*logs):
        carried = {name: json.loads(value) for name, value in record.headers}
        times_ms += [row.pop(_DELIVERED_MS) for row in carried.get("receipts", {}).get("rows", ())]
        saved.append((record._replace(headers=()), carried))
    return seen, [receipt._replace(delivered_ms=0) for receipt in receipts], saved, times_ms


@pytest.mark.slow
@pytest.mark.parametrize("m", [1, 2])
@pytest.mark.parametrize("seed", range(10))
def test_fast_path_matches_the_slow_path(seed: int, m: int, monkeypatch: pytest.MonkeyPatch) -> None:
    seen, receipts, saved, times_ms = life(seed, m=m)
    monkeypatch.setattr(Session, "next_block", lambda *_: None)
    *reference, reference_times_ms = life(seed, m=m)
    assert [seen, receipts, saved] == reference
    assert {slow_ms - fast_ms for fast_ms, slow_ms in zip(times_ms, reference_times_ms, strict=True)} <= {0, 1}
    assert len(receipts) > 20


@pytest.mark.parametrize(("where", "topics"), [(None, "abc"), ("_topic <> 'b'", "ac")])
def test_most_events_take_the_fast_path(where: str | None, topics: str, monkeypatch: pytest.MonkeyPatch) -> None:
    sim = Simulation()
    subscriber = sim.subscriber("abc", where=where, save_interval_s=1)
    for at in range(30):
        sim.publish("abc"[at % 3])
    await_ready(subscriber, 30)
    slow_calls = list[object]()
    deliver_next = Session.deliver_next

    def counting(session: Session) -> Any:
        slow_calls.append(session)
        return deliver_next(session)

    monkeypatch.setattr(Session, "deliver_next", counting)
    events = take(subscriber, 10 * len(topics))
    assert sorted(event.topic for event in events) == sorted(topics * 10)
    assert [event.g for event in events] == sorted({event.g for event in events})
    assert len(slow_calls) < 15


def test_loss_inspected_by_metrics_still_stops_the_subscriber() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    for _ in range(4):
        sim.publish("a")
    await_ready(subscriber, 4)
    for _ in range(4):
        sim.publish("a")
    sim.tick(0)
    for number in range(2):
        sim.kafka.trim(Partition("a", number), 3)
    delivered = take(subscriber, 3)
    while len(subscriber._session.ready) < 2:
        subscriber._session.pump(0)
    delivered += take(subscriber, 1)
    assert subscriber.metrics().ready > 0  # this builds the first event to get its age
    with pytest.raises(EventsLost):
        subscriber.poll(60)
    assert [event.value for event in delivered] == [b"a1", b"a2", b"a3", b"a4"]
