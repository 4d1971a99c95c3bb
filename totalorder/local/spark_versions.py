"""Which versions and kinds of Spark are supported. It does not import pyspark."""

import re
from typing import TYPE_CHECKING

from totalorder.errors import EnvironmentProblem
from totalorder.local.jars import pyspark_version

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

OLDEST, NEWEST = (4, 0), (4, 3)


def spark_version() -> tuple[int, ...]:
    """Returns the installed pyspark's version without a vendor's suffix, such as (4, 1, 1). It is empty if unknown."""
    return tuple(map(int, re.findall(r"\d+", pyspark_version() or "")[:3]))


def connect_refused(cause: str) -> EnvironmentProblem:
    """Returns the error for an attempt to use Spark Connect."""
    return EnvironmentProblem(
        f"Spark Connect is not supported: {cause}",
        remedy="Run on the driver of a classic Spark, for example with spark-submit or on dedicated compute",
    )


def check_session(spark: "SparkSession") -> None:
    """Raises EnvironmentProblem for a session of Spark Connect or of Spark 3."""
    if any(kind.__module__.startswith("pyspark.sql.connect") for kind in type(spark).__mro__):
        raise connect_refused("the session is a remote one")
    check_version()


def check_version() -> None:
    """Raises EnvironmentProblem for Spark 3."""
    if () < spark_version() < OLDEST:
        raise EnvironmentProblem(f"Unsupported Spark: {pyspark_version()}", remedy="Use Spark 4.0 to 4.3")
