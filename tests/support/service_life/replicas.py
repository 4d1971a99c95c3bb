"""Lives through a plan with several replicas. Each keeps its own guarantees, and all end with equal databases."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace

from consumer_groups.simulated import PLACES

from service_life.domain import DEAD_LETTERS, LifeDomain, Replica
from service_life.life import Life
from service_life.model import require
from service_life.plan import At, Expire, NewReplica, Replay, Serve, Service, Step
from service_life.process import Process
from totalorder.errors import EventsLost
from totalorder.kafka.transport import Partition


class Replicas:
    """The replicas of one service and their operator. They share a dead-letter topic, and run one at a time."""

    def __init__(self, domain: LifeDomain, service: Service, log: Callable[[str], object]) -> None:
        self._domain, self._log = domain, log
        self._lives = {domain.replica.id: Life(domain, service, log)}
        self._replayed: set[int] = set()
        self._has_expired = False
        self._ids = 0

    @property
    def _life(self) -> Life:
        return self._lives[self._domain.replica.id]

    def _each(self) -> Iterator[Replica]:
        """Make each replica the current one in turn."""
        domain, current = self._domain, self._domain.replica
        for replica in domain.replicas:
            domain.replica = replica
            yield replica
        domain.replica = current

    def take(self, step: Step) -> None:
        domain = self._domain
        match step:
            case At():
                domain.replica = domain.replicas[step.replica % len(domain.replicas)]
            case NewReplica():
                self._add(step)
            case Expire():
                self._expire(step)
            case Replay():
                self._replay()
            case _:
                self._life.take(step)

    def finish(self, *, audits: bool) -> None:
        """Let all replicas catch up, and compare them. Each process publishes an event, which is not compared."""
        domain = self._domain
        count = len(domain.numbers)
        self._catch_up()
        for replica in self._each():
            self._life.finish(audits=audits and replica is domain.replicas[-1])

        first, *others = ({row for row in replica.balances() if row[0] < count} for replica in domain.replicas)
        for replica, balances in zip(domain.replicas[1:], others, strict=True):
            differing = {number for number, _ in first ^ balances}
            require(not differing, f"replicas differ: s and {replica.id}, at {domain.model.names(differing)}")

    def _catch_up(self) -> None:
        self._domain.start_job()
        for replica in self._each():
            self._log(f"  {replica.id} catches up")
            self._life.take(Serve())

    # --- new replicas -------------------------------------------------------------------------------------------------

    def _add(self, step: NewReplica) -> None:
        domain, source = self._domain, self._domain.replica
        if step.from_dump and not self._life.has_started:
            return
        service = replace(self._life.service, batch_size=step.batch_size)
        self._ids += 1
        name = f"s{self._ids}"
        initial = f"stored:{source.id}" if step.from_dump else "complete"
        model = source.model.of_new_replica(from_dump=step.from_dump)
        domain.replica = Replica(name, initial, source.database.with_name(f"{name}.db"), model)

        if step.from_dump:
            with closing(sqlite3.connect(source.database)) as old, closing(sqlite3.connect(domain.database)) as new:
                old.backup(new)
        else:
            domain.replica.create_tables()

        if self._has_expired and not step.from_dump:
            self._require_refusal(service)
            domain.replica = source
        else:
            domain.replicas.append(domain.replica)
            self._lives[name] = Life(domain, service, self._log)

    def _require_refusal(self, service: Service) -> None:
        self._domain.start_job()
        process = Process(self._domain, service, Serve(end="stop", after=1))
        process.run()
        is_refused = isinstance(process.error, EventsLost) and not process.has_started
        require(is_refused, f"a new replica starts without the history: {process.error!r}")

    def _expire(self, step: Expire) -> None:
        domain = self._domain
        domain.publish_one()
        domain.start_job()
        stamps = [("d.stamps", number) for number in range(domain.kafka.topics["d.stamps"])]
        places = [Partition(*place) for place in (PLACES if step.records == "events" else stamps)]
        ends = {at: domain.kafka.end(at) for at in places}

        self._catch_up()
        for at, end in ends.items():
            domain.kafka.trim(at, end)
        self._has_expired = True

    # --- dead letters -------------------------------------------------------------------------------------------------

    def _replay(self) -> None:
        """Replay the parked events, except those for which the manual demands a restart first."""
        domain, numbers, places, is_all = self._domain, set[int](), [], True
        for replica in self._each():
            model, parked = replica.model, domain.parked()
            chosen = parked.keys() - model.repeatable - model.pending
            is_all &= len(chosen) == len(parked)
            numbers |= chosen
            places += [f"0@{parked[number]}" for number in chosen]
            model.dead_letters -= chosen
        if not numbers:
            return

        before = len(domain.numbers)
        selection = "--all" if is_all else " ".join(places)
        domain.command(f"totalorder parked replay {DEAD_LETTERS.topic} {selection} --to-all-readers")
        copies, new = len(domain.numbers) - before, numbers - self._replayed
        require(copies == len(new), f"wrong number of replayed copies: {copies}, for {domain.model.names(new)}")
        self._replayed |= numbers

        for replica in self._each():
            left = domain.parked().keys() - replica.model.dead_letters
            require(not left, f"replayed and still parked: {domain.model.names(left)}")
