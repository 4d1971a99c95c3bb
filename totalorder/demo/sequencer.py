"""Starts the sequencer job of a demo."""

from collections.abc import Iterable

from totalorder.local.java import SHORT_RUN
from totalorder.local.processes import Process, Processes

SEQUENCER_READY = "sequencer ready"
"""The log event with which `totalorder sequence` signals that it is ready for the first batch."""
_TIMEOUT_S = 600.0


def start_sequencer(
    processes: Processes, servers: str, domain: str, topics: Iterable[str], *flags: str, name: str = "sequencer"
) -> Process:
    """Runs `totalorder sequence`, and waits until it is ready. A domain keeps its checkpoint across restarts."""
    arguments = [f"--domain={domain}", f"--bootstrap-servers={servers}", f"--topics={','.join(topics)}"]
    arguments.append(f"--checkpoint-dir={processes.folder / f'checkpoint-{domain}'}")
    arguments.append(f"--spark=spark.driver.extraJavaOptions={SHORT_RUN}")
    job = processes.start_command(name, "sequence", *arguments, *flags)
    processes.until(
        lambda: SEQUENCER_READY in job.log_text(), what=f"Starting the sequencer of {domain}", timeout_s=_TIMEOUT_S
    )
    return job
