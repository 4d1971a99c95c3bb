"""With a backlog, an `ack` is one write: its position record carries the receipts that are not sent yet."""

import json

import pytest
from sim.receipts import receipts_of
from sim.small_domain import Simulation, await_ready, take

from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.testing.kafka import SimCrash

POSITIONS = Partition("d.positions", stamps_partition("s", 2))


def with_backlog(count):
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("ab", transport=transport, nonce="first")
    for number in range(count):
        sim.publish("ab"[number % 3 % 2])
    await_ready(subscriber, count)
    transport.sent.clear()
    return sim, transport, subscriber


def test_receipts_are_sent_in_batches_and_all_of_them_when_the_backlog_ends():
    sim, transport, subscriber = with_backlog(100)
    events = take(subscriber, 80)
    assert transport.sent.count("d.receipts") == 2
    events += take(subscriber, 20)
    assert all(receipt.is_of(event) for receipt, event in zip(receipts_of(sim.kafka, "s"), events, strict=True))


@pytest.mark.parametrize("settings", [{}, {"start": "now"}, {"receipts": False}])
@pytest.mark.parametrize("writes", [3, 20, 38, 39, 40, 41])
def test_next_process_sends_the_receipts_of_every_saved_acknowledgement(writes, settings):
    sim, transport, subscriber = with_backlog(60)
    transport.crash_in, saved = writes, []
    with pytest.raises(SimCrash):  # noqa: PT012
        while True:
            saved += take(subscriber, 1)
    sim.kafka.compact(POSITIONS)
    sim.subscriber("ab", nonce="second", **settings)
    receipts = receipts_of(sim.kafka, "s")
    assert len(saved) <= len(receipts) <= len(saved) + 1
    assert all(receipt.is_of(event) for receipt, event in zip(receipts, saved, strict=False))
    assert {receipt.nonce for receipt in receipts} <= {"first"}
    assert {(receipt.outcome, receipt.attempts, receipt.inferred) for receipt in receipts} == {
        ("acknowledged", 1, False)
    }


@pytest.mark.parametrize(
    "damage",
    [
        *(b"", b"[]", b"{", {"v": 3}, {"nonce": "no nonce"}, {"rows": [[]]}, {"rows": [["a", "a", "id", 0, -1]]}),
        *({"outcomes": []}, {"outcomes": [["", 1, 1, 1, 0, 0]]}, {"outcomes": [["", 1, 99, 1, 0, 0]] * 3}),
    ],
)
def test_invalid_header_is_ignored(damage):
    sim, _, subscriber = with_backlog(30)
    last = take(subscriber, 3)[-1]
    record = sim.kafka.logs[POSITIONS][-1]
    value = damage if isinstance(damage, bytes) else json.dumps(json.loads(record.headers[0][1]) | damage).encode()
    sim.kafka.append(POSITIONS, key=record.key, value=record.value, headers=[("receipts", value)])
    assert sim.subscriber("ab").poll(60).g == last.g + 1
    assert receipts_of(sim.kafka, "s") == []
