"""Reads a backlog with the DataFrame source and with Spark's Kafka source, in a session with Spark's defaults."""

import os
import sys
import time
from collections.abc import Mapping
from contextlib import closing
from statistics import median

from pyspark.sql import DataFrame, Observation, SparkSession, functions as F  # noqa: N812

from totalorder.bench.harness.deployment import DOMAIN, deployed
from totalorder.bench.harness.outcome import Outcome, Request, Table, progress
from totalorder.errors import Error
from totalorder.local.jars import jar_paths
from totalorder.local.java import find_java
from totalorder.spark import register
from totalorder.spark.bounds import Bounds
from totalorder.spark.options import SourceOptions
from totalorder.spark.task import read_range

_PARTITIONS, _RATE = 8, 50_000
_HISTORY_FACTOR, _OPENINGS = 100, 15


def run(request: Request) -> Outcome:
    """Publishes while the job runs, and then reads everything in each way, in alternating rounds."""
    events, rounds = request.size.pick(smoke=(5_000, 1), quick=(1_000_000, 1), full=(5_000_000, 3))
    progress("Starting a broker and the job")
    with deployed(_PARTITIONS) as deployment:
        options = {"kafka.bootstrap.servers": deployment.servers, "subscribe": ",".join(deployment.topics)}
        job, opening_s = deployment.start_job(), []
        for count in (events // _HISTORY_FACTOR, events - events // _HISTORY_FACTOR):
            progress(f"Publishing {count:,} events")
            deployment.publish(count, _RATE)
            deployment.wait_until_stamped()
            opening_s.append(_opening_s(options))
        deployment.stop(job)
        times: dict[str, list[float]] = {"totalorder": [], "kafka": [], "kafka, sorted": []}
        with _session() as spark:
            for way in list(times) * rounds:
                times[way].append(_read_s(spark, way, options, events))
                progress(f"{way}: {times[way][-1]:.1f} s")
    read_s = {way: median(each) for way, each in times.items()}
    reads = [(way, f"{seconds:.1f}", f"{seconds / read_s['totalorder']:.2f}") for way, seconds in read_s.items()]
    openings = [[*(f"{seconds * 1000:.0f}" for seconds in opening_s), f"{opening_s[1] / opening_s[0]:.2f}"]]
    return Outcome(
        data={"events": events, "read_s": read_s, "opening_s": opening_s},
        tables=[
            Table(title=f"Reading {events:,} events", columns=("source", "s", "time : totalorder's"), rows=reads),
            Table(title="Opening a task", columns=("1% of the history, ms", "all of it, ms", "ratio"), rows=openings),
        ],
    )


def _session() -> SparkSession:
    os.environ.update(JAVA_HOME=str(find_java().path), PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    builder = SparkSession.builder.config("spark.driver.extraClassPath", os.pathsep.join(map(str, jar_paths("spark"))))
    spark = builder.config("spark.ui.showConsoleProgress", "false").config("spark.log.level", "ERROR").getOrCreate()
    register(spark)
    return spark


def _read_s(spark: SparkSession, way: str, options: Mapping[str, str], events: int) -> float:
    began, seen = time.monotonic(), Observation()
    rows: DataFrame = spark.read.format(way.partition(",")[0]).options(domain=DOMAIN, **options).load()
    if way.endswith("sorted"):
        rows = rows.sort("timestamp", "topic", "partition", "offset")
    rows.observe(seen, F.count("value").alias("rows")).write.format("noop").mode("append").save()
    if seen.get["rows"] != events:
        raise Error(f"The source {way} gave {seen.get['rows']:,} rows for {events:,} events")
    return time.monotonic() - began


def _opening_s(given: Mapping[str, str]) -> float:
    """Returns the median time of tasks that read one event each, at evenly spaced positions."""
    options, times = SourceOptions.parse({"domain": DOMAIN, **given}, is_stream=False), []
    with closing(Bounds(options)) as bounds:
        newest = bounds.newest()
    for number in range(_OPENINGS):
        g, began = newest.g * number // _OPENINGS, time.monotonic()
        list(read_range(options, newest.at(g), newest.at(g + 1)))
        times.append(time.monotonic() - began)
    return median(times)
