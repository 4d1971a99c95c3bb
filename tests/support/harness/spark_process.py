"""Runs `totalorder sequence` as a subprocess and watches its JSON log."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, ClassVar, Self

import psutil
from harness.spark_shared import QUICK_JAVA
from waiting import is_alive, wait_until

from totalorder.cli.jobs.options import FLAG_OF

START_BOUND_S = 200.0


class SequencerProcess:
    """Starts on construction, and is killed at the end of the `with` block if it is still running."""

    command: tuple[str, ...] = (str(Path(sys.executable).with_name("totalorder")), "sequence", "--verbose")
    log_flags: tuple[str, ...] = ("--log-format", "json")

    spark: ClassVar[Mapping[str, object]] = {"spark": "=".join(*QUICK_JAVA.items())}
    """The default Spark settings, which favour a quick start because test processes are short-lived."""

    def __init__(self, **settings: object) -> None:
        flags = [
            text
            for key, value in {**self.spark, **settings}.items()
            for text in (FLAG_OF.get(key, f"--{key.replace('_', '-')}"), str(value))
        ]
        self._process = subprocess.Popen(
            [*self.command, *self.log_flags, *flags],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self.lines: list[str] = []
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def _read(self) -> None:
        assert self._process.stdout is not None
        self.lines.extend(self._process.stdout)

    def logged(self, event: str) -> list[dict[str, Any]]:
        """Log lines of one event."""
        parsed = [json.loads(line) for line in list(self.lines) if line.startswith("{")]
        return [line for line in parsed if line["event"] == event]

    def until_ready(self) -> None:
        """Wait until the job is ready for its first batch."""
        self.until("sequencer ready", lambda: bool(self.logged("sequencer ready")))

    def until(self, what: str, condition: Any) -> None:
        """Waits for a condition, and fails at once when the process has ended."""
        wait_until(lambda: condition() or not self.running, what, bound_s=START_BOUND_S)
        assert condition(), "".join(self.lines)

    @property
    def pid(self) -> int:
        """The id of the Python process, or of the JVM under spark-submit."""
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether Python runs."""
        return self._process.poll() is None

    def java(self) -> list[int]:
        """Return its child processes: the JVM, or Python under spark-submit."""
        try:
            children = psutil.Process(self._process.pid).children()
        except psutil.NoSuchProcess:
            return []
        return [child.pid for child in children if is_alive(child.pid)]

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend the job with its JVM and its workers."""
        family = [psutil.Process(self.pid), *psutil.Process(self.pid).children(recursive=True)]
        try:
            for member in family:
                with suppress(psutil.NoSuchProcess):
                    member.suspend()
            yield
        finally:
            for member in family:
                with suppress(psutil.NoSuchProcess):
                    member.resume()

    def terminate(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Signal the process group, as a shell or supervisor does, and return the exit code."""
        os.killpg(self._process.pid, number)
        return self._process.wait(START_BOUND_S)

    def wait(self) -> int:
        """Wait for the process to exit and return its exit code."""
        return self._process.wait(START_BOUND_S)

    def kill(self) -> None:
        """Send SIGKILL to Python and its JVM, as in a machine failure, and wait until both have exited."""
        children = self.java() if self.running else []
        self._process.kill()
        for pid in children:
            os.kill(pid, signal.SIGKILL)
        self._process.wait(START_BOUND_S)
        wait_until(lambda: not any(is_alive(pid) for pid in children), "the JVM has exited", bound_s=START_BOUND_S)
        self._reader.join(START_BOUND_S)


def uncommit(checkpoint: Path) -> int:
    """Leave the newest planned batch uncommitted, as if the job had been killed in it. Return its number.

    Earlier commits must stay, because Spark plans a batch only after it has committed the previous one.
    Use the fixture `no_snapshots` if that batch must be one with stamps.
    """
    offsets, commits = checkpoint / "query" / "offsets", checkpoint / "query" / "commits"
    newest = max(int(path.name) for path in offsets.iterdir() if path.name.isdecimal())
    (commits / str(newest)).unlink(missing_ok=True)
    (commits / f".{newest}.crc").unlink(missing_ok=True)
    return newest
