"""The rows that a run can measure, their targets, and the sizes of the trials."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Self

from totalorder.bench.harness.outcome import Size
from totalorder.bench.services.task import Service
from totalorder.errors import SettingsError

RESTART_RATE = 500
_KAFKA_BATCH_SIZE = 10_000
"""About what the baseline commits at once."""
_BASELINE_BATCH_SIZE = 100


@dataclass(frozen=True, kw_only=True)
class Row:
    """One figure of a service, and its ratio to that of a baseline. Rows of one part share their trials."""

    name: str
    part: str
    title: str
    figure: str
    service: Service
    baseline: Service | None = None
    must: float | None = None
    goal: float | None = None
    rate: int = 0
    """The events per second in a live trial."""

    @property
    def is_cost(self) -> bool:
        """Whether a lower ratio is better."""
        return self.figure != "events_per_s"


Figures = dict[str, float]
Measured = tuple[Row, dict[str, list[Figures]]]
"""A row with the trials of the service, as "this", and of its "baseline"."""


@dataclass(frozen=True, kw_only=True)
class ServicesPlan:
    """The size of a run. `trials` and `only` are the command's flags."""

    warm_up_s: float
    """The start of a live trial, which is not timed. After three seconds, the stamps of its first events are due."""
    stopped_s: float
    """The least time for which a service is down before its restart."""
    rate_share: float = 1.0
    """A smoke run publishes this share of the high rates."""
    trials: int = 3
    seconds: float
    events: int
    batch_size: int = 100
    only: tuple[str, ...] = ()

    def narrowed(self, flags: Mapping[str, Any]) -> Self:
        """Applies the flags that were given. Raises SettingsError for an invalid one."""
        only = tuple(word.strip() for value in flags.get("only") or () for word in value.split(","))
        plan = replace(self, **{**flags, "only": only})

        known = dict.fromkeys(name for row in _rows(plan) for name in (row.part, row.name))
        for name in only:
            if name not in known:
                raise SettingsError(f"Invalid --only: {name!r}", remedy=f"Choose from: {', '.join(known)}")
        return plan

    def rows(self) -> list[Row]:
        """Returns the rows to measure."""
        if self.only:
            return [row for row in _rows(self) if row.name in self.only or row.part in self.only]
        return _rows(self)


PLANS = {
    Size.SMOKE: ServicesPlan(warm_up_s=0.2, stopped_s=1, rate_share=0.05, trials=1, seconds=0.5, events=3_000),
    Size.QUICK: ServicesPlan(warm_up_s=3, stopped_s=15, seconds=3, events=250_000),
    Size.FULL: ServicesPlan(warm_up_s=6, stopped_s=15, seconds=9, events=1_000_000),
}


def _rows(plan: ServicesPlan) -> list[Row]:
    return [*_backlog_rows(plan.batch_size), *_live_rows(plan), *_bank_rows(), *_restart_rows()]


def _backlog_rows(batch_size: int) -> list[Row]:
    def row(name: str, title: str, service: Service, must: float, goal: float) -> Row:
        way = "aiokafka" if service.is_async else "confluent"
        size = _BASELINE_BATCH_SIZE if service.batch_size and service.store != "kafka" else None
        baseline = Service(way=way, store=service.store, batch_size=size, is_distant=service.is_distant)
        pair: dict[str, Any] = {"service": service, "baseline": baseline, "must": must, "goal": goal}
        return Row(name=name, part="backlog", title=f"{title}, events/s", figure="events_per_s", **pair)

    postgresql = Service(way="run", store="postgresql", batch_size=batch_size)
    sqlite = replace(postgresql, store="sqlite")
    kafka = replace(postgresql, store="kafka", batch_size=_KAFKA_BATCH_SIZE)
    distant = replace(postgresql, concurrency=8, is_distant=True)
    return [
        row("postgresql", "PostgreSQL with batches", postgresql, 0.8, 1),
        row("postgresql-asyncio", "PostgreSQL with batches and asyncio", replace(postgresql, is_async=True), 0.8, 1),
        row("sqlite", "SQLite with batches", sqlite, 0.5, 1.5),
        row("kafka", "Kafka with batches", kafka, 0.3, 1),
        row("concurrent", "PostgreSQL 1 ms away, with batches and concurrency", distant, 1.5, 4),
        row("postgresql-single", "PostgreSQL without batches", replace(postgresql, batch_size=None), 0.75, 1),
        row("sqlite-single", "SQLite without batches", replace(sqlite, batch_size=None), 0.75, 1),
    ]


def _live_rows(plan: ServicesPlan) -> list[Row]:
    blocking, in_loop = Service(way="run"), Service(way="run", is_async=True)
    single = Service(way="run", store="postgresql")
    cpu: dict[str, Any] = {"part": "live", "figure": "cpu_us_per_event"}
    busy: dict[str, Any] = cpu | {"baseline": Service(way="aiokafka"), "must": 0.9, "goal": 0.3}
    busy["rate"] = round(10_000 * plan.rate_share)
    return [
        Row(
            name="commit",
            part="live",
            title="Latency to the commit at 50 events/s, with batches and without, ms",
            figure="commit_p50_ms",
            service=replace(single, batch_size=plan.batch_size),
            baseline=single,
            must=1.1,
            goal=1,
            rate=50,
        ),
        Row(name="cpu", title="CPU at 10,000 events/s, µs per event", service=blocking, **busy),
        Row(name="cpu-asyncio", title="CPU at 10,000 events/s with asyncio, µs per event", service=in_loop, **busy),
        Row(
            name="latency",
            part="live",
            title="Latency at 20,000 events/s, ms",
            figure="p50_ms",
            service=blocking,
            baseline=Service(way="confluent"),
            must=4,
            goal=1.5,
            rate=round(20_000 * plan.rate_share),
        ),
        Row(
            name="cpu-200",
            title="CPU at 200 events/s, with asyncio and without, µs per event",
            service=in_loop,
            baseline=blocking,
            must=1.3,
            goal=1,
            rate=200,
            **cpu,
        ),
    ]


def _restart_rows() -> list[Row]:
    """Their baseline is the rate at which events arrive."""
    ways = ("run", "iterator", "poll_batch")
    services = [Service(way=way, is_async=is_async) for way in ways for is_async in (False, True)]
    return [
        Row(
            name=f"restart-{service.name}",
            part="restart",
            title=f"Catching up after a restart: {service.way}{' with asyncio' * service.is_async}, events/s",
            figure="events_per_s",
            service=service,
            must=1,
        )
        for service in services
    ]


def _bank_rows() -> list[Row]:
    bank: dict[str, Any] = {"part": "bank", "figure": "events_per_s", "service": Service(way="run", store="postgresql")}
    return [
        Row(name="bank-http", title="The bank, posted by 64 clients, payments/s", **bank),
        Row(name="bank-burst", title="The bank, published to Kafka, payments/s", **bank),
    ]
