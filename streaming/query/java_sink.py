"""Calls Spark's Kafka sink from `foreachBatch`, through the Java API.

pyspark's wrappers would build a session for every trigger, and search all jars for the data source. That takes a
large share of a small batch's time.
"""

from collections.abc import Callable, Mapping
from typing import Any, ClassVar

from pyspark.java_gateway import ensure_callback_server_started
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming.readwriter import DataStreamWriter


class KafkaSink:
    """Writes DataFrames of Kafka records with fixed options."""

    def __init__(self, spark: SparkSession, options: Mapping[str, str]) -> None:
        jvm: Any = spark._jvm
        session: Any = spark._jsparkSession
        sources = jvm.org.apache.spark.sql.execution.datasources.DataSource
        provider = sources.lookupDataSource("kafka", session.sessionState().conf()).newInstance()
        self._create = provider.createRelation
        self._arguments = (
            session.sqlContext(),
            jvm.org.apache.spark.sql.SaveMode.Append,
            jvm.PythonUtils.toScalaMap(dict(options)),
        )

    def write(self, records: DataFrame) -> None:
        """Returns once Kafka has acknowledged all records."""
        self._create(*self._arguments, records._jdf)


def for_each_batch(writer: DataStreamWriter, spark: SparkSession, function: Callable[[DataFrame], None]) -> None:
    """Makes a query call the function with the output of each trigger."""
    ensure_callback_server_started(spark.sparkContext._gateway)  # type: ignore[no-untyped-call]
    writer._jwrite.foreachBatch(_Callback(spark, function))


class _Callback:
    def __init__(self, spark: SparkSession, function: Callable[[DataFrame], None]) -> None:
        self._spark, self._function = spark, function

    def call(self, output: Any, _batch: int) -> None:
        self._function(DataFrame(output, self._spark))

    class Java:
        implements: ClassVar = ["org.apache.spark.api.java.function.VoidFunction2"]
