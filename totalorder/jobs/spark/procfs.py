"""Finds out which child processes of Spark's JVM are stopped and which have been running."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil

_SOURCE, _DAEMON = "python_streaming_source_runner", "daemon"
_DAEMON_CPU_S = 0.2
"""A daemon uses this much CPU time almost at once while it imports modules, but needs hours for it while idle."""


@dataclass(frozen=True, kw_only=True)
class ProcessStatus:
    """A snapshot of one process. `ran` changes whenever the process's main thread runs."""

    pid: int
    name: str
    is_stopped: bool
    ran: tuple[float, ...]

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
    try:
        return psutil.Process(pid).status() in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
    except psutil.Error:
        return False


def cpu_s(pid: int) -> float:
    """Returns the CPU time of all threads of the process, or 0 if it has exited."""
    try:
        times = psutil.Process(pid).cpu_times()
    except psutil.Error:
        return 0.0
    return float(times.user + times.system)


def started_by(parent: int, command: str) -> int | None:
    """Returns a child of `parent` whose command line contains `command`, or None."""
    return next((pid for pid in _children(parent) if command in _command(pid)), None)


def _seen(pid: int, *, is_daemon: bool = False) -> ProcessStatus | None:
    ran = _ran(pid)
    if ran is None:
        return None
    if is_daemon:
        ran = (ran[0] // _DAEMON_CPU_S,)
    name = "the source's process" if _SOURCE in _command(pid) else "Spark's daemon" if is_daemon else "Python worker"
    return ProcessStatus(pid=pid, name=name, is_stopped=is_stopped(pid), ran=ran)


def _ran(pid: int) -> tuple[float, ...] | None:
    """Returns the main thread's CPU time and context switches. Computing increases the first, polling the second."""
    try:
        process = psutil.Process(pid)
        main_s = sum(thread.user_time + thread.system_time for thread in process.threads() if thread.id == pid)
        return main_s, *process.num_ctx_switches()
    except psutil.Error:
        return None


def _children(pid: int) -> Iterator[int]:
    """psutil would read every process of the machine, and the watchdog could take that CPU time for progress."""
    with contextlib.suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                yield from map(int, (task / "children").read_text().split())


def _command(pid: int) -> str:
    try:
        return " ".join(psutil.Process(pid).cmdline())
    except psutil.Error:
        return ""
