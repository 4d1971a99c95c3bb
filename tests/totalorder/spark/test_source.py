"""The source's errors that need neither Kafka nor a JVM."""

import subprocess
import sys

import pytest
from pyspark import cloudpickle

import totalorder.spark
from totalorder import spark_versions
from totalorder.errors import EnvironmentProblem
from totalorder.spark.source import OrderSource


def test_a_worker_without_the_package_raises_a_clear_import_error():
    source = OrderSource({"domain": "d", "kafka.bootstrap.servers": "localhost:1", "subscribe": "a"})
    program = "import pickle, sys; sys.modules['totalorder'] = None; pickle.load(sys.stdin.buffer)"
    for shipped in (source, source.reader(None)):
        data = cloudpickle.dumps(shipped)
        assert vars(cloudpickle.loads(data)) == vars(shipped)
        done = subprocess.run([sys.executable, "-c", program], input=data, capture_output=True, timeout=120)
        assert b"ImportError: A Spark worker cannot import totalorder" in done.stderr


def test_spark_connect_and_spark_3_are_refused(monkeypatch):
    remote = type("SparkSession", (), {"__module__": "pyspark.sql.connect.session"})
    with pytest.raises(EnvironmentProblem, match="Spark Connect is not supported"):
        totalorder.spark.register(remote())
    monkeypatch.setattr(spark_versions, "pyspark_version", lambda: "3.5.6+amzn.1")
    with pytest.raises(EnvironmentProblem, match=r"Unsupported Spark: 3\.5\.6"):
        totalorder.spark.register(object())
