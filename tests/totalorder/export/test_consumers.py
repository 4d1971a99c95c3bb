"""The cookbook's consumers, which contain no code of totalorder, read an ordered topic."""

import runpy
import subprocess

import pytest
from deltalake import DeltaTable
from harness.spark_shared import shared_session
from ordered_topics.java import COOKBOOK
from ordered_topics.shop import values

from totalorder.export.topic import OrderedTopic

pytestmark = [pytest.mark.broker, pytest.mark.slow]


def export_after_a_crash(shop, partitions):
    """Export 60 events, with an aborted copy of the first half between the halves. Return the events."""
    shop.publish(30)
    shop.export(30, partitions=partitions)
    crashed = OrderedTopic(shop.settings())
    shop.callback(crashed.close)
    crashed.prepare()
    crashed.take_over()
    crashed.write(shop.order(30))
    crashed.flush()
    shop.publish(30)
    shop.export(30)
    return shop.order(60)


def test_kcat_prints_the_order(shop):
    order = export_after_a_crash(shop, 1)
    command = ["sh", COOKBOOK / "ordered_kcat.sh", shop.servers, f"{shop.domain}.out"]
    lines = subprocess.run(command, capture_output=True, check=True, timeout=120).stdout.splitlines()
    assert [line.split(b"\t")[2] for line in lines] == values(order)
    assert lines[-1].endswith(b",totalorder.sequence=60")


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(600)
def test_spark_writes_the_order_to_a_delta_table(shop, tmp_path):
    order, spark = export_after_a_crash(shop, 2), shared_session()
    append = runpy.run_path(str(COOKBOOK / "ordered_to_delta.py"))["append"]
    assert append(spark, shop.servers, f"{shop.domain}.out", str(tmp_path)).awaitTermination(400)
    rows = DeltaTable(tmp_path).to_pyarrow_table().sort_by("sequence").select(["topic", "key", "value"]).to_pylist()
    assert [tuple(row.values()) for row in rows] == [(one.topic, one.key, one.value) for one in order]
