"""Times a command that runs Spark with a local master, and divides its CPU time between the driver and the tasks."""

import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil

from totalorder.bench.harness.usage import cpu_seconds
from totalorder.errors import Error
from totalorder.local.jars import cache_dir

_SAMPLE_S = 1.0


class CommandUsage:
    """Runs `totalorder` with these words, from the directory `release` if one is given. Raises Error if it fails.

    Attributes:
        seconds: The elapsed time.
        executors_cpu_s: The CPU time of the JVM's task threads and its Python workers.
        driver_cpu_s: All other CPU time, including the JVM's compiler and garbage collector.
        driver_mb: The highest sampled resident size of the command's Python process.
    """

    def __init__(self, *words: str, release: Path | None = None) -> None:
        self.driver_mb = 0.0
        self._all: dict[int, float] = {}
        self._tasks: dict[int, float] = {}
        command, began = [sys.executable, "-P", "-m", "totalorder.cli", *words], time.monotonic()
        # Both releases use the same jars and class archives.
        other = {} if release is None else {"PYTHONPATH": str(release.absolute()), "TOTALORDER_CACHE": str(cache_dir())}
        with (
            tempfile.TemporaryFile() as log,
            subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | other) as process,
        ):
            while process.returncode is None:
                with suppress(psutil.NoSuchProcess, OSError):
                    self._sample(psutil.Process(process.pid))
                with suppress(subprocess.TimeoutExpired):
                    process.wait(_SAMPLE_S)
            if process.returncode:
                log.seek(0)
                raise Error(f"`totalorder {words[0]}` failed: {log.read().decode(errors='replace')}")
        self.seconds = time.monotonic() - began
        self.executors_cpu_s = sum(self._tasks.values())
        self.driver_cpu_s = sum(self._all.values()) - self.executors_cpu_s

    def _sample(self, driver: psutil.Process) -> None:
        self.driver_mb = max(self.driver_mb, driver.memory_info().rss / 2**20)
        for process in (driver, *driver.children(recursive=True)):
            self._all[process.pid] = cpu_seconds(process)
            if process.name() == "java":
                for thread in process.threads():
                    if Path(f"/proc/{process.pid}/task/{thread.id}/comm").read_bytes().startswith(b"Executor task"):
                        self._tasks[thread.id] = thread.user_time + thread.system_time
            elif process is not driver:
                self._tasks[process.pid] = self._all[process.pid]
