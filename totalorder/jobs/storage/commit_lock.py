"""Lets processes take turns at committing to Delta tables on storage where two commits could overwrite each other.

Delta needs to create a log file only if it does not exist. On S3 and on a local disk, it first checks and then writes,
and only the threads of one JVM exclude each other. A second process can then replace a commit and lose its rows.
"""

import contextlib
import errno
import fcntl
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

import structlog

from totalorder.jobs.storage.files import FileStore

LOCK_FILE = "commit.lock"
TICKETS = "_commit_lock"
"""The directory with a ticket for each process that holds the lock or is next in line."""
RENEWAL_S = 5.0
EXPIRY_S = 60.0
"""A ticket that a waiting process has seen unchanged for this long belongs to a dead process."""
_POLL_S = 0.2
_ATOMIC_SCHEMES = ("hdfs", "viewfs", "abfs", "abfss", "adl", "wasb", "wasbs", "gs")
"""The file systems on which Delta itself excludes a second writer."""


class CommitLock(Protocol):
    """A lock on all tables under one root."""

    def held(self, waiting: Callable[[], None]) -> contextlib.AbstractContextManager[None]:
        """Holds the lock during the block. While another process has it, `waiting` is called often and may raise."""


def commit_lock(store: FileStore, scheme: str, path: str) -> CommitLock:
    """Returns the lock that suits a root, given its file system's scheme and its path in that file system."""
    if scheme == "file":
        return FileLock(Path(path) / LOCK_FILE)
    return NoLock() if scheme in _ATOMIC_SCHEMES else TicketLock(store)


class NoLock:
    """The `CommitLock` of a file system that needs none."""

    def held(self, waiting: Callable[[], None]) -> contextlib.AbstractContextManager[None]:  # noqa: ARG002
        return contextlib.nullcontext()


class FileLock:
    """A `CommitLock` on a local disk. It excludes other processes only, and ends with the process that holds it."""

    def __init__(self, path: Path) -> None:
        self._path = path

    @contextlib.contextmanager
    def held(self, waiting: Callable[[], None]) -> Iterator[None]:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("a") as file:
            # Byte 1 is the lock. Byte 0 is held while waiting for it, so that its holder cannot take it twice in a row.
            for byte in (0, 1):
                while not _try(file.fileno(), byte):
                    waiting()
                    time.sleep(_POLL_S)
            fcntl.lockf(file, fcntl.LOCK_UN, 1, 0)
            yield


def _try(fd: int, byte: int) -> bool:
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EAGAIN):
            raise
        return False
    return True


class TicketLock:
    """A `CommitLock` on an object store. It needs only that a listing shows every finished write.

    A process writes a ticket, and holds the lock if a later listing shows no other ticket. Of two processes, the one
    that lists last sees both tickets, so they cannot both hold it. If there are several tickets, all but the oldest are
    withdrawn. Clocks therefore decide only who is next.

    A process rewrites its ticket regularly, and others remove a ticket that stays unchanged. A holder that is paused
    for longer than `expiry_s` loses the lock, and nothing can stop a commit that it had already started.
    """

    def __init__(
        self, store: FileStore, *, renewal_s: float = RENEWAL_S, expiry_s: float = EXPIRY_S, poll_s: float = _POLL_S
    ) -> None:
        self._store, self._renewal_s, self._expiry_s, self._poll_s = store, renewal_s, expiry_s, poll_s

    @contextlib.contextmanager
    def held(self, waiting: Callable[[], None]) -> Iterator[None]:
        name, released = f"{time.time_ns():020d}-{uuid.uuid4().hex}", threading.Event()
        renewer = threading.Thread(target=self._renew, args=(name, released), name="totalorder-ticket", daemon=True)
        try:
            self._acquire(name, waiting)
            renewer.start()
            yield
        finally:
            released.set()
            if renewer.is_alive():
                renewer.join()
            with contextlib.suppress(Exception):  # The ticket expires, and an error must not hide that of the block.
                self._store.remove(f"{TICKETS}/{name}")

    def _acquire(self, name: str, waiting: Callable[[], None]) -> None:
        seen: dict[str, tuple[str | None, float]] = {}
        is_next = True
        while True:
            if is_next:
                self._write(name)
            tickets = [ticket for ticket in self._store.names(TICKETS) if ticket[:1].isdecimal()]
            if tickets == [name]:
                return
            others = [ticket for ticket in tickets if ticket != name and self._is_alive(ticket, seen)]
            is_next = all(name < ticket for ticket in others)
            if not is_next and name in tickets:
                self._store.remove(f"{TICKETS}/{name}")
            if others:
                waiting()
                time.sleep(self._poll_s)

    def _is_alive(self, ticket: str, seen: dict[str, tuple[str | None, float]]) -> bool:
        """Returns whether another process's ticket still counts, and removes it if it has expired."""
        asked_s = time.monotonic()
        text = self._store.read(f"{TICKETS}/{ticket}")
        if ticket not in seen or seen[ticket][0] != text:
            seen[ticket] = text, time.monotonic()
        if asked_s - seen[ticket][1] < self._expiry_s:
            return True
        structlog.get_logger().warning("removing the commit lock of a dead process", ticket=ticket)
        self._store.remove(f"{TICKETS}/{ticket}")
        return False

    def _write(self, name: str) -> None:
        self._store.write(f"{TICKETS}/{name}", f"v1 {uuid.uuid4().hex}\n")

    def _renew(self, name: str, released: threading.Event) -> None:
        while not released.wait(self._renewal_s):
            try:
                self._write(name)
            except Exception as error:
                structlog.get_logger().warning("cannot renew the commit lock", error=type(error).__name__)
