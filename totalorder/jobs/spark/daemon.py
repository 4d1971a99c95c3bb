"""Runs Spark's Python daemon. Workers are forked from it, so none has to wait for what it has already imported."""

import gc
import socket
import sys

from pyspark import daemon

from totalorder.jobs.spark.host import forget_zip_importers

_worker = daemon.worker


def worker(sock: socket.socket, authenticated: bool) -> int:
    """Runs Spark's worker for one task and returns its exit code.

    A worker that the JVM disconnects exits without a traceback. Over TCP its final write is silently dropped, but on a
    Unix domain socket that write raises BrokenPipeError.
    """
    forget_zip_importers()
    try:
        return int(_worker(sock, authenticated))
    except BrokenPipeError:
        # Closing Spark's buffered file repeats the write, and Python would print that failure. The process ends next.
        sys.unraisablehook = lambda _: None
        return 1


def serve() -> None:
    """Forks workers until the JVM exits."""
    daemon.worker = worker
    # A worker collects garbage after every task. Freezing the imported objects saves about 50 ms each time.
    gc.collect()
    gc.freeze()
    daemon.manager()
