"""The demo's producers and subscribers. Three regional Kafka topics carry one pub/sub topic per airport."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from totalorder.demo.flights import Event, time_zones, zone_of

DOMAIN = "skies"
TRIGGER_MS = 2_000
"""Live subscribers do not wait for batches, so the job need not spend a core on running them back to back."""
NEW_YORK = ("EWR", "JFK", "LGA")

KAFKA_TOPICS: Mapping[str, int] = {"flights.newyork": 3, "flights.east": 4, "flights.west": 3}
"""Kafka topic → number of partitions."""

_EASTERN = frozenset({"America/New_York", "America/Puerto_Rico"})


@dataclass(frozen=True, kw_only=True)
class Board:
    """One subscriber process, with the airports that it shows at first and, optionally, later in the run."""

    id: str
    name: str
    airports: frozenset[str]
    later: frozenset[str] | None = None
    killed: bool = False
    """Whether the subscriber is killed with SIGKILL during the run and restarted."""

    @property
    def ever(self) -> frozenset[str]:
        """Every airport that it shows at some time."""
        return self.airports | (self.later or frozenset())


PRODUCERS = {
    "legacy": frozenset({"UA", "DL", "AA", "US", "AS", "HA"}),
    "others": frozenset({"B6", "WN", "VX", "FL", "F9", "EV", "OO", "YV", "9E", "MQ"}),
}
"""Each producer process, with the carriers whose flights it reports."""


def _set(names: str) -> frozenset[str]:
    return frozenset(names.split())


_WEST_COAST = _set("LAX SFO SEA SAN LAS PDX SNA LGB OAK SJC BUR SMF")
_FLORIDA = _set("MIA FLL MCO TPA PBI RSW JAX SRQ EYW")
_DELTA = _set("ATL JFK LGA DTW MSP SLC CVG")
_LARGE = _set(
    "ATL BNA BOS BUF CLE CLT CVG DCA DEN DFW DTW FLL IAD IAH LAS LAX MCO MIA MSP ORD PBI PHX RDU SFO SJU STL TPA"
)

BOARDS = (
    Board(id="florida", name="New York and Florida", airports=_FLORIDA | {"EWR", "LGA"}, killed=True),
    Board(id="delta", name="Delta hubs", airports=_DELTA | {"MCO"}, later=_DELTA - {"JFK", "CVG"} | {"BOS", "FLL"}),
)
"""The boards that wait for the stamps."""
LIVE_BOARDS = (
    Board(id="control", name="Control room", airports=_LARGE | set(NEW_YORK)),
    Board(id="chicago", name="Chicago and the west", airports=_WEST_COAST | _set("ORD MDW MCO LGA EWR")),
)
"""The boards that take their order from the slice log and do not wait for Spark."""
PLAIN_BOARDS = LIVE_BOARDS
"""The boards that a plain Kafka consumer also shows. All of the demo's processes must fit on two cores."""


def kafka_topic_of(airports: Iterable[str]) -> dict[str, str]:
    """Airport → the Kafka topic of its region."""
    zones = time_zones()
    return {airport: _region(airport, zones) for airport in airports}


def producer_of(event: Event) -> str:
    """Name of the producer that reports an event."""
    return next((name for name, carriers in PRODUCERS.items() if event.carrier in carriers), "others")


def _region(airport: str, zones: dict[str, str]) -> str:
    if airport in NEW_YORK:
        return "flights.newyork"
    return "flights.east" if zone_of(airport, zones) in _EASTERN else "flights.west"


def partitions() -> list[tuple[str, int]]:
    """Returns all event partitions. Journals identify a partition by its index in this list."""
    return [(topic, partition) for topic, count in KAFKA_TOPICS.items() for partition in range(count)]
