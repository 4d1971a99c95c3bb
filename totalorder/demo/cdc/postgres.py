"""A temporary PostgreSQL server with logical decoding. It listens on loopback and has a random password."""

import os
import pwd
import secrets
import shutil
import signal
import subprocess
from itertools import count
from pathlib import Path
from typing import Any, Self

import psycopg

from totalorder.errors import EnvironmentProblem, Error
from totalorder.local.broker import HOST, free_port
from totalorder.local.processes import Process, Processes

USER = "postgres"
TIMEOUT_S = 600.0
_DEBIAN = Path("/usr/lib/postgresql")
_SETTINGS: tuple[str, ...] = (
    "wal_level=logical",
    "fsync=off",
    "max_replication_slots=32",
    "unix_socket_directories=",
    "timezone=UTC",
)
_SETTINGS += ("track_commit_timestamp=on",)


def find_programs() -> Path:
    """Returns the directory of PostgreSQL's programs. Raises EnvironmentProblem if they are not installed."""
    on_path = [Path(found).resolve()] if (found := shutil.which("initdb")) else []
    for initdb in (*on_path, *sorted(_DEBIAN.glob("*/bin/initdb"), key=lambda path: -float(path.parts[-3]))):
        if initdb.with_name("pgbench").exists():
            return initdb.parent
    raise EnvironmentProblem(
        "PostgreSQL is not installed: initdb and pgbench were not found",
        remedy="Install it (Debian, Ubuntu: apt-get install postgresql; Fedora: dnf install postgresql-server "
        "postgresql-contrib; macOS: brew install postgresql), and put its programs on PATH",
    )


class Postgres:
    """Runs for the duration of a `with` block. `settings`, such as "fsync=on", replace those of the demo."""

    def __init__(self, processes: Processes, *settings: str) -> None:
        self._settings = (*_SETTINGS, *settings)
        self._processes, self._programs, self._numbers = processes, find_programs(), count()
        self.port, self.password = free_port(), secrets.token_hex(16)

    def __enter__(self) -> Self:
        folder = self._processes.folder / "postgres"
        folder.mkdir(mode=0o700)
        (folder / "password").write_text(self.password, encoding="utf-8")
        user: tuple[Any, ...] = ()
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            user = pwd.getpwnam("nobody")[2:4]
            self._processes.folder.chmod(0o711)
            for path in (folder, folder / "password"):
                os.chown(path, *user)
        data = folder / "data"
        options = [
            "-N",
            "-A",
            "scram-sha-256",
            "-U",
            USER,
            "--pwfile",
            folder / "password",
            "-E",
            "UTF8",
            "--no-locale",
        ]
        self._processes.dismiss([self._start("initdb", [*options, data], user)], timeout_s=TIMEOUT_S)
        settings = [word for setting in self._settings for word in ("-c", setting)]
        self._server = self._start("postgres", ["-D", data, "-h", HOST, "-p", self.port, *settings], user)
        ready = [str(self._programs / "pg_isready"), "-q", "-h", HOST, "-p", str(self.port), "-U", USER]
        self._processes.until(
            lambda: subprocess.run(ready, check=False).returncode == 0, what="Starting PostgreSQL", timeout_s=TIMEOUT_S
        )
        return self

    def __exit__(self, *_: object) -> None:
        if self._server.code is None:
            os.kill(self._server.pid, signal.SIGQUIT)  # Unlike SIGKILL, this frees the shared memory.
            self._server.wait(TIMEOUT_S)
        self._processes.crash(self._server)

    def _start(self, name: str, words: list[Any], user: tuple[Any, ...] = ()) -> Process:
        program, environment = self._programs / name, {"PGPASSWORD": self.password}
        return self._processes.start_program(
            f"{name}-{next(self._numbers)}", program, *words, user=user, environment=environment
        )

    def url(self, database: str) -> str:
        """Returns the URL of a database, with the password."""
        return f"postgresql://{USER}:{self.password}@{HOST}:{self.port}/{database}"

    def connect(self, database: str) -> psycopg.Connection[Any]:
        """Opens a connection in autocommit mode."""
        return psycopg.connect(self.url(database), autocommit=True)

    def sql(self, database: str, text: str) -> list[tuple[Any, ...]]:
        """Runs statements in one transaction, and returns the rows of the first."""
        with self.connect(database) as connection:
            result = connection.execute(text.encode())
            return [] if result.description is None else result.fetchall()  # A result may have no columns.

    def create(self, database: str, schema: str = "", template: str = "template1") -> None:
        """Creates a database, and runs the statements of `schema` in it."""
        self.sql("postgres", f"CREATE DATABASE {database} TEMPLATE {template}")
        if schema:
            self.sql(database, schema)

    def start_pgbench(self, database: str, *words: object) -> Process:
        """Starts pgbench. Pass the process to `finish`, or to `Processes.crash`."""
        return self._start("pgbench", ["-h", HOST, "-p", self.port, "-U", USER, *words, database])

    def finish(self, pgbench: Process) -> str:
        """Waits for pgbench and returns its output. Raises Error if it fails."""
        self._processes.dismiss([pgbench], timeout_s=TIMEOUT_S)
        if "error" in (output := pgbench.log_text()):
            raise Error(f"pgbench failed:\n{pgbench.log_tail()}")
        return output
