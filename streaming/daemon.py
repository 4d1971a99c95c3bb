"""Spark's Python daemon, with the engine already imported.

Workers are forked from the daemon, so neither the first batch nor a replacement worker has to wait for imports.
"""

from totalorder.jobs.reading import task  # noqa: F401 (with the Kafka client)
from totalorder.jobs.spark import daemon
from totalorder.jobs.spark.log_forwarding import log_through_java
from totalorder.sequencer import kernel
from totalorder.streaming.query import operators  # noqa: F401 (with pandas, so that gc.freeze covers them)

if __name__ == "__main__":
    log_through_java()  # The JVM reads the daemon's address from standard output.
    kernel.warm()
    daemon.serve()
