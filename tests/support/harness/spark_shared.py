"""The Spark session that a test run shares, and helpers for using it."""

from functools import cache

from pyspark.sql import SparkSession

from totalorder.config import Settings, make_settings
from totalorder.local.java import SHORT_RUN
from totalorder.sinks.runner import SPARK
from totalorder.sinks.session import INTERPRETED, start_delta_session

QUICK_JAVA = {"spark.driver.extraJavaOptions": SHORT_RUN}


@cache
def shared_session() -> SparkSession:
    """Return the session for sequencer and lineage tests. It starts on first use and ends with this process.

    Queries are interpreted, because they have few rows. A test that needs code generation enables it in its own
    session.
    """
    return start_delta_session("tests", SPARK | QUICK_JAVA | INTERPRETED)


def settings_for(domain: str, bootstrap_servers: str, checkpoint_dir: object, **more: object) -> Settings:
    """Return the settings of a small test domain with frequent topic discovery."""
    given: dict[str, object] = {"topic_poll_s": 0.3, "stamps_partitions": 2, "master": "local[2]"}
    return make_settings(
        **given
        | more
        | {"domain": domain, "bootstrap_servers": bootstrap_servers, "checkpoint_dir": str(checkpoint_dir)}
    )
