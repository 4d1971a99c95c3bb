"""The simulated domain of one life, with the service's database and the commands of an operator."""

import io
import json
import random
import shlex
import sqlite3
import threading
import time
from collections import Counter
from contextlib import closing, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import typer
from consumer_groups.simulated import GROUP, PLACES, GroupSimulation
from sim.receipts import receipts_of

from service_life.model import Effect, Model, Published
from service_life.plan import Service, has_replicas
from service_life.state_writer import Committed, SimStateWriter
from totalorder.cli import parked
from totalorder.cli.admin import subscriptions
from totalorder.cli.shared import add_shared_options
from totalorder.kafka.builtin import live_transport, transport as builtin
from totalorder.kafka.transport import Partition
from totalorder.sinks.trace.timeline import Delivery
from totalorder.subscriber.positions import kafka as kafka_positions
from totalorder.subscriber.standby import turn
from totalorder.testing.kafka import SimTransport

DEAD_LETTERS = Partition("parked", 0)
POSITION_TOPIC = "s.position"
KEYS = "uvwxyz"
_REST_S = 0.5
_SCHEMA = """
CREATE TABLE effects (number, is_tagged);
CREATE TABLE ledger (number, key, balance);
CREATE TABLE forbidden (number);
CREATE TRIGGER refuse BEFORE INSERT ON forbidden BEGIN SELECT RAISE(ROLLBACK, 'forbidden'); END;
"""


class SharedTransport(SimTransport):
    """A client that any thread may use. The events that it publishes are known to the model."""

    def __init__(self, domain: "LifeDomain") -> None:
        super().__init__(domain.kafka, domain.rng, domain.tick, most=domain.fetched, fair=True)
        self.domain = domain

    def request(self) -> bool:
        """Count another request of this client's process, and return whether that process is killed."""
        with self.domain.lock:
            return self._is_killed()

    def poll(self, timeout_s):
        time.sleep(0)  # a real poll releases the GIL
        with self.domain.lock:
            return super().poll(timeout_s)

    def send(self, partition, key, value, **options):
        with self.domain.lock:
            if partition[:2] in PLACES:
                return self.domain.append(partition[:2], key.decode(), json.loads(value)["half"])
            return super().send(partition, key, value, **options)


@dataclass
class Replica:
    """An id of the service. `trips` counts how often each event has met a passing fault of its database."""

    id: str
    initial: str
    database: Path
    model: Model
    trips: Counter[int] = field(default_factory=Counter)

    def create_tables(self) -> None:
        with closing(sqlite3.connect(self.database)) as connection:
            connection.executescript(_SCHEMA)

    def balances(self) -> list[tuple[int, int]]:
        """Return each applied event with its key's balance after it, which depends on all of that key's history."""
        with closing(sqlite3.connect(self.database)) as connection:
            return connection.execute("SELECT number, balance FROM ledger ORDER BY number").fetchall()


