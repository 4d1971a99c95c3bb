"""The paper's workload: subscriptions `attribute > v` and publications `(attribute, value)` with Zipf values."""

import random
from dataclasses import dataclass
from typing import NamedTuple

VALUES = range(1, 21)


class Advertisement(NamedTuple):
    """A publisher announces that it publishes `attribute`, with values up to `highest`."""

    attribute: int
    highest: int = VALUES[-1]


class Subscription(NamedTuple):
    """The predicate `attribute > above` of a subscriber that is connected to the broker `home`."""

    id: int
    attribute: int
    above: int
    home: str

    def overlaps(self, advertisement: Advertisement) -> bool:
        """Return whether the advertised publisher can publish something that matches."""
        return self.attribute == advertisement.attribute and advertisement.highest > self.above


class Publication(NamedTuple):
    """One publication. Each attribute has one publisher, so `sequence` gives the order per source."""

    sequence: int
    attribute: int
    value: int


@dataclass(frozen=True, kw_only=True)
class FailoverScenario:
    """The parameters of one simulation run. Times are in milliseconds."""

    subscriptions: int = 1_000
    neighbours: int = 1
    """The number of subscription-forwarding brokers. There is always one advertisement-forwarding broker."""
    publishers: int = 1
    pending: int = 100
    """Publications that are queued for the faulty broker when the replica starts."""
    live: int = 50
    """Publications that follow while the replica starts, `live_interval_ms` apart."""
    live_interval_ms: float = 4.0
    zipf: float = 0.5
    popular: bool | None = None
    """True skews towards high fan-out and False towards low fan-out. None skews both distributions to low values."""
    congestion: float = 4.0
    """How many times slower than the others the faulty broker is, if it is still alive."""
    index_ms: float = 0.01
    """The cost of indexing one publication under one subscription, which only the incremental protocol does."""


@dataclass(frozen=True, kw_only=True)
class FailoverWorkload:
    """Everything random about a run, so that all protocols get the same input."""

    scenario: FailoverScenario
    advertisements: list[Advertisement]
    subscriptions: list[Subscription]
    publications: list[Publication]
    connect_ms: dict[str, float]
    """For each subscription-forwarding broker, how long the replica takes to connect to it."""

    def published_at(self, publication: Publication) -> float:
        """Return the time of publication. The replica starts at 0, and pending publications are earlier."""
        return (publication.sequence - self.scenario.pending + 0.5) * self.scenario.live_interval_ms

    def mean_fanout(self) -> float:
        """Return the mean number of subscriptions that a publication matches."""
        matches = sum(
            each.attribute == publication.attribute and publication.value > each.above
            for each in self.subscriptions
            for publication in self.publications
        )
        return matches / len(self.publications)


def generate(scenario: FailoverScenario, seed: int) -> FailoverWorkload:
    """Generate the workload of a scenario. The subscriptions are in random order, as in the paper's routing tables."""
    rng = random.Random(seed)
    weights = [rank**-scenario.zipf for rank in VALUES]
    thresholds = rng.choices(VALUES[::-1] if scenario.popular is False else VALUES, weights, k=scenario.subscriptions)
    values = rng.choices(VALUES[::-1] if scenario.popular else VALUES, weights, k=scenario.pending + scenario.live)
    homes = [f"B{number}" for number in range(scenario.neighbours)]
    return FailoverWorkload(
        scenario=scenario,
        advertisements=[Advertisement(attribute) for attribute in range(scenario.publishers)],
        subscriptions=[
            Subscription(number, rng.randrange(scenario.publishers), above, homes[number % len(homes)])
            for number, above in enumerate(thresholds)
        ],
        publications=[
            Publication(number, rng.randrange(scenario.publishers), value) for number, value in enumerate(values)
        ],
        connect_ms={home: rng.uniform(0, 50) for home in homes},
    )
