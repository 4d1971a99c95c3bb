"""Measures what a tree of processes and a directory use."""

import ctypes
import gc
import os
import re
import subprocess
import sys
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import psutil

from totalorder.bench.harness.usage import cpu_seconds, descendants

MB = 1e6


def usage_of(pid: int) -> dict[str, float]:
    """Returns the totals of a process and its descendants. Pages that Python processes share count once."""
    found: defaultdict[str, float] = defaultdict(int)
    for process in (psutil.Process(pid), *descendants(pid)):
        with suppress(psutil.Error), process.oneshot():
            if process.name() == "java":
                found["java_mb"] += process.memory_info().rss
            else:
                memory = process.memory_full_info()
                # Forked workers share most of their pages. This rises by a step when a library stops being shared.
                found["python_mb"] += memory.uss + memory.swap
            found["files"] += process.num_fds()
            found["threads"] += process.num_threads()
            found["cpu_s"] += cpu_seconds(process, children=True)
    return {name: round(value / MB if name.endswith("_mb") else value, 2) for name, value in found.items()}


class _MallocInfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    )


def own_allocations() -> dict[str, float]:
    """Returns what this process has allocated and not freed, after a garbage collection. It is empty without glibc.

    Unlike the resident size, this leaves out the free memory that the allocator keeps for each thread.
    """
    mallinfo = getattr(ctypes.CDLL(None), "mallinfo2", None)
    if mallinfo is None:
        return {}
    mallinfo.restype = _MallocInfo
    gc.collect()
    info = mallinfo()
    return {"allocated_mb": round((info.uordblks + info.hblkhd) / MB, 2), "objects": sys.getallocatedblocks()}


def live_heap_mb(pid: int) -> float | None:
    """Returns the heap of the tree's JVM after a full collection, or None if there is no JVM or no `jcmd`."""
    with suppress(psutil.Error, OSError, subprocess.SubprocessError, StopIteration):
        java = next(process for process in descendants(pid) if process.name() == "java")
        command = [str(Path(java.exe()).with_name("jcmd")), str(java.pid), "GC.class_histogram"]
        text = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
        if total := re.search(r"^Total +\d+ +(\d+)$", text, re.MULTILINE):
            return round(int(total[1]) / MB, 2)
    return None


def size_of(directory: Path, pattern: str = "") -> dict[str, float]:
    """Returns the size and number of the files below a directory whose relative paths match a regular expression."""
    size = count = 0
    for folder, _, names in os.walk(directory):
        for path in (Path(folder, name) for name in names):
            if re.search(pattern, str(path.relative_to(directory))):
                with suppress(FileNotFoundError):
                    size, count = size + path.stat().st_size, count + 1
    return {"disk_mb": round(size / MB, 4), "disk_files": count}
