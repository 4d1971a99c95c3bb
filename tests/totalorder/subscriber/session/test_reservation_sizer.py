"""The size of a reservation follows the application's speed, not the broker's. All time is simulated."""

from collections.abc import Iterable
from typing import Any

import pytest
from sim.small_domain import Simulation

from totalorder.kafka.transport import Partition
from totalorder.subscriber.session.reservation_sizer import ReservationSizer
from totalorder.testing.kafka import SimTransport

EVENTS, EACH_S = 2_000, 0.001


class Distant(SimTransport):
    """Adds a fixed latency to each write and each request for end offsets."""

    def __init__(self, sim: Simulation, trip_s: float) -> None:
        super().__init__(sim.kafka, sim.rng, sim.tick, most=EVENTS, fair=True)
        self._sim, self._trip_s = sim, trip_s
        self.questions = 0

    def send(self, partition: Partition, key: bytes | None, value: bytes | None, **rest: Any) -> int:
        self._sim.now += self._trip_s
        return super().send(partition, key, value, **rest)

    def end_offsets(self, partitions: Iterable[Partition], *, once: bool = False) -> dict[Partition, int]:
        self._sim.now += self._trip_s
        self.questions += 1
        return super().end_offsets(partitions, once=once)


@pytest.mark.parametrize("save_interval_s", [0.1, 1])
@pytest.mark.parametrize("trip_s", [0.001, 0.06, 0.3])
def test_a_distant_broker_takes_no_more_trips_than_a_near_one(trip_s: float, save_interval_s: float) -> None:
    """The application takes 100 events per 0.1 s, which needs 20 reservations instead of 2,000.

    Allow as many again for partial reservations made by saves, and a few to reach that size.
    """
    sim = Simulation()
    transport = Distant(sim, trip_s)
    subscriber = sim.subscriber("a", transport=transport, save_interval_s=save_interval_s, lease_s=0)
    for _ in range(EVENTS):
        sim.publish("a")
    transport.questions = 0
    for _ in range(EVENTS):
        event = subscriber.poll(60)
        assert event is not None
        sim.now += EACH_S
        subscriber.ack(event)
    assert 10 <= transport.questions <= 50
    assert transport.sent.count("d.positions") <= 80


def test_retried_reservation_does_not_affect_the_rate_estimate() -> None:
    pace = ReservationSizer()
    pace.suit(0.0, 0, 100)
    pace.reserved(2.0, 0)
    pace.suit(2.1, 0, 1)
    assert pace.ahead == 100
