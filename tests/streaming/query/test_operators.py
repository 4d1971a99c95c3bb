"""The choice of the stateful operator."""

import pytest

from totalorder.errors import EnvironmentProblem
from totalorder.local import spark_versions
from totalorder.streaming.query.operator_choice import choose_operator


@pytest.mark.parametrize("version", ["4.0.1", "4.1.1+amzn.0", "4.2.0"])
def test_a_spark_that_leaks_never_runs_transform_with_state(version, monkeypatch):
    monkeypatch.setattr(spark_versions, "pyspark_version", lambda: version)
    assert choose_operator(None) == "applyInPandasWithState"
    with pytest.raises(EnvironmentProblem, match="Checkpoint needs a newer Spark"):
        choose_operator("transformWithState")


@pytest.mark.parametrize("version", ["4.2.1", "4.2.10", "4.3.0.dev1"])
def test_a_newer_spark_keeps_the_operator_of_a_checkpoint(version, monkeypatch):
    monkeypatch.setattr(spark_versions, "pyspark_version", lambda: version)
    assert choose_operator(None) == choose_operator("transformWithState") == "transformWithState"
    assert choose_operator("applyInPandasWithState") == "applyInPandasWithState"
