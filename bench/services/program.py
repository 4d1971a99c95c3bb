"""The process of a service or a baseline. It prints one line when it is ready, and one with its report."""

import json
import sys

from totalorder.bench.services import baselines, subscribers
from totalorder.bench.services.task import Meter, Service, Task


def main() -> None:
    """Runs the task that standard input holds as JSON."""
    fields = json.load(sys.stdin)
    task = Task(**fields | {"service": Service(**fields["service"])})
    meter = Meter(task)
    (baselines if task.service.is_baseline else subscribers).serve(task, meter)
    sys.stdout.write(json.dumps(meter.report()) + "\n")
    sys.stdout.flush()
