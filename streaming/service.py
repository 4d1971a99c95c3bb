"""Runs the sequencer job as a process, until a signal stops it."""

from contextlib import ExitStack

from totalorder.config import Settings
from totalorder.jobs.spark.process_io import configure_logging, end_process, listen
from totalorder.streaming.runner import Sequencer

_WAIT_S = 0.5


def run_until_signal(settings: Settings) -> None:
    """Runs the job until SIGTERM or SIGINT stops it gracefully. Raises totalorder.Error if the job fails."""
    configure_logging(settings.log_format)
    sequencer = Sequencer(settings, on_abandoned=end_process)
    listen(sequencer.request_stop)
    with ExitStack() as stack:
        if settings.metrics_port is not None:
            from totalorder.monitoring.jobs import SequencerMetrics

            metrics = SequencerMetrics(settings, sequencer)
            sequencer.on_batch.append(metrics.add)
            stack.enter_context(metrics.served())
        sequencer.start()
        while not sequencer.wait(_WAIT_S):
            pass
