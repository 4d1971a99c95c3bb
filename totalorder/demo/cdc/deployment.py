"""Runs a source database, its connector, a sequencer job and replicas on this machine."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any

from totalorder.demo.cdc.connect import Connect
from totalorder.demo.cdc.postgres import TIMEOUT_S, Postgres
from totalorder.demo.sequencer import start_sequencer
from totalorder.local.processes import Process, Processes

SOURCE = "source"
"""The name of the source database."""
APPLIER_READY = "Replicating"


class Deployment:
    """The processes of one run. `deployed` creates it. `name` is both the topic prefix and the domain."""

    def __init__(self, processes: Processes, postgres: Postgres, servers: str, name: str, **connector: Any) -> None:
        self.processes, self.postgres, self.servers, self.name = processes, postgres, servers, name
        self.connect = Connect(processes, postgres, servers, database=SOURCE, prefix=name, **connector)
        self._numbers = count()

    def start_job(self, topics: Iterable[str], *, trigger_ms: int = 1000) -> Process:
        """Starts the sequencer job, and waits until it is ready."""
        flags = ("--stamps-partitions=1", f"--trigger-ms={trigger_ms}", "--master=local[1]")
        return start_sequencer(self.processes, self.servers, self.name, topics, *flags)

    def start_applier(self, id: str, *flags: object, url: str | None = None) -> Process:  # noqa: A002
        """Starts `totalorder cdc apply`, without waiting. By default, its target is the database named `id`."""
        target = url or self.postgres.url(id).replace(f":{self.postgres.password}@", "@")
        words = ("--prefix", self.name, "--id", id, "--to", target, "--start-timeout", TIMEOUT_S, *flags)
        command = [sys.executable, "-m", "totalorder.cli", "cdc", "apply", "--domain", self.name, "-b", self.servers]
        name, environment = f"apply-{id}-{next(self._numbers)}", {"PGPASSWORD": self.postgres.password}
        return self.processes.start_program(name, *command, *words, environment=environment)

    def until(self, done: Callable[[], object], what: str) -> None:
        """Waits until `done()` is true. Raises Error if that takes too long, or if a process exits."""
        self.processes.until(lambda: bool(done()), what=what, timeout_s=TIMEOUT_S)

    def until_equal(self, query: str, *replicas: str) -> None:
        """Waits until a query has the result in each replica that it has in the source now."""
        wanted = self.postgres.sql(SOURCE, query)
        for replica in replicas:
            with self.postgres.connect(replica) as connection:
                self.until(
                    lambda: connection.execute(query.encode()).fetchall() == wanted, f"Catching up in {replica!r}"
                )


@contextmanager
def deployed(servers: str, name: str, **connector: Any) -> Iterator[Deployment]:
    """Starts PostgreSQL. `connector` has arguments for Connect."""
    with Processes("totalorder.demo.cdc.worker") as processes, Postgres(processes) as postgres:
        yield Deployment(processes, postgres, servers, name, **connector)
