"""Spark's Python daemon, with the lineage job's tasks already imported. The sequencer's would also load numba."""

import pandas  # noqa: F401 (Arrow imports it on first use)
import pyarrow.acero  # noqa: F401

from totalorder.jobs.spark import daemon
from totalorder.jobs.spark.log_forwarding import log_through_java
from totalorder.sinks.tasks import worker  # noqa: F401 (with the Kafka client)

if __name__ == "__main__":
    log_through_java()  # The JVM reads the daemon's address from standard output.
    daemon.serve()
