"""A helper process that cleans up after the demo's own process exits, however that happens.

Usage: `python -I -S supervisor.py FOLDER`. Standard input is a pipe that only the demo holds. A line `+PID` registers a
running process group, and `-PID` removes one. At end of file, the remaining groups are killed and FOLDER is deleted.
It uses only the standard library.
"""

import contextlib
import fcntl
import os
import shutil
import signal
import sys
import time
from pathlib import Path

_TIMEOUT_S = 20.0
_JVM_LOCKS = "totalorder-spark-*/in-use.lock"
"""Each of Spark's JVMs holds such a lock. It runs in a separate process session, and exits when its input closes.

A starting JVM reads its input only after it has written a file in FOLDER. If that fails, it never exits.
"""


def main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # This process exits only after the demo does.
    groups: set[int] = set()
    for line in sys.stdin:
        group = int(line[1:])
        (groups.add if line.startswith("+") else groups.discard)(group)
    for group in groups:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(group, signal.SIGKILL)
    deadline = time.monotonic() + _TIMEOUT_S
    # A killed process may be in the middle of a write, so delete the folder only when all of them have exited.
    while any(map(_alive, groups)) and time.monotonic() < deadline:
        time.sleep(0.05)
    locks = list(Path(sys.argv[1]).glob(_JVM_LOCKS))
    while any(map(_held, locks)) and time.monotonic() < deadline:
        time.sleep(0.05)
    shutil.rmtree(sys.argv[1], ignore_errors=True)


def _held(lock: Path) -> bool:
    try:
        with contextlib.suppress(FileNotFoundError), open(lock) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def _alive(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except ProcessLookupError, PermissionError:  # macOS raises the second for a group that has only zombies left.
        return False
    return True


if __name__ == "__main__":
    main()
