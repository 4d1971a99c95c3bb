"""Gives Spark's JVM a temporary directory that the next start removes if this process is killed.

Spark copies added jars and native libraries there, and removes them only when it exits gracefully. A directory is in
use for as long as its lock file is locked, which also works across containers that share a volume.
"""

import atexit
import contextlib
import fcntl
import os
import shutil
import tempfile
from pathlib import Path

_PREFIX, _LOCK = "totalorder-spark-", "in-use.lock"


class Scratch:
    """A new directory at `path`, under `parent`. A child process that inherits `fd` keeps it in use."""

    def __init__(self, parent: str) -> None:
        os.makedirs(parent, exist_ok=True)
        for other in Path(parent).glob(f"{_PREFIX}*"):
            _remove_if_abandoned(other)
        self.path = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent))
        self.fd, name = tempfile.mkstemp(dir=self.path)
        with contextlib.suppress(OSError):  # On a file system without locks, no other process removes the directory.
            fcntl.flock(self.fd, fcntl.LOCK_EX)
            os.rename(name, self.path / _LOCK)  # Others must never find it unlocked.
        self._owner: int | None = os.getpid()
        atexit.register(self.remove)

    def remove(self) -> None:
        """Removes the directory. It does nothing the second time, or in a forked process."""
        if self._owner == os.getpid():
            self._owner = None
            shutil.rmtree(self.path, ignore_errors=True)
            os.close(self.fd)


def _remove_if_abandoned(directory: Path) -> None:
    with contextlib.suppress(OSError):
        if directory.lstat().st_uid == os.getuid():
            with open(directory / _LOCK, "r+b") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(directory, ignore_errors=True)
