"""The number of cores does not follow `spark.default.parallelism`."""

import pytest
from harness.spark_shared import shared_session

from totalorder.errors import SettingsError
from totalorder.jobs.spark.cores import count_cores
from totalorder.jobs.spark.session import prepare


@pytest.mark.spark
def test_the_default_parallelism_is_not_taken_for_cores():
    context = shared_session().sparkContext
    cores, conf = context.defaultParallelism, context._jsc.sc().conf()
    conf.set("spark.default.parallelism", "200")
    try:
        assert (context.defaultParallelism, count_cores(context)) == (200, cores)
    finally:
        conf.remove("spark.default.parallelism")


@pytest.mark.parametrize("chosen", ["0", "-1", "many", "2.5", ""])
def test_an_invalid_parallelism_is_refused_before_spark_starts(chosen):
    with pytest.raises(SettingsError, match=r"spark\.default\.parallelism.*from 1 on"):
        prepare("local[2]", {"spark.default.parallelism": chosen})
