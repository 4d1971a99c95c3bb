"""A private MariaDB server for tests."""

import getpass
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import pymysql
from waiting import wait_until

_END_S = 30
_SETTINGS = (
    "--skip-networking",
    "--skip-grant-tables",  # so it needs no system tables, whose installation takes seconds
    "--character-set-server=utf8mb4",
    "--innodb-buffer-pool-size=32M",
    "--innodb-log-file-size=8M",
    "--innodb-flush-log-at-trx-commit=0",
    "--innodb-use-native-aio=0",
)


class NotFound(Exception):
    """MariaDB is not available."""


class Server:
    """Listens only on a Unix socket in `folder`, and accepts any user. It has triggers, but no stored routines."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.socket = folder / "socket"

    def start(self) -> None:
        program = shutil.which("mariadbd") or shutil.which("mariadbd", path="/usr/sbin")
        if program is None:
            raise NotFound("MariaDB is not installed")

        data = self.folder / "data"
        data.mkdir(exist_ok=True)
        places = (f"--datadir={data}", f"--socket={self.socket}", f"--tmpdir={self.folder}")
        command = [program, "--no-defaults", f"--user={getpass.getuser()}", *places, *_SETTINGS]
        with (self.folder / "log").open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log)

    def wait_until_ready(self) -> None:
        wait_until(self._responds, "MariaDB responds")

    def stop(self) -> None:
        """Shut down, and drop all connections."""
        self._process.terminate()
        self._process.wait(_END_S)

    def connect(self, database: str | None = None) -> pymysql.Connection:
        """Open a connection in autocommit mode."""
        return pymysql.connect(unix_socket=str(self.socket), user="test", database=database, autocommit=True)

    def new_database(self) -> str:
        """Create an empty database, and return its SQLAlchemy URL."""
        name = f"test_{uuid4().hex}"
        with self.connect() as connection:
            connection.query(f"CREATE DATABASE {name}")
        return f"mariadb+pymysql://test@/{name}?unix_socket={self.socket}"

    def _responds(self) -> bool:
        assert self._process.poll() is None, (self.folder / "log").read_text()
        if not self.socket.exists():
            return False
        try:
            self.connect().close()
        except pymysql.OperationalError:
            return False
        return True


@contextmanager
def mariadb_server() -> Iterator[Server]:
    """Run a server. Raises NotFound."""
    with tempfile.TemporaryDirectory(prefix="maria", ignore_cleanup_errors=True) as made:
        server = Server(Path(made))
        server.start()
        try:
            server.wait_until_ready()
            yield server
        finally:
            server.stop()
