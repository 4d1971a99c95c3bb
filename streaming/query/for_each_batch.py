"""Calls `foreachBatch` through the Java API.

pyspark's wrapper would build a session for every trigger, and an action on the DataFrame would plan it again. That
takes a large share of a small batch's time.
"""

from collections.abc import Callable
from typing import Any, ClassVar

from pyspark.java_gateway import ensure_callback_server_started
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming.readwriter import DataStreamWriter


def for_each_batch(writer: DataStreamWriter, spark: SparkSession, function: Callable[[DataFrame], None]) -> None:
    """Makes a query call the function with the output of each trigger."""
    ensure_callback_server_started(spark.sparkContext._gateway)  # type: ignore[no-untyped-call]
    writer._jwrite.foreachBatch(_Callback(spark, function))


def run(output: DataFrame) -> None:
    """Runs the trigger's tasks, and discards their rows."""
    output._jdf.queryExecution().logical().rdd().count()


class _Callback:
    def __init__(self, spark: SparkSession, function: Callable[[DataFrame], None]) -> None:
        self._spark, self._function = spark, function

    def call(self, output: Any, _batch: int) -> None:
        self._function(DataFrame(output, self._spark))

    class Java:
        implements: ClassVar = ["org.apache.spark.api.java.function.VoidFunction2"]
