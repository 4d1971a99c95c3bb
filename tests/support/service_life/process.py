"""One process of the service: a real Subscriber or AsyncSubscriber, its handler, and the way in which it ends.

A kill cannot stop threads. So from a kill on, Kafka refuses the process, and its later changes to the database are
undone when its threads have ended.
"""

import asyncio
import json
import sqlite3
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress

import sqlalchemy
from waiting import BOUND_S

import totalorder as to
from service_life.domain import DEAD_LETTERS, POSITION_TOPIC, LifeDomain, SharedTransport
from service_life.model import Effect, Observed, Violation, require
from service_life.plan import DRAWN, OF_RUN, Serve, Service
from totalorder.errors import BrokerUnavailable, Error
from totalorder.testing.kafka import SimCrash

_STALL_S, _STALL_CPU_S = 90.0, 2.0
"""A process has stalled if it calls no handler for both times. Simulated time passes while a thread awaits the CPU."""
_INSERT = "INSERT INTO effects VALUES (?, ?)"
_BOOK = """
INSERT INTO ledger SELECT :number, :key,
    (31 * coalesce((SELECT balance FROM ledger WHERE key = :key ORDER BY rowid DESC LIMIT 1), 0) + :number) % 1000003
"""
_NOT_MIGRATED = {"no table": "SELECT number FROM added", "no column": "SELECT added FROM ledger"}


class BadEvent(Exception):
    """The handler rejects an event."""


class _Client(SharedTransport):
    def __init__(self, process: "Process") -> None:
        super().__init__(process.domain)
        self._process, self.on_poll = process, process.on_poll

    def _is_killed(self) -> bool:
        return self._process.dies_in_request()

    def send(self, partition, *arguments, **options):
        with self.domain.lock:
            if self._process.is_killed and threading.current_thread().name.startswith("totalorder-standby"):
                raise BrokerUnavailable("killed")
            if self._process.is_killed:
                raise SimCrash
            self._process.writes[partition.topic] += 1
            return super().send(partition, *arguments, **options)