class LifeDomain(GroupSimulation):
    """The service reads the topics a and b. `connect` opens the clients that the product creates itself.

    `replica` is the one that runs now. The first has the id "s".
    """

    def __init__(self, monkeypatch, seed: int, service: Service, folder: Path) -> None:
        super().__init__(monkeypatch)
        self.rng.seed(seed)
        self.draws = random.Random(seed)
        """For the events. Unlike `rng`, it does not depend on how often threads poll."""
        self.fetched = self.draws.choice([8, 100, 500])
        self.lock = threading.RLock()
        self._has_filter = service.where is not None
        self.numbers: dict[tuple[str, int, int], int] = {}

        self.kafka.create(DEAD_LETTERS.topic, 1)
        self.kafka.policies[DEAD_LETTERS.topic] = "compact"
        initial = "complete" if has_replicas(seed) else "earliest"
        self.replica = Replica("s", initial, folder / "s.db", Model(has_store=service.positions is not None))
        self.replica.create_tables()
        self.replicas = [self.replica]

        self.committed = Committed()
        self.connect = self.transport
        monkeypatch.setattr(kafka_positions, "StateWriter", self._state_writer)
        monkeypatch.setattr(builtin, "BuiltinTransport", lambda *_, **__: self.connect())
        monkeypatch.setattr(live_transport, "BuiltinLiveTransport", lambda *_, **__: self.connect())
        monkeypatch.setattr(turn, "time", SimpleNamespace(monotonic=lambda: self.now, sleep=lambda _: None))
        monkeypatch.setattr(turn, "HEARTBEAT_S", None)
        monkeypatch.setattr(turn, "is_database", lambda _: False)  # no standby calls sync()
        monkeypatch.setattr(turn, "start_forwarding", lambda *_: None)
        self._sampled = -1, 0.0
        self.tick(0.1)

    @property
    def model(self) -> Model:
        return self.replica.model

    @property
    def database(self) -> Path:
        return self.replica.database

    def transport(self):
        return SharedTransport(self)

    def tick(self, timeout_s):
        """The job would take half of a life's CPU time, so it rests while nobody writes."""
        moment, until = self._sampled
        if self.kafka.moment == moment and self.now + timeout_s < until:
            self.now += max(timeout_s, 0.001)
            self.sequencer.time_ms += max(1, round(timeout_s * 1000))
        else:
            moment = self.kafka.moment
            super().tick(timeout_s)
            self._sampled = moment, self.now + _REST_S

    def _state_writer(self, topic, *_):
        return SimStateWriter(topic, self.committed, self.connect().request)

    # --- events -------------------------------------------------------------------------------------------------------

    def publish_one(self, fault: str | None = None, *, is_wanted: bool = False) -> None:
        half = 0 if fault or is_wanted else self.draws.randrange(2)
        self.append(self.draws.choice(PLACES), self.draws.choice(KEYS), half, fault)

    def append(self, place: tuple[str, int], key: str, half: int, fault: str | None = None) -> int:
        number, offset = len(self.numbers), self.kafka.end(Partition(*place))
        self.numbers[*place, offset] = number
        event = Published(*place, offset, key, is_wanted=not (half and self._has_filter))
        for replica in self.replicas:
            replica.model.publish(event, fault)
        self.write(place[0], json.dumps({"half": half}), partition=place[1], time_ms=number + 1, key=key.encode())
        return offset

    def number_of(self, event) -> int:
        return self.numbers[event.kafka_topic, event.partition, event.offset]

    def position_before(self, number: int) -> str:
        with self.reader(live=False, until="now") as reader:
            return next(str(event.position) for event in reader if self.number_of(event) == number - 1)

    def start_job(self) -> None:
        self.running = True
        while self.sequencer.run():
            pass

    # --- what the service has left ------------------------------------------------------------------------------------

    def take_effects(self) -> list[Effect]:
        """Remove the committed effects from the database and the output topic, and return them."""
        with closing(sqlite3.connect(self.database)) as connection, connection:
            rows = connection.execute("SELECT number, is_tagged FROM effects ORDER BY rowid").fetchall()
            connection.execute("DELETE FROM effects")
        rows += map(json.loads, self.committed.values)
        self.committed.values.clear()
        return [Effect(*row) for row in rows]

    def dead_letters(self, since: int = 0) -> list[tuple[int, int | None]]:
        """Return the event of the replica's records from an offset on, with their offset or None for a tombstone."""
        found = []
        for record in self.kafka.ever(DEAD_LETTERS)[since:]:
            if record.key.startswith(b"/replayed/"):
                continue
            subscriber, topic, _, partition, offset = record.key.decode().split("/")
            if subscriber != self.replica.id:
                continue
            number = self.numbers[topic, int(partition), int(offset)]
            found.append((number, None if record.value is None else record.offset))
        return found

    def parked(self) -> dict[int, int]:
        """Return the parked events, each with the offset of its dead letter."""
        return {number: offset for number, offset in dict(self.dead_letters()).items() if offset is not None}

    def group_offsets(self) -> dict[tuple[str, int], int]:
        return {place: commit.offset for place, commit in self.groups.commits.get(GROUP, {}).items()}

    def receipts(self) -> list[tuple[int, str | None]]:
        """Return each receipt's event and outcome. Without an outcome, that is "finished" if `trace` would say so."""
        found = []
        for one in receipts_of(self.kafka, self.replica.id):
            facts = {"outcome": one.outcome, "attempts": one.attempts, "error": one.error, "inferred": one.inferred}
            traced = Delivery(subscriber=self.replica.id, process=one.nonce, time_ms=0, tag=None, **facts)
            outcome = one.outcome or ("finished" if traced.is_finished else None)
            found.append((self.numbers[one.source.topic, one.source.partition, one.offset], outcome))
        return found

    # --- commands -----------------------------------------------------------------------------------------------------

    def command(self, line: str) -> str:
        """Run a `totalorder` command, and return its output. Raises its Error."""
        program, *arguments = shlex.split(line)
        assert program == "totalorder", line
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(io.StringIO()):
            _commands().main(arguments, standalone_mode=False)
        return output.getvalue()


@cache
def _commands():
    app = typer.Typer()
    subscriptions.register(app)
    parked.register(app)
    add_shared_options(app)
    return typer.main.get_command(app)
