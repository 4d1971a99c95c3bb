"""The process of a service or a baseline. It prints one line when it is ready, and one with its report."""

import cProfile
import json
import pstats
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from totalorder.bench.services import baselines, subscribers
from totalorder.bench.services.task import Meter, Service, Task


def main() -> None:
    """Runs the task that standard input holds as JSON."""
    fields = json.load(sys.stdin)
    task = Task(**fields | {"service": Service(**fields["service"])})
    meter = Meter(task)
    with _profiled(task.profile) if task.profile else nullcontext():
        (baselines if task.service.is_baseline else subscribers).serve(task, meter)
    sys.stdout.write(json.dumps(meter.report()) + "\n")
    sys.stdout.flush()


@contextmanager
def _profiled(path: str) -> Iterator[None]:
    """Writes the CPU profile of all threads. From Python 3.12 on, one profiler sees them all, but by the wall clock."""
    is_per_thread = sys.version_info < (3, 12)
    profiles: list[cProfile.Profile] = []

    def enable(*_: object) -> None:
        profile = cProfile.Profile(time.thread_time if is_per_thread else time.perf_counter)
        profiles.append(profile)
        profile.enable()

    if is_per_thread:
        threading.setprofile(enable)
    enable()
    yield
    pstats.Stats(*profiles).dump_stats(path)
