"""The source's errors that need neither Kafka nor a JVM."""

import subprocess
import sys
from unittest.mock import Mock

import pytest
from pyspark import cloudpickle

import totalorder.spark
from totalorder.errors import EnvironmentProblem, SettingsError
from totalorder.local import spark_versions
from totalorder.spark.source import OrderSource


def test_a_worker_without_the_package_raises_a_clear_import_error():
    source = OrderSource({"domain": "d", "kafka.bootstrap.servers": "localhost:1", "subscribe": "a"})
    program = "import pickle, sys; sys.modules['totalorder'] = None; pickle.load(sys.stdin.buffer)"
    for shipped in (source, source.reader(None)):
        data = cloudpickle.dumps(shipped)
        assert vars(cloudpickle.loads(data)) == vars(shipped)
        done = subprocess.run([sys.executable, "-c", program], input=data, capture_output=True, timeout=120)
        assert b"ImportError: A Spark worker cannot import totalorder" in done.stderr


def test_only_a_table_stores_its_options_and_never_a_secret():
    options = {"domain": "d", "kafka.bootstrap.servers": "localhost:1", "subscribe": "a"}
    assert "COMMENT" not in OrderSource(options).schema()
    jaas = 'org.apache.kafka.common.security.plain.PlainLoginModule required username="u" password="p";'
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.jaas.config": jaas}
    options |= {f"kafka.{name}": value for name, value in login.items()}
    with pytest.raises(SettingsError, match=r"Secret in a table's options.*jaas"):
        OrderSource(options | {"provider": "totalorder"}).schema()


def test_spark_connect_is_accepted_and_spark_3_is_refused(monkeypatch):
    remote = type("SparkSession", (), {"__module__": "pyspark.sql.connect.session", "dataSource": Mock()})
    totalorder.spark.register(remote())
    remote.dataSource.register.assert_called_once_with(OrderSource)
    monkeypatch.setattr(spark_versions, "pyspark_version", lambda: "3.5.6+amzn.1")
    with pytest.raises(EnvironmentProblem, match=r"Unsupported Spark: 3\.5\.6"):
        totalorder.spark.register(object())
