"""Spark's Python daemon, with the engine already imported.

Workers are forked from the daemon, so neither the first batch nor a replacement worker has to wait for imports.
"""

import gc
import socket
import sys

from pyspark import daemon

from totalorder.jobs.reading import task  # noqa: F401 (with the Kafka client)
from totalorder.jobs.spark.host import forget_zip_importers
from totalorder.jobs.spark.log_forwarding import log_through_java
from totalorder.sequencer import kernel
from totalorder.streaming.query import operators  # noqa: F401 (with pandas, so that gc.freeze covers them)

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


if __name__ == "__main__":
    log_through_java()  # The JVM reads the daemon's address from standard output.
    kernel.warm()
    daemon.worker = worker
    # A worker collects garbage after every task. Freezing the imported objects saves about 50 ms each time.
    gc.collect()
    gc.freeze()
    daemon.manager()
