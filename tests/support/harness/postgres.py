"""A private PostgreSQL server for tests, and a PgBouncer in front of it."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from waiting import wait_until

_DEBIAN = Path("/usr/lib/postgresql")
_END_S = 30
_USER = "nobody" if os.geteuid() == 0 else None  # both servers refuse to run as root
BOUNCER_PORT = 6432


class NotFound(Exception):
    """PostgreSQL is not available. The message says what is missing."""


def _programs() -> Path:
    """Return the directory with the newest initdb and postgres."""
    found = shutil.which("initdb")
    if found is not None:
        return Path(found).resolve().parent
    folders = sorted(_DEBIAN.glob("*/bin/initdb"), key=lambda path: float(path.parts[-3]))
    if not folders:
        raise NotFound("PostgreSQL is not installed")
    return folders[-1].parent


class Server:
    """Listens only on a Unix socket in `folder`, with the superuser `test`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def start(self) -> None:
        command = [_programs() / "postgres", "-D", self.folder / "data", "-k", self.folder]
        self._process = _launch([*command, "-c", "listen_addresses=", "-c", "fsync=off"], self.folder)
        ready = [_programs() / "pg_isready", "-q", "-h", self.folder]
        wait_until(lambda: subprocess.run(ready, check=False).returncode == 0, "PostgreSQL answers")

    def stop(self) -> None:
        """Shut down, and drop all connections."""
        self._process.send_signal(signal.SIGINT)
        self._process.wait(_END_S)


def _launch(command: list, folder: Path) -> subprocess.Popen:
    with (folder / "log").open("ab") as log:
        return subprocess.Popen(command, stdout=log, stderr=log, user=_USER, cwd=folder)


@contextmanager
def postgres_server() -> Iterator[Server]:
    """Run a server. Raises NotFound."""
    with tempfile.TemporaryDirectory(prefix="pg", ignore_cleanup_errors=True) as made:
        folder = Path(made)
        if _USER is not None:
            shutil.chown(folder, _USER)
        command = [_programs() / "initdb", "-D", folder / "data", "-U", "test", "-A", "trust", "-E", "UTF8"]
        subprocess.run([*command, "--no-sync"], check=True, capture_output=True, user=_USER, cwd=folder)
        server = Server(folder)
        try:
            server.start()
            yield server
        finally:
            server.stop()


@contextmanager
def postgres() -> Iterator[Path]:
    """Run a server, and yield the folder of its socket. Raises NotFound."""
    with postgres_server() as server:
        yield server.folder


@contextmanager
def pgbouncer(folder: Path, connections: int) -> Iterator[None]:
    """Run PgBouncer in transaction mode. Its socket is in the server's folder, with BOUNCER_PORT. Raises NotFound."""
    program = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
    if program is None:
        raise NotFound("PgBouncer is not installed")
    settings = folder / "pgbouncer.ini"
    settings.write_text(f"""
[databases]
* = host={folder} user=test
[pgbouncer]
unix_socket_dir = {folder}
listen_port = {BOUNCER_PORT}
auth_type = any
pool_mode = transaction
default_pool_size = {connections}
server_login_retry = 0
""")
    settings.chmod(0o644)
    socket = folder / f".s.PGSQL.{BOUNCER_PORT}"
    socket.unlink(missing_ok=True)
    process = _launch([program, settings], folder)
    try:
        wait_until(socket.exists, "PgBouncer listens")
        yield
    finally:
        process.kill()
        process.wait(_END_S)
