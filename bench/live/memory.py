"""Measures the memory of a Spark session's JVM and of the Python processes that it started."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

_MB = 1e6
_PROC = Path("/proc")


@dataclass(frozen=True, kw_only=True)
class Memory:
    """Memory use in megabytes.

    Attributes:
        java_mb: The JVM's resident size, which does not shrink between queries.
        heap_mb: The heap in use after a full garbage collection.
        python_mb: The resident size of the Python processes, with shared pages counted once.
    """

    java_mb: float
    heap_mb: float
    python_mb: float


def memory_of(spark: SparkSession) -> Memory:
    """Runs a full garbage collection and measures the session. Its JVM must run on this machine."""
    java: Any = spark.sparkContext._jvm.java.lang  # type: ignore[union-attr]
    java.System.gc()
    runtime = java.Runtime.getRuntime()
    pid = int(java.ProcessHandle.current().pid())
    return Memory(
        java_mb=_kb(_PROC / str(pid) / "smaps_rollup", "Rss") * 1_024 / _MB,
        heap_mb=(runtime.totalMemory() - runtime.freeMemory()) / _MB,
        python_mb=sum(_kb(_PROC / str(below) / "smaps_rollup", "Pss") for below in processes_below(pid)) * 1_024 / _MB,
    )


def descendants(pid: int, parents: Mapping[int, int]) -> set[int]:
    """Returns the descendants of `pid`, given each process's parent."""
    found = {pid}
    while more := {child for child, parent in parents.items() if parent in found} - found:
        found |= more
    return found - {pid}


def processes_below(pid: int) -> set[int]:
    """Returns the running descendants of `pid`."""
    parents = {}
    for folder in _PROC.iterdir():
        if folder.name.isdecimal():
            parents[int(folder.name)] = _parent(folder)
    return descendants(pid, parents)


def _parent(folder: Path) -> int:
    """Returns the parent's process id, or 0 if the process has exited."""
    try:
        return int((folder / "stat").read_text().rpartition(")")[2].split()[1])
    except OSError:
        return 0


def _kb(path: Path, name: str) -> int:
    """Returns a field of /proc/PID/smaps_rollup in kB, or 0 if the process has exited."""
    try:
        lines = path.read_text().splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) for line in lines if line.startswith(f"{name}:")), 0)
