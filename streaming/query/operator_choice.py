"""Chooses between Spark's two stateful operators (ADR 26). The start-up checks need this, so it imports little."""

from totalorder.errors import EnvironmentProblem
from totalorder.local.jars import pyspark_version
from totalorder.local.spark_versions import spark_version
from totalorder.streaming.checkpoint.domain_record import Operator

_LEAK_FIXED = (4, 2, 1)
"""Earlier versions leak a JVM socket in each task of transformWithState (SPARK-58932)."""


def choose_operator(used: Operator | None) -> Operator:
    """Returns the operator for a checkpoint, given the one that its batches have used, if it has any.

    Raises EnvironmentProblem if that operator leaks sockets on this Spark.
    """
    if spark_version() >= _LEAK_FIXED:
        return used or "transformWithState"
    if used == "transformWithState":
        raise EnvironmentProblem(
            f"Checkpoint needs a newer Spark: it uses {used}, which leaks a socket per batch on {pyspark_version()}",
            remedy="Use Spark 4.2.1 or later, or run `totalorder recover` with an empty directory to continue here",
        )
    return "applyInPandasWithState"
