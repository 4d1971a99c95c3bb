"""Draws a service and the steps of its life from a seed. A step is plain data, so a life can be printed and shrunk."""

import random
from dataclasses import asdict, dataclass, fields, replace
from functools import partial
from typing import Literal

from totalorder.subscriber.refusals import refused_combination

DRAWN = {
    "positions": (None, None, None, "SqlitePositions", "KafkaPositions", "SqlAlchemyPositions"),
    "live": (True, True, True, False),
    "pattern": (None, None, None, "[ab]"),
    "where": (None, "half = 0"),
    "group_id": (None, "billing"),
    "standby": (False, False, False, True),
    "receipts": (True,) * 9 + (False,),
    "save_interval_s": (0.0, 0.0, 1.0),
    "max_buffered": (1_000, 1_000, 1_000, 4),
    "max_unconfirmed": (None,) * 7 + (5,),
    "retry": (False, True),
    "park": (None, "parked"),
    "concurrency": (None, None, 2, 8),
    "batch_size": (None, None, 2, 5, 100),
}
"""The values of each option. Repeated values are more likely."""
NOT_DRAWN = {
    "only labels the receipts": ("replica_of", "code_version"),
    "the same in every life": ("topics", "domain", "signals", "keys", "lease_s"),
    "set for each replica": ("id", "initial"),
    "set by a reset": ("start",),
    "for real brokers": ("bootstrap_servers", "kafka", "client", "control_key"),
    "for faults that no life has": ("on_lost", "start_timeout_s", "outage_timeout_s", "stalled_after_s"),
    "for other domains": ("kafka_topics", "federation", "export"),
    "gives up the order": ("max_wait_ms", "max_buffered_events"),
    "calls the application": ("deserializer", "on_granted", "on_change", "on_stalled"),
}
"""The other options of a Subscriber in `option_table`, by reason. A test fails for one that is in neither."""
OF_RUN = ("retry", "park", "concurrency", "batch_size")
_DEPLOYED = ("is_async", "live", "save_interval_s", "max_buffered", "concurrency", "batch_size")


class _Printed:
    def __str__(self) -> str:
        given = [each.name for each in fields(self) if getattr(self, each.name) != each.default]
        return f"{type(self).__name__}({', '.join(f'{name}={getattr(self, name)!r}' for name in given)})"


@dataclass(frozen=True, kw_only=True)
class Service(_Printed):
    """The options of a service. A Deploy changes some of them."""

    is_async: bool = False
    loop: Literal["run", "poll", "poll_batch"] = "run"
    positions: str | None = None
    live: bool = False
    pattern: str | None = None
    where: str | None = None
    group_id: str | None = None
    standby: bool = False
    receipts: bool = True
    save_interval_s: float = 0.0
    max_buffered: int = 1_000
    max_unconfirmed: int | None = None
    retry: bool = False
    park: str | None = None
    concurrency: int | None = None
    batch_size: int | None = None

    @property
    def features(self) -> set[str]:
        """Its features, under their names in `option_table`."""
        given = {name for name in DRAWN if getattr(self, name)}
        return given | {self.positions or "", "blocking" if self.loop == "run" and not self.is_async else ""}


@dataclass(frozen=True, kw_only=True)
class Publish(_Printed):
    """Publish events while the service is stopped. `bad` is the fault of one of the last ones.

    With "rolls back", the database ends the transaction, and the handler catches the error. That fault, "no table" and
    "no column" pass after a few attempts, whose number differs between replicas.
    """

    count: int
    bad: Literal["fails", "fails once", "locked once", "kills", "rolls back", "no table", "no column"] | None = None


@dataclass(frozen=True, kw_only=True)
class Serve(_Printed):
    """Run one process, until it has caught up or `end` happens.

    Attributes:
        end: A graceful stop, or a kill in a handler or in a request to Kafka.
        after: The number of handler calls or requests before that end.
        load: How many events are published while it runs.
        toggles_job: Whether the job stops or returns while it runs.
        remedy: What the operator does if a bad event ends the process.
    """

    end: Literal["stop", "kill in handler", "kill in request"] | None = None
    after: int = 0
    load: int = 0
    toggles_job: bool = False
    remedy: Literal["skip", "fix"] | None = "skip"


