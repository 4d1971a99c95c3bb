"""Without a grant, each topic's oldest stamp shows how many of its events a new replica would lack."""

import pytest
from sim.small_domain import Simulation

from totalorder.kafka.transport import Partition
from totalorder.subscriber.session.resume.completeness import has_events, missing_at_site


@pytest.fixture
def sim() -> Simulation:
    """The stamps of b's only event and of a's first one have expired. Topic c is whole, and d has had no event."""
    sim = Simulation(stamps_partitions=1)
    for batch in ("ab", "ac"):
        for topic in batch:
            sim.publish(topic)
        sim.tick(1)
    sim.kafka.trim(Partition("d.stamps", 0), 1)
    return sim


@pytest.mark.parametrize(
    ("topics", "missing"),
    [
        ("a", "the first 1 events of 'a', because their stamps have expired"),
        ("b", "the first events of 'b', because their stamps have expired"),
        ("cd", ""),
    ],
)
def test_expired_stamps_are_counted_at_a_site(sim: Simulation, topics: str, missing: str) -> None:
    assert missing_at_site(sim.transport(), "d", list(topics), "topic") == missing


def test_only_remaining_stamps_show_the_events_of_a_topic_from_keys(sim: Simulation) -> None:
    assert [topic for topic in "abcd" if has_events(sim.transport(), "d", topic, "key", lambda *_: None)] == ["a", "c"]
