"""Tests against Spark's own hash that each writing task's key gets its own shuffle partition."""

import pytest
from pyspark.sql import SparkSession

from totalorder.streaming.query.partition_keys import partition_keys, spark_hash

NUMBERS = [0, 1, 2, 3, 42, 1_000_003, 2**31 - 1]


@pytest.mark.spark
def test_the_hash_is_sparks(spark: SparkSession) -> None:
    rows = spark.createDataFrame([(number,) for number in NUMBERS], "n int").selectExpr("hash(n) as h").collect()
    assert [row["h"] for row in rows] == [spark_hash(number) for number in NUMBERS]


@pytest.mark.parametrize("tasks", [1, 2, 3, 4, 7, 16, 64, 256])
def test_every_task_has_a_partition_of_its_own(tasks: int) -> None:
    keys = partition_keys(tasks)
    assert sorted(spark_hash(key) % tasks for key in keys) == list(range(tasks))
