"""Gives each trial an empty store, and compares what the trial leaves there with a replay."""

import sqlite3
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import cached_property
from itertools import count

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.topics import create_topics
from totalorder.bench.harness.worker import Worker
from totalorder.bench.services import delay
from totalorder.bench.services.task import HEAD, Service
from totalorder.bench.services.transfers import ACCOUNTS, Account, replay
from totalorder.demo.cdc.postgres import Postgres
from totalorder.errors import Error

_TIMEOUT_S, _POLL_S = 600.0, 0.05
_DEFAULT_DURABILITY = ("fsync=on", "wal_level=replica")
_SCHEMA = """
CREATE TABLE accounts (id integer PRIMARY KEY, balance bigint, last_event bigint);
WITH RECURSIVE ids(id) AS (SELECT 0 UNION ALL SELECT id + 1 FROM ids WHERE id + 1 < {accounts})
INSERT INTO accounts SELECT id, 0, -1 FROM ids;
CREATE TABLE offsets (topic text PRIMARY KEY, next_offset bigint);
INSERT INTO offsets VALUES {offsets};
ANALYZE accounts;
"""
_ACCOUNTS = "SELECT id, balance, last_event FROM accounts ORDER BY id"
_COMMITS = """
SELECT last_event, extract(epoch FROM min(pg_xact_commit_timestamp(xmin)))::float8
FROM accounts WHERE last_event >= 0 GROUP BY last_event
"""


class Stores:
    """PostgreSQL and its proxy start when a trial first needs them, and end with the stack."""

    def __init__(self, stack: ExitStack, deployment: Deployment) -> None:
        self._stack, self._deployment, self._numbers = stack, deployment, count()
        offsets = ", ".join(f"('{topic}', 0)" for topic in deployment.topics)
        self._schema = _SCHEMA.format(accounts=ACCOUNTS, offsets=offsets)

    @cached_property
    def postgres(self) -> Postgres:
        """The server."""
        return self._stack.enter_context(Postgres(self._deployment.processes, *_DEFAULT_DURABILITY))

    @cached_property
    def _distant_port(self) -> int:
        proxy = self._stack.enter_context(Worker(delay.relay, self.postgres.port))
        return int(proxy.receive("Starting the database's proxy", _TIMEOUT_S))

    def create_database(self, schema: str = "", template: str = "template1") -> str:
        """Returns the SQLAlchemy URL of a new PostgreSQL database."""
        name = f"trial_{next(self._numbers)}"
        self.postgres.create(name, schema, template)
        self.postgres.sql(name, "CHECKPOINT")  # Otherwise one may start in the trial.
        return self.postgres.url(name).replace("postgresql:", "postgresql+psycopg:")

    def create(self, service: Service) -> str:
        """Returns the address of a new store for the service."""
        if service.store == "postgresql":
            url = self.create_database(self._schema)
            return url.replace(f":{self.postgres.port}/", f":{self._distant_port}/") if service.is_distant else url
        if service.store == "sqlite":
            path = self._deployment.processes.folder / f"trial_{next(self._numbers)}.db"
            with closing(sqlite3.connect(path)) as connection:
                connection.executescript(self._schema)
            return str(path)
        if service.store == "kafka":
            create_topics(self._deployment.servers, [topic := f"output-{next(self._numbers)}"])
            return topic
        return ""

    def check(self, service: Service, address: str, numbers: Sequence[int]) -> None:
        """Raises Error unless the store has the effects of exactly these events, in this order."""
        if service.store == "kafka":
            is_equal = self._output(address) == list(numbers)
        else:
            is_equal = service.store is None or self.accounts(service, address) == replay(numbers)
        if not is_equal:
            raise Error(f"The store of {service.name} differs from a replay", remedy="Please report this as a bug")

    def accounts(self, service: Service, address: str) -> list[Account]:
        """Returns the table of a database."""
        if service.store == "postgresql":
            return self.postgres.sql(database_of(address), _ACCOUNTS)
        with closing(sqlite3.connect(address)) as connection:
            return connection.execute(_ACCOUNTS).fetchall()

    def commit_times(self, address: str) -> dict[int, float]:
        """Returns PostgreSQL's commit time of each event that was the last to change an account."""
        return dict(self.postgres.sql(database_of(address), _COMMITS))

    def _output(self, topic: str) -> list[int]:
        """Returns the numbers in the committed records."""
        from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

        numbers: list[int] = []
        settings = {"bootstrap.servers": self._deployment.servers, "group.id": "check", "enable.partition.eof": True}
        with closing(Consumer(settings | {"enable.auto.commit": False, "queued.min.messages": 10**7})) as consumer:
            consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])

            def is_at_end() -> bool:
                records = consumer.consume(10_000, _POLL_S)
                numbers.extend(HEAD.unpack_from(record.value() or b"")[1] for record in records if not record.error())
                return any(record.error() for record in records)

            wait_until(is_at_end, f"Reading {topic}", _TIMEOUT_S, every_s=0)
        return numbers


def database_of(url: str) -> str:
    """Returns the name of the database in a URL."""
    return url.rpartition("/")[2]
