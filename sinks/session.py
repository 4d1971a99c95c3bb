"""Spark sessions that can read and write Delta tables."""

import tempfile
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession

from totalorder.config import make_settings
from totalorder.jobs.spark import pinned
from totalorder.jobs.spark.session import given_name, given_option, quietly, start_session, stop_session
from totalorder.local.java import SHORT_RUN

INTERPRETED = {"spark.sql.codegen.wholeStage": "false", "spark.sql.codegen.factoryMode": "NO_CODEGEN"}
"""Spark settings for small inputs, where compiling a query takes longer than interpreting it."""
QUICK = {"spark.driver.extraJavaOptions": SHORT_RUN} | INTERPRETED
"""Spark settings for a short session. They halve its CPU time."""
_DAEMON = "spark.python.daemon.module"
_EXTENSIONS = "spark.sql.extensions"
_DELTA = "io.delta.sql.DeltaSparkSessionExtension"
_DELTA_CATALOG = "org.apache.spark.sql.delta.catalog.DeltaCatalog"


def delta_conf() -> dict[str, str]:
    """Returns the Spark settings that enable Delta, show times in UTC and give the project's SQL its meaning."""
    return {
        **pinned.EVERY_SESSION,
        **pinned.DIALECT,
        _EXTENSIONS: _DELTA,
        "spark.sql.catalog.spark_catalog": _DELTA_CATALOG,
        "spark.sql.session.timeZone": "UTC",
        # These tables have small logs. With the default of 50 tasks, each snapshot takes a second.
        "spark.databricks.delta.snapshotPartitions": "1",
        # Listing all files with each commit costs a Spark job. The checksums are still written.
        "spark.databricks.delta.allFilesInCrc.enabled": "false",
        # An older Delta would refuse to create a table with the property delta.parquet.format.version.
        "spark.databricks.delta.allowArbitraryProperties.enabled": "true",
        # The warehouse is unused, but Spark creates it, by default in the working directory.
        "spark.sql.warehouse.dir": Path(tempfile.gettempdir()).as_uri(),
    }


def start_delta_session(
    app_name: str,
    spark: Mapping[str, str] = {},
    *,
    root: str = "none",
    master: str = "local[2]",
    login: Mapping[str, Any] = {},
    beside: SparkSession | None = None,
    inherited_fd: int | None = None,
    stopping: threading.Event | None = None,
) -> SparkSession:
    """Starts a Spark session like the sequencer's (`streaming.session.start_session`), with Delta support.

    `root` is the tables' local directory or URI. For a URI, a local session keeps Hadoop's support for remote stores.
    `spark` holds Spark settings that override the defaults. Stop the session with `streaming.session.stop_session`.
    `login` has the settings `bootstrap_servers` and `kafka` if the session reads Kafka. MSK IAM needs their region.

    Raises EnvironmentProblem if Java or a jar is unavailable, and StartStopped if `stopping` is set before the session
    is ready.
    """
    own = {"spark.app.name": given_name() or app_name, _DAEMON: given_option(_DAEMON) or "totalorder.sinks.daemon"}
    conf = own | delta_conf() | dict(spark)
    conf = pinned.with_pins(conf, pinned.EVERY_SESSION) | {_EXTENSIONS: _extensions(spark)}
    # A session uses only these sequencer settings. The topic pattern is a required placeholder.
    settings = make_settings(topic_pattern="none", checkpoint_dir=root, master=master, spark=conf, **login)
    return start_session(settings, beside=beside, inherited_fd=inherited_fd, stopping=stopping)


def _extensions(spark: Mapping[str, str]) -> str:
    """Returns the platform's SQL extensions, the user's and Delta's, each once."""
    listed = ",".join((given_option(_EXTENSIONS) or "", spark.get(_EXTENSIONS, ""), _DELTA))
    return ",".join(dict.fromkeys(listed.replace(",", " ").split()))


def to_frame(spark: SparkSession, rows: pa.Table) -> DataFrame:
    """Converts an Arrow table, after copying each column into one chunk.

    Spark would silently drop the rows after an empty chunk, and pyspark fails on a slice of a list that has nulls.
    """
    columns = [pa.concat_arrays([pa.array([], each.type), *each.chunks]) for each in rows.columns]
    return spark.createDataFrame(pa.table(columns, schema=rows.schema))


def end_session(spark: SparkSession) -> None:
    """Stops a session. Errors are only logged, so that they do not hide an earlier exception."""
    with quietly("stop Spark"):
        stop_session(spark)