class Process:
    """Call `run` once, and then read the attributes.

    Attributes:
        error: The error that ended it, other than a kill.
        fatal: The event that killed it.
        writes: Its writes to Kafka, by topic.
        is_stalled: Whether it had to be stopped although events were pending.
        has_rolled_back: Whether the database has ended a transaction under the handler.
    """

    def __init__(self, domain: LifeDomain, service: Service, step: Serve) -> None:
        self.domain, self._model, self._service, self._step = domain, domain.model, service, step
        self.error: Exception | None = None
        self.fatal: int | None = None
        self.writes: Counter[str] = Counter()
        self.is_killed = self.is_stalled = self.has_started = self.has_rolled_back = False
        self.calls = 0

        self._subscriber = None
        self._effects: list[Effect] = []
        self._attempted: set[int] = set()
        self._handled: set[int] = set()
        self._requests, self._load, self._toggles_job = 0, step.load, step.toggles_job
        self._is_stopping = self._is_draining = False
        self._called_at = domain.now, time.process_time()
        self._first_letter = domain.kafka.end(DEAD_LETTERS)
        self._at_kill = sqlite3.connect(":memory:", check_same_thread=False)

    def run(self) -> Observed:
        domain, others = self.domain, set(threading.enumerate())
        domain.connect, had_job = lambda: _Client(self), domain.running
        try:
            with ExitStack() as self._resources:
                asyncio.run(self._serve_async()) if self._service.is_async else self._serve()
        except SimCrash:
            assert self.is_killed
        except (Error, BadEvent) as error:
            self.error = None if self.is_killed else error
        finally:
            self._await_threads(others)
            domain.connect, domain.groups.failure = domain.transport, None

        with closing(self._at_kill), closing(sqlite3.connect(domain.database)) as database:
            if self.is_killed:
                self._at_kill.backup(database)
        return Observed(
            effects=domain.take_effects() if self._service.positions else self._effects,
            parked=self._parked(),
            dead_letters=set(domain.parked()),
            is_live=self._service.live,
            is_concurrent=self._service.concurrency is not None,
            is_killed=self.is_killed,
            is_drained=self._is_draining and not self.is_killed and self.error is None,
            has_stamps=had_job and domain.running,
        )

    def _await_threads(self, others: set[threading.Thread]) -> None:
        for thread in set(threading.enumerate()) - others:
            thread.join(BOUND_S)
            require(not thread.is_alive(), f"a thread outlives its subscriber: {thread.name}")

    def _parked(self) -> set[int]:
        return {number for number, offset in self.domain.dead_letters(self._first_letter) if offset is not None}

    # --- the program --------------------------------------------------------------------------------------------------

    def _settings(self) -> dict[str, object]:
        service, domain = self._service, self.domain
        settings = {name: getattr(service, name) for name in DRAWN if name not in OF_RUN}
        settings |= domain.settings(domain.replica.id, _Client(self))
        settings |= {"initial": domain.replica.initial, "positions": self._store()}
        settings["topics"] = None if service.pattern else ["a", "b"]
        if service.standby:  # it opens its own clients
            return settings | {"transport": None}
        return settings | {"live_transport": _Client(self) if service.live else None}

    def _store(self):
        if self._service.positions == "SqlAlchemyPositions":
            self._engine = sqlalchemy.create_engine(f"sqlite:///{self.domain.database}")
            self._resources.callback(self._engine.dispose)
            return to.SqlAlchemyPositions(self._engine)
        if self._service.positions == "KafkaPositions":
            self._positions = self._resources.enter_context(to.KafkaPositions(POSITION_TOPIC))
            return self._positions
        return self._service.positions and to.SqlitePositions(self.domain.database)

    def _run_options(self) -> dict[str, object]:
        options = {name: getattr(self._service, name) for name in OF_RUN}
        if self._service.concurrency is not None:
            options["keys"] = lambda event: [event.key]
        return options | {"retry": to.Retry(times=2) if self._service.retry else None, "signals": False}

    def _serve(self) -> None:
        with to.Subscriber(**self._settings()) as subscriber:
            self._note_start(subscriber)
            if self._service.loop == "run":
                subscriber.run(self._handle, **self._run_options())
                return
            while not subscriber.stopped:
                taken = subscriber.poll(1) if self._service.loop == "poll" else subscriber.poll_batch(7, 1)
                if taken:
                    with self._applying(taken) as connection:
                        subscriber.ack(taken, within=connection)

    async def _serve_async(self) -> None:
        async def handle(event, connection=None):
            for _ in range(event.offset % 3):  # so that concurrent handlers overtake each other
                await asyncio.sleep(0)
            self._handle(event, connection)

        async with to.AsyncSubscriber(**self._settings()) as subscriber:
            self._note_start(subscriber)
            if self._service.loop == "run":
                await subscriber.run(handle, **self._run_options())
                return
            while not subscriber.stopped:
                taken = await (subscriber.poll(1) if self._service.loop == "poll" else subscriber.poll_batch(7, 1))
                if taken:
                    with self._applying(taken) as connection:
                        await subscriber.ack(taken, within=connection)

    def _note_start(self, subscriber) -> None:
        self._called_at = self.domain.now, time.process_time()
        self._subscriber, self.has_started = subscriber, True

    @contextmanager
    def _applying(self, taken):
        """Handle an event or a batch in the program's own transaction."""
        with ExitStack() as stack:
            connection = None
            if self._service.positions == "SqlAlchemyPositions":
                connection = stack.enter_context(self._engine.begin())
            elif self._service.positions == "KafkaPositions":
                connection = stack.enter_context(self._positions.transaction())
            elif self._service.positions == "SqlitePositions":
                connection = stack.enter_context(closing(sqlite3.connect(self.domain.database)))
                stack.enter_context(connection)
            for event in [taken] if self._service.loop == "poll" else taken:
                self._handle(event, connection)
            yield connection

    def _handle(self, event, connection=None) -> None:
        number = self.domain.number_of(event)
        effect, fault = Effect(number, event.tag == "redelivered"), self._model.faults.get(number)
        if hasattr(connection, "produce"):  # before any failure, which must roll it back
            connection.produce("effects", json.dumps(effect))
        elif connection is not None:
            self._write(getattr(connection, "exec_driver_sql", connection.execute), effect, fault)

        with self.domain.lock:
            self._called_at = self.domain.now, time.process_time()
            self.calls += 1
            is_first = number not in self._attempted
            self._attempted.add(number)
            if fault == "kills" and not self.is_killed:
                self.fatal = number
                self._kill()
            if self.is_killed:
                raise SimCrash
            if fault == "fails" or (fault == "fails once" and is_first):
                raise BadEvent(number)
            if fault == "locked once" and is_first and self._service.positions and self._service.loop == "run":
                _raise_locked()

            self._effects.append(effect)
            self._handled.add(number)
            if self._step.end == "stop" and self.calls >= self._step.after:
                self._stop()
            elif self._step.end == "kill in handler" and self.calls >= self._step.after:
                self._kill()
                raise SimCrash

    def _write(self, execute, effect: Effect, fault: str | None) -> None:
        """Write before and after the database's fault. Neither write may outlast a rollback."""
        execute(_INSERT, tuple(effect))
        if fault == "rolls back" and self._trips(effect.number, most=2):
            self.has_rolled_back = True
            with suppress(sqlite3.IntegrityError, sqlalchemy.exc.IntegrityError):
                execute("INSERT INTO forbidden VALUES (1)")
        if fault in _NOT_MIGRATED and self._trips(effect.number, most=5):
            execute(_NOT_MIGRATED[fault])
        execute(_BOOK, {"number": effect.number, "key": self._model.events[effect.number].key})

    def _trips(self, number: int, *, most: int) -> bool:
        """Count an attempt, and return whether the event's fault is still there at this replica."""
        domain = self.domain
        with domain.lock:
            self._called_at = domain.now, time.process_time()
            domain.replica.trips[number] += 1
            return domain.replica.trips[number] <= (number + domain.replicas.index(domain.replica)) % (most + 1)

    # --- what happens around it, under the domain's lock --------------------------------------------------------------

    def dies_in_request(self) -> bool:
        self._requests += 1
        if self._step.end == "kill in request" and self._requests == self._step.after and not self.is_killed:
            self._kill()
        return self.is_killed

    def _kill(self) -> None:
        self.is_killed = True
        self.domain.groups.failure = BrokerUnavailable("killed")
        with closing(sqlite3.connect(self.domain.database, timeout=BOUND_S)) as database:
            database.backup(self._at_kill)

    def _stop(self, *, drain: bool = False) -> None:
        self._is_stopping, self._is_draining = True, drain
        self._subscriber.stop(drain=drain)

    def on_poll(self, timeout_s: float) -> None:
        domain = self.domain
        domain.tick(timeout_s)
        if self._subscriber is None:
            return

        if self._is_quiet(2):
            raise Violation("the process does not stop")
        if self._is_stopping:
            return
        if self._service.group_id and domain.rng.random() < 0.1:
            self._commit_to_group()

        if self._load:
            self._publish()
        elif not self._model.pending - self._handled - self._parked():
            self._stop(drain=True)
        elif not domain.running and self._needs_job and domain.now > self._called_at[0] + 3:
            domain.start_job()
        elif self._is_quiet(1):
            self.is_stalled = True
            self._stop()

    @property
    def _needs_job(self) -> bool:
        return not self._service.live or self._service.max_unconfirmed is not None

    def _is_quiet(self, times: int) -> bool:
        now, cpu = self._called_at
        return self.domain.now > now + times * _STALL_S and time.process_time() > cpu + times * _STALL_CPU_S

    def _publish(self) -> None:
        self._load -= 1
        self.domain.publish_one()
        if self._toggles_job and self._load <= self._step.load // 2:
            self._toggles_job, self.domain.running = False, not self.domain.running

    def _commit_to_group(self) -> None:
        """Do what the committer's thread does every five seconds."""
        blocking = self._subscriber._started if self._service.is_async else self._subscriber
        if (committer := blocking._source._commits) is not None:
            committer._attempt(commits=True)


def _raise_locked() -> None:
    """Fail as SQLite does. `run` must retry that even without `retry`, and must not park the event."""
    error = sqlite3.OperationalError("database is locked")
    error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_BUSY, "SQLITE_BUSY"
    raise error
