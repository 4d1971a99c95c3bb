"""Uses totalorder as a notebook would: in a session that is already running, and with nothing to download.

It reads the domain into Delta, runs both jobs and the audits, and prints what it found as JSON.
"""

import json
import os
import runpy
import sys
from importlib.util import find_spec
from pathlib import Path

from pyspark.sql import SparkSession

import totalorder as to
from totalorder.cli.app import main
from totalorder.config import make_settings
from totalorder.kafka.kafka_python import clients
from totalorder.local.jars import jar_paths
from totalorder.sinks.session import QUICK, delta_conf
from totalorder.streaming.runner import Sequencer

COOKBOOK = Path(__file__).parents[3] / "docs/cookbook"
servers, domain, topics, folder = sys.argv[1:]
platform = {"spark.driver.extraClassPath": os.pathsep.join(map(str, jar_paths("spark"))), "spark.ui.enabled": "false"}
platform["spark.sql.shuffle.partitions"] = "3"
spark = SparkSession.builder.master("local[2]").config(map=QUICK | delta_conf() | platform).getOrCreate()
os.environ["TOTALORDER_CACHE"] = f"{folder}/downloads"
spark.range(3).createTempView("events")


def settings():
    """Return the session's settings, except those that Delta itself sets."""
    return {item for item in spark.conf.getAll.items() if "fieldId" not in item[0] and "lastCommit" not in item[0]}


def command(*words):
    try:
        main([*words, "--tables", f"{folder}/tables"])
    except SystemExit as ended:
        if ended.code:
            raise


def append():
    start = runpy.run_path(str(COOKBOOK / "delta_table.py"))["append"]
    start(spark, servers, domain, topics, f"{folder}/ordered").awaitTermination()


before = settings()
append()
where = {"domain": domain, "bootstrap_servers": servers}
with (
    Sequencer(make_settings(topics=topics.split(","), checkpoint_dir=f"{folder}/checkpoint", **where)),
    to.Subscriber(topics.split(","), id="r", **where) as subscriber,
    clients.producer(servers) as producer,
):
    producer.send(topics.split(",")[0], b"-1").get(300)
    for event in subscriber.catch_up(300):
        subscriber.ack(event)
append()
command("lineage", "--domain", domain, "--bootstrap-servers", servers, "--until-caught-up")
command("audit", "--engine", "spark")
options = {"kafka.bootstrap.servers": servers, "domain": domain, "subscribe": topics, "minPartitions": 2}
found = {
    "version": spark.version,
    "changed": dict(settings() ^ before),
    "own_view": spark.table("events").columns,
    "batch": [row.g for row in spark.read.load(format="totalorder", **options).collect()],
}
if find_spec("delta"):
    found["audited"] = runpy.run_path(str(COOKBOOK / "audit_tables.py"))["audit"](spark, f"{folder}/tables")
sys.stdout.write(json.dumps(found) + "\n")
