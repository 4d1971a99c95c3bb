"""Suspends a broker."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from waiting import wait_until

from totalorder.local.broker import LocalBroker


@contextmanager
def frozen(broker: LocalBroker) -> Iterator[None]:
    """Suspend the broker. Its connections stay open, but it does not respond."""
    assert broker.pid is not None
    os.kill(broker.pid, signal.SIGSTOP)
    try:
        # Its threads stop one at a time, and one that is still running may respond.
        tasks = Path(f"/proc/{broker.pid}/task")
        wait_until(lambda: all(_state(task) == "T" for task in tasks.iterdir()), "the broker is suspended")
        yield
    finally:
        os.kill(broker.pid, signal.SIGCONT)


def _state(task: Path) -> str:
    try:
        return (task / "stat").read_text().rpartition(")")[2].split()[0]
    except OSError:  # it has ended meanwhile
        return "T"