@dataclass(frozen=True, kw_only=True)
class Reset(_Printed):
    """Run `subscriptions reset`. A number is the share of all events that lies before the new position."""

    to: Literal["earliest", "now"] | float


@dataclass(frozen=True, kw_only=True)
class Consume(_Printed):
    """Run the consumer group, before the first switch or as a rollback. It handles up to `most` per partition."""

    most: int


@dataclass(frozen=True, kw_only=True)
class Job(_Printed):
    """Stop or start the job. A standby sampler keeps running."""

    runs: bool


@dataclass(frozen=True, kw_only=True)
class Deploy(_Printed):
    """Deploy a version that reads in another way."""

    service: Service

    def __str__(self) -> str:
        return f"Deploy({self.service})"


@dataclass(frozen=True)
class Fix(_Printed):
    """Deploy a handler that accepts all events published so far."""


@dataclass(frozen=True)
class Replay(_Printed):
    """Run `parked replay`."""


@dataclass(frozen=True)
class SecondId(_Printed):
    """Start another id with the same group and topics, and the opposite filter."""


@dataclass(frozen=True, kw_only=True)
class At(_Printed):
    """Take the next steps at this replica, if it exists."""

    replica: int


@dataclass(frozen=True, kw_only=True)
class NewReplica(_Printed):
    """Add a replica, from a dump of the current one or on an empty database, and take the next steps there."""

    from_dump: bool
    batch_size: int | None


@dataclass(frozen=True, kw_only=True)
class Expire(_Printed):
    """Let all replicas catch up. Retention then deletes what was published or stamped before that."""

    records: Literal["events", "stamps"]


Step = Publish | Serve | Reset | Consume | Job | Deploy | Fix | Replay | SecondId | At | NewReplica | Expire


def has_replicas(seed: int) -> bool:
    """Return whether the life of a seed has several replicas. Those have no resets and no consumer group."""
    return seed % 4 == 3


def draw(seed: int) -> tuple[Service, list[Step]]:
    """Return a service and its life. The life ends with a process that catches up."""
    rng = random.Random(seed)
    if has_replicas(seed):
        return _draw_replicas(rng)
    service, serve = _service(str(seed), {}), partial(_serve, rng)

    def publish() -> Publish:
        return Publish(
            count=rng.randint(1, 12), bad=rng.choice([None, "locked once", "fails", "fails", "fails once", "kills"])
        )

    def reset() -> Reset:
        return Reset(to=rng.choice(["earliest", "now", *(round(rng.random(), 2) for _ in range(3))]))

    deploy = partial(_deploy, rng, service)

    def rollback() -> list[Step]:
        return [Publish(count=rng.randint(1, 12)), Consume(most=rng.choice([1, 3, 1_000]))]

    episodes = [
        lambda: [publish(), serve()],
        lambda: [publish(), serve()],
        lambda: [serve()],
        lambda: [Publish(count=rng.choice([60, 120])), serve()],
        lambda: [deploy(), publish(), serve()],
        lambda: [publish(), serve(end="kill in handler", after=rng.randint(1, 6)), deploy(), serve()],
        lambda: [reset()],
        lambda: [reset(), serve()],
        lambda: [Job(runs=rng.random() < 0.3), publish(), serve()],
    ]
    if service.park:
        episodes += [lambda: [Fix(), Replay()], lambda: [Replay()], lambda: [Fix(), reset(), serve()]]
    if service.group_id:
        episodes += [rollback, lambda: [*rollback(), serve()], lambda: [reset(), *rollback()]]
    if service.group_id and service.where:
        episodes += [lambda: [Publish(count=6), SecondId()]]

    steps = [*(rollback() if service.group_id else []), publish(), serve()]
    for _ in range(rng.randint(3, 8)):
        steps += rng.choice(episodes)()
    return service, [*steps, serve(end=None, after=0, remedy="skip")]


