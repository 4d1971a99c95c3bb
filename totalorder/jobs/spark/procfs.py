"""Reads Linux's /proc to find out which child processes of Spark's JVM are stopped and which have been running."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

_PROC = Path("/proc")
_SOURCE, _DAEMON = "python_streaming_source_runner", "daemon"
_DAEMON_TICKS = 20
"""A daemon uses this many CPU ticks almost at once while it imports modules, but needs hours for them while idle."""
_SWITCHES = ("voluntary_ctxt_switches", "nonvoluntary_ctxt_switches")


@dataclass(frozen=True, kw_only=True)
class ProcessStatus:
    """A snapshot of one process. `ran` changes whenever the process's main thread runs."""

    pid: int
    name: str
    is_stopped: bool
    ran: tuple[int, ...]

    def __str__(self) -> str:
        return f"{self.name} {self.pid}"


def below(java: int) -> list[ProcessStatus]:
    """Returns the children and grandchildren of the JVM, or an empty list on a system without /proc.

    They include the daemons that fork workers. A daemon wakes up every second, which does not count as progress.
    """
    found = []
    for child in _children(java):
        is_daemon = _DAEMON in _command(child)
        found += [one for one in (_seen(child, is_daemon=is_daemon),) if one is not None]
        found += [one for pid in _children(child) if (one := _seen(pid)) is not None]
    return found


def is_stopped(pid: int) -> bool:
    """Returns whether a signal or a debugger has stopped the process."""
    fields = _stat(pid)
    return bool(fields) and fields[0] in ("T", "t")


def cpu_ticks(pid: int) -> int:
    """Returns the CPU time of all threads of the process in clock ticks, or 0 if it has exited."""
    fields = _stat(pid)
    return int(fields[11]) + int(fields[12]) if fields else 0


def started_by(parent: int, command: str) -> int | None:
    """Returns a child of `parent` whose command line contains `command`, or None."""
    return next((pid for pid in _children(parent) if command in _command(pid)), None)


def _seen(pid: int, *, is_daemon: bool = False) -> ProcessStatus | None:
    ran = _ran(pid)
    if ran is None:
        return None
    if is_daemon:
        ran = (sum(ran[:2]) // _DAEMON_TICKS,)
    name = "the source's process" if _SOURCE in _command(pid) else "Spark's daemon" if is_daemon else "Python worker"
    return ProcessStatus(pid=pid, name=name, is_stopped=is_stopped(pid), ran=ran)


def _ran(pid: int) -> tuple[int, ...] | None:
    """Returns the main thread's CPU ticks and context switches. Computing increases the first, polling the second."""
    try:
        status = (_PROC / f"{pid}/status").read_text()
    except OSError:
        return None
    switches = [int(line.split()[1]) for line in status.splitlines() if line.startswith(_SWITCHES)]
    fields = _stat(pid, f"/task/{pid}")
    return (int(fields[11]), int(fields[12]), *switches) if fields else None


def _stat(pid: int, task: str = "") -> list[str]:
    """Returns the fields of the stat file from the process state onwards, or an empty list if it has exited."""
    try:
        return (_PROC / f"{pid}{task}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except OSError:
        return []


def _children(pid: int) -> Iterator[int]:
    with contextlib.suppress(OSError):
        for task in (_PROC / f"{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                yield from map(int, (task / "children").read_text().split())


def _command(pid: int) -> str:
    try:
        return (_PROC / f"{pid}/cmdline").read_text(errors="replace")
    except OSError:
        return ""
