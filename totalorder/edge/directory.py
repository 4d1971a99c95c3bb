"""A member's directory, which holds the journal, a lock and the status file."""

import contextlib
import fcntl
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from totalorder.errors import StateError, StoreUnavailable

JOURNAL = "journal.db"
STATUS_VERSION = 1
_LOCK = "lock"
_STATUS = "status.json"


def _try_lock(file: IO[bytes], mode: int) -> bool:
    try:
        fcntl.flock(file, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Create the directory if necessary, and keep other members out of it.

    Raises:
        StoreUnavailable: The directory cannot be written, or another member uses it.
    """
    with contextlib.ExitStack() as stack:
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            file = stack.enter_context((directory / _LOCK).open("ab"))
            for _ in range(10):  # `read_status` takes the lock for a moment.
                if _try_lock(file, fcntl.LOCK_EX):
                    break
                time.sleep(0.03)
            else:
                raise StoreUnavailable(
                    f"Directory is in use: another member is running in {directory}",
                    remedy="Give each member a directory of its own.",
                )
        except OSError as error:
            raise StoreUnavailable(
                f"Cannot use the directory: {directory}: {error.strerror}",
                remedy="Name a writable directory on a local disk.",
            ) from error
        yield


def write_status(directory: Path, status: dict[str, Any]) -> None:
    """Replace the status file. A failure is ignored, because the member works without the file."""
    with contextlib.suppress(OSError):
        temporary = directory / f"{_STATUS}.new"
        temporary.write_text(json.dumps(status) + "\n", encoding="ascii")
        temporary.replace(directory / _STATUS)


def read_status(directory: Path) -> dict[str, Any]:
    """Return the last status that a member wrote, with the key "running" added.

    Raises:
        StateError: The directory has no readable status.
    """
    try:
        status = json.loads((directory / _STATUS).read_bytes())
        with (directory / _LOCK).open("rb") as file:
            running = not _try_lock(file, fcntl.LOCK_SH)
    except (OSError, ValueError) as error:
        raise StateError(
            f"No member status in {directory}: {getattr(error, 'strerror', 'the file is not JSON')}",
            remedy="Give the --dir of a member that has been started.",
        ) from error
    if not isinstance(status, dict) or status.get("version") != STATUS_VERSION:
        raise StateError(
            f"Unsupported status file: {directory / _STATUS}", remedy="Use the release that the member runs."
        )
    return status | {"running": running}