def _draw_replicas(rng: random.Random) -> tuple[Service, list[Step]]:
    """Every replica gets the same bad events, and its operator skips them. So the replicas must end up equal."""
    store = rng.choice(["SqlitePositions", "SqlAlchemyPositions"])
    service = _service(str(rng.random()), {"loop": "run", "positions": store, "group_id": None})
    serve = partial(_serve, rng, remedy="skip")
    faults = [None, "locked once", "fails", "fails", "kills", "rolls back", "rolls back", "no table", "no column"]
    if service.retry:
        faults.append("fails once")

    def publish() -> Publish:
        return Publish(count=rng.randint(1, 12), bad=rng.choice(faults))

    def anywhere() -> At:
        return At(replica=rng.choice([0, 0, 1, 1, 2, 3]))

    def everywhere() -> list[Step]:
        return [At(replica=0), serve(end=None), At(replica=1), serve(end=None)]

    def kill() -> Serve:
        return serve(end="kill in handler", after=rng.randint(1, 8))

    def new(*, from_dump: bool) -> NewReplica:
        return NewReplica(from_dump=from_dump, batch_size=rng.choice(DRAWN["batch_size"]))

    def expire() -> Expire:
        return Expire(records=rng.choice(["events", "stamps"]))

    episodes = [
        lambda: [publish(), anywhere(), serve()],
        lambda: [publish(), publish(), *everywhere()],
        lambda: [Publish(count=60, bad=rng.choice(faults)), anywhere(), kill(), kill()],
        lambda: [anywhere(), _deploy(rng, service), publish(), serve()],
        lambda: [Job(runs=rng.random() < 0.3), publish(), anywhere(), serve()],
        lambda: [publish(), anywhere(), kill(), new(from_dump=True), serve()],
        lambda: [new(from_dump=False), serve()],
        lambda: [expire(), new(from_dump=False), anywhere(), new(from_dump=True), serve()],
    ]
    if service.park:
        episodes += [
            lambda: [Publish(count=3, bad="fails"), *everywhere(), Replay()],
            lambda: [Publish(count=3, bad="fails"), anywhere(), serve(), Replay(), *everywhere(), Replay()],
        ]

    other_limit = rng.choice([limit for limit in DRAWN["batch_size"] if limit != service.batch_size])
    steps = [publish(), serve(), NewReplica(from_dump=False, batch_size=other_limit), publish(), serve()]
    for _ in range(rng.randint(3, 5)):
        steps += rng.choice(episodes)()
    return service, steps


def _serve(rng: random.Random, **given: object) -> Serve:
    end = rng.choice([None, None, "stop", "kill in handler", "kill in request"])
    drawn = {
        "end": end,
        "after": 0 if end is None else rng.randint(1, 60 if end == "kill in request" else 10),
        "load": rng.choice([0, 3, 12]),
        "toggles_job": rng.random() < 0.15,
        "remedy": rng.choice(["skip", "skip", "fix", None]),
    }
    return Serve(**drawn | given)


def _deploy(rng: random.Random, service: Service) -> Deploy:
    kept = {name: value for name, value in asdict(service).items() if name not in _DEPLOYED}
    return Deploy(service=_service(str(rng.random()), kept))


def _service(seed: str, kept: dict[str, object]) -> Service:
    """Draw until the table accepts the combination. Each option has its own generator, so others stay the same."""
    choices = DRAWN | {"is_async": (False, True), "loop": ("run", "run", "run", "run", "poll", "poll_batch")}
    generators = {name: random.Random(f"{seed}/{name}") for name in choices}
    while True:
        drawn = {name: generators[name].choice(values) for name, values in choices.items()} | kept
        if drawn["loop"] != "run":
            drawn = {name: value for name, value in drawn.items() if name not in OF_RUN}
        service = Service(**drawn)
        if not service.positions:
            service = replace(service, batch_size=None)
        if refused_combination(service.features) is None:
            return service
