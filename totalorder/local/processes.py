"""Starts, monitors and stops the demo's processes. None outlives the demo, however the demo ends."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, Self

from totalorder.errors import Error

_SUPERVISOR = Path(__file__).with_name("supervisor.py")
_COMMAND_WORKER = "totalorder.local.command"
_TICK_S = 0.2
_TAIL_LINES = 12
_KILLED_S = 30.0


class StallTimer:
    """Bounds a wait by the time without progress, for work whose total time is unknown."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s, self._count, self._since_s = limit_s, -1, time.monotonic()

    def has_stalled(self, count: int) -> bool:
        """Returns whether `count` has not changed for longer than the limit."""
        if count != self._count:
            self._count, self._since_s = count, time.monotonic()
        return time.monotonic() - self._since_s > self._limit_s


class Process:
    """A process that the demo started. `status` holds the latest value of each field that it reported."""

    def __init__(self, name: str, process: subprocess.Popen[bytes], log: Path, heard: threading.Condition) -> None:
        self.name = name
        self.status: dict[str, Any] = {}
        self._process = process
        self._log = log
        self._heard = heard
        threading.Thread(target=self._listen, name=f"listen-{name}", daemon=True).start()

    @property
    def pid(self) -> int:
        """Its process id, also that of its process group."""
        return self._process.pid

    @property
    def code(self) -> int | None:
        """The exit code, or None while the process is running."""
        return self._process.poll()

    def send(self, **message: object) -> None:
        """Sends a command. Does nothing if the process has exited."""
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.write(json.dumps(message).encode() + b"\n")
            self._process.stdin.flush()

    def disconnect(self) -> None:
        """Closes the process's standard input. A worker that is still running then exits."""
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.close()

    def terminate(self) -> None:
        """Sends SIGTERM."""
        self._process.terminate()

    def kill(self) -> None:
        """Kills the process and its process group."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)

    def wait(self, timeout_s: float) -> bool:
        """Waits up to `timeout_s` and returns whether the process has exited."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(timeout_s)
            return True
        return False

    def log_text(self) -> str:
        """Returns the process's log."""
        return self._log.read_text(encoding="utf-8", errors="replace")

    def log_tail(self) -> str:
        """The last lines of its log."""
        return "\n".join(self.log_text().splitlines()[-_TAIL_LINES:])

    def _listen(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            with self._heard:
                self.status |= json.loads(line)
                self._heard.notify_all()
        self._process.stdout.close()
        with self._heard:
            self._heard.notify_all()


class Processes:
    """The processes of one run and their shared directory. Leaving the context kills them all and removes the
    directory.

    `worker` is the module that implements their roles.
    """

    def __init__(self, worker: str = _COMMAND_WORKER) -> None:
        self._worker = worker
        self.running: list[Process] = []
        self._heard = threading.Condition()

    def __enter__(self) -> Self:
        self.folder = Path(tempfile.mkdtemp(prefix="totalorder-demo-"))
        self._supervisor = subprocess.Popen(
            [sys.executable, "-I", "-S", str(_SUPERVISOR), str(self.folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
        )
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.running:
            process.kill()
        for process in self.running:
            process.wait(_KILLED_S)
        assert self._supervisor.stdin is not None
        self._supervisor.stdin.close()
        self._supervisor.wait()

    def start(self, name: str, role: str, **spec: object) -> Process:
        """Starts the worker module in `role`, with its own session and log file, and sends it `spec`."""
        return self._start(name, ["-m", self._worker, role], spec)

    def start_command(self, name: str, command: str, *arguments: str) -> Process:
        """Starts a `totalorder` command in the same way."""
        return self._start(name, ["-m", _COMMAND_WORKER, command], {"arguments": arguments})

    def start_program(
        self, name: str, *command: object, user: tuple[int, ...] = (), environment: Mapping[str, str] = {}
    ) -> Process:
        """Starts any program in the same way. `user`, if given, is the user id and group id to run it with."""
        spec: dict[str, object] = {"command": list(map(str, command)), "user": user, "environment": environment}
        return self._start(name, ["-m", "totalorder.local.program", "program"], spec)

    def _start(self, name: str, words: list[str], spec: Mapping[str, object]) -> Process:
        log = self.folder / f"{name}.log"
        # Under spark-submit, these variables would make a job join this program's JVM instead of starting its own.
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("PYSPARK_GATEWAY_")}
        with log.open("ab") as output:
            popen = subprocess.Popen(
                [sys.executable, *words],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=output,
                # This way, a killed process's temporary files are removed with the directory.
                env={**inherited, "TMPDIR": str(self.folder), "SPARK_LOCAL_DIRS": str(self.folder)},
                start_new_session=True,
            )
        self._note(f"+{popen.pid}")
        process = Process(name, popen, log, self._heard)
        self.running.append(process)
        process.send(**spec)
        return process

    def until(
        self, done: Callable[[], bool], *, what: str, timeout_s: float, tick: Callable[[], None] = lambda: None
    ) -> None:
        """Waits until `done()` is true, calling `tick` about five times a second.

        Raises Error on timeout, naming `what`, or if a process exits unexpectedly.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            with self._heard:
                if done():
                    return
                self._heard.wait(_TICK_S)
            tick()
            self.check()
            if time.monotonic() > deadline and not done():
                raise Error(
                    f"{what} took longer than {timeout_s:g} s",
                    remedy=f"Last status of each process:\n{self._last_output()}",
                )

    def until_reported(self, processes: Collection[Process], field: str, *, what: str, timeout_s: float) -> None:
        """Waits like `until` for a field in the status of each process."""
        self.until(lambda: all(field in process.status for process in processes), what=what, timeout_s=timeout_s)

    def until_logged(self, process: Process, text: str, *, what: str, timeout_s: float) -> None:
        """Waits like `until` for a text in a process's log."""
        self.until(lambda: text in process.log_text(), what=what, timeout_s=timeout_s)

    def check(self) -> None:
        """Raises Error if a process has exited that was not dismissed."""
        for process in self.running:
            if process.code is not None:
                raise Error(
                    f"The process {process.name!r} ended with code {process.code}",
                    remedy=f"The end of its log:\n{process.log_tail()}",
                )

    def dismiss(self, processes: Iterable[Process], *, timeout_s: float) -> None:
        """Waits for processes that were asked to stop. Raises Error if one does not exit, or fails."""
        for process in processes:
            if not process.wait(timeout_s):
                process.kill()
                raise Error(
                    f"The process {process.name!r} did not end within {timeout_s:g} s",
                    remedy=f"The end of its log:\n{process.log_tail()}",
                )
            if process.code != 0:
                self.check()
            self._forget(process)

    def crash(self, process: Process) -> None:
        """Simulates a crash with SIGKILL."""
        process.kill()
        process.wait(_KILLED_S)
        self._forget(process)

    def adopt_children(self) -> None:
        """Makes leaving the context also kill the process groups that the processes have started, such as Spark's JVM.

        It does nothing on a system without /proc.
        """
        parents = {process.pid for process in self.running}
        for path in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError, ValueError):  # The process may have exited.
                parent, group = map(int, (path / "stat").read_bytes().rpartition(b")")[2].split()[1:3])
                if parent in parents:
                    self._note(f"+{group}")

    def _forget(self, process: Process) -> None:
        process.kill()  # Some of its children may still be running.
        process.disconnect()
        self.running.remove(process)
        self._note(f"-{process.pid}")

    def _note(self, line: str) -> None:
        assert self._supervisor.stdin is not None
        self._supervisor.stdin.write(line + "\n")
        self._supervisor.stdin.flush()

    def _last_output(self) -> str:
        return "\n".join(
            f"{process.name}: {process.status or process.log_tail() or 'nothing'}" for process in self.running
        )
