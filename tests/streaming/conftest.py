"""The shared Spark session as a fixture."""

import pytest
from harness.spark_shared import shared_session
from pyspark.sql import SparkSession


@pytest.fixture(scope="session")
def spark() -> SparkSession:
    """The session that the whole test run shares. Tests must not stop it."""
    return shared_session()
