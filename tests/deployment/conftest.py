"""A domain on the shared broker, and an environment in which spark-submit finds this Java and Python."""

import sys

import pytest
from deployment.jobs import Domain
from deployment.servers import HOST

from totalorder.local.jars import spark_home
from totalorder.local.java import find_java


@pytest.fixture
def domain(broker, new_topic, unique_name) -> Domain:
    return Domain(unique_name("site"), broker.bootstrap_servers, [new_topic(stem, partitions=2) for stem in "ab"])


@pytest.fixture
def submitting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JAVA_HOME", str(find_java().path))
    monkeypatch.setenv("SPARK_HOME", str(spark_home()))
    monkeypatch.setenv("PYSPARK_PYTHON", sys.executable)
    monkeypatch.setenv("SPARK_LOCAL_IP", HOST)
