"""Lets only one job at a time use a local checkpoint."""

import fcntl
import os
from pathlib import Path
from time import monotonic, sleep
from typing import Self

from totalorder.errors import StateError

LOCK = "lock"
_LOCK_POLL_S = 0.1


class CheckpointLock:
    """An exclusive operating system lock on a local checkpoint, held while the job runs.

    The lock belongs to the open file, so a JVM that inherits `fd` keeps it even if Python is killed first. A second job
    therefore cannot start while the first job's JVM can still write. The file contains the holder's process id and is
    never deleted. Its existence alone does not mean that the checkpoint is locked.
    """

    def __init__(self, directory: Path, wait_s: float, in_use: StateError | None = None) -> None:
        """Takes the lock, or raises StateError (`in_use`) if a job holds it. Waits up to `wait_s` for a killed job."""
        directory.mkdir(parents=True, exist_ok=True)
        self.fd = os.open(directory / LOCK, os.O_RDWR | os.O_CREAT, 0o644)
        try:
            self._take(directory, wait_s, in_use)
            os.ftruncate(self.fd, 0)
            os.pwrite(self.fd, str(os.getpid()).encode(), 0)
        except BaseException:
            self.release()
            raise

    def _take(self, directory: Path, wait_s: float, in_use: StateError | None) -> None:
        deadline = monotonic() + wait_s
        while not self._try():
            holder = os.pread(self.fd, 20, 0).decode(errors="replace").strip()
            if _alive(holder) or monotonic() > deadline:
                raise in_use or StateError(
                    f"Checkpoint is in use by another sequencer: {directory} (process {holder or 'unknown'})",
                    remedy="Stop that sequencer first. Two drivers on one checkpoint would write conflicting stamps",
                )
            sleep(_LOCK_POLL_S)

    def _try(self) -> bool:
        try:
            fcntl.flock(self.fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def release(self) -> None:
        """Releases the lock. A JVM that inherited it keeps it until it exits."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def _alive(pid: str) -> bool:
    if not pid.isdecimal():
        return False
    try:
        os.kill(int(pid), 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
