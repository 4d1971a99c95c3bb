"""Recovery completes a trigger of many batches, whatever each partition has of it. `recover` compares the states."""

import pytest
from sim.recovery import recover
from sim.small_domain import Simulation, take

from totalorder.errors import StateError
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.control import Renew, Subscribe, decode_answer, encode_request
from totalorder.sequencer.wire.limits import MAX_CUTS_PER_TRIGGER

CONTROL, GRANTS = Partition("d.control", 0), Partition("d.grants", 0)


def subscribe(sim: Simulation, id_: str, lease_s: int = 0) -> None:
    request = Subscribe(id=id_, generation=1, nonce="n", topics=("a", "b"), lease_s=lease_s, stamps_ends={})
    sim.kafka.append(CONTROL, value=encode_request(request))


def plan_requests(sim: Simulation, count: int) -> None:
    """Add `count` slices, each with one event and one request."""
    for number in range(count):
        sim.publish("abc"[number % 3])
        subscribe(sim, f"s{number}")
        sim.sequencer.look()


def answered(sim: Simulation) -> list[int]:
    return [decode_answer(record.value).g for record in sim.kafka.logs.get(GRANTS, [])]


@pytest.mark.parametrize(
    ("cuts", "stamps", "grants"),
    [
        (MAX_CUTS_PER_TRIGGER, (64, 0), 20),
        (6, (2, 4), 0),
        (6, (6, 6), 1),  # Only responses are missing.
        (6, (1, 0), 5),
        (6, (0, 0), 3),  # No stamp shows the time.
        (6, (3, 3), 3),
        (6, (0, 0), 0),
    ],
)
def test_a_trigger_is_completed_and_its_other_cuts_are_planned_again(cuts, stamps, grants) -> None:
    sim = Simulation()
    subscriber = sim.subscriber("abc", lease_s=0)
    assert subscriber.poll(0) is None
    before = sim.sequencer.state.hot.batch
    plan_requests(sim, cuts)
    sim.crash_in_trigger(cuts, limit=2, stamps=stamps, grants=grants)

    assert recover(sim.sequencer)
    assert sim.sequencer.state.hot.batch == before + max(*stamps, grants)

    assert [event.value for event in take(subscriber, cuts)] == [
        b"%c%d" % (b"abc"[at % 3], at + 1) for at in range(cuts)
    ]
    assert answered(sim) == [answer.g for answer in sim.sequencer.answered]


def test_an_unwritten_cut_does_not_need_its_events() -> None:
    sim = Simulation()
    for topic in "aab":
        sim.publish(topic)
        sim.sequencer.look()
    sim.crash_in_trigger(3, limit=1, stamps=(2, 1))
    sim.kafka.trim(Partition("b", 1), 1)
    assert recover(sim.sequencer)
    assert sim.sequencer.state.hot.batch == 2


def test_a_later_batch_that_cannot_be_reproduced_is_refused() -> None:
    sim = Simulation()
    plan_requests(sim, 4)
    sim.crash_in_trigger(4, limit=2, stamps=(0, 1), grants=4)
    last = sim.kafka.logs[GRANTS][-1]
    sim.kafka.append(GRANTS, key=last.key, value=last.value.replace(b'"s3"', b'"s9"'))
    with pytest.raises(StateError, match="batch 4 was partly written"):
        recover(sim.sequencer)


def written_late(sim: Simulation, by_ms: int) -> None:
    """Give the responses the timestamps of a trigger that took long."""
    records = sim.kafka.logs[GRANTS]
    records[:] = [record._replace(timestamp_ms=record.timestamp_ms + by_ms) for record in records]


def test_a_renewal_of_a_lease_from_the_same_trigger_shows_its_time() -> None:
    sim = Simulation()
    subscribe(sim, "s", lease_s=60)
    sim.sequencer.look()
    sim.kafka.append(CONTROL, value=encode_request(Renew(id="s", generation=1, nonce="n")))
    sim.crash_in_trigger(2, limit=1, stamps=(0, 0), grants=2)
    written_late(sim, 5_000)
    assert recover(sim.sequencer)


def test_a_lease_that_ran_out_while_the_trigger_ran_does_not_expire_in_it() -> None:
    sim = Simulation()
    subscribe(sim, "short", lease_s=10)
    sim.sequencer.run()
    plan_requests(sim, 2)
    sim.crash_in_trigger(2, limit=2, stamps=(0, 0), grants=2)
    written_late(sim, 20_000)
    assert recover(sim.sequencer)
    assert not sim.sequencer.state.cold.subscriptions["short"].lapsed
