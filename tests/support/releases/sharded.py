"""Writes the domains in tests/fixtures/sharded, with 0.12.0 on the path: `python sharded.py DIRECTORY`.

Each domain in `CASES` orders its own Kafka topic by key, and has a checkpoint under its name. Its subscriber `all` was
granted every key before the first event, and has received nothing. `stamped` events were complete when the job stopped.
A job that was killed had then planned one more batch with `MORE` events, and had written only some of its stamps.
"""

import sys
import time
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

import totalorder as to

KEYS = tuple(f"k{number}" for number in range(12))
MORE = 24
WAIT_S = 600.0


class Case(NamedTuple):
    shards: int = 4
    stamped: int = 60
    written: int | None = None
    """The number of stamps partitions that have the batch in which the job was killed."""
    operator: str = "transformWithState"
    is_recovered: bool = False


CASES = {
    "one-killed": Case(shards=1, written=2),
    "four": Case(),
    "four-killed": Case(written=2),
    "four-planned": Case(written=0),
    "four-grouped": Case(written=1, operator="applyInPandasWithState"),
    "four-recovered": Case(is_recovered=True),
    "four-unused": Case(stamped=0),
}


def publish(servers, name, numbers):
    producer = Producer({"bootstrap.servers": servers})
    for number in numbers:
        producer.produce(name, b"%d" % number, KEYS[number % len(KEYS)], partition=number % 2)
    assert producer.flush(WAIT_S) == 0


def subscriber(servers, name, id_="all", keys=KEYS):
    return to.Subscriber(keys, id=id_, domain=name, bootstrap_servers=servers, lease_s=0, start_timeout_s=WAIT_S)


def await_events(job, count):
    while job.processed.events < count:
        assert not job.wait(0.1)


def write(servers, root, name, case, spark):
    from pyspark.sql import functions

    from totalorder.config import make_settings
    from totalorder.streaming.query import plan
    from totalorder.streaming.recover import recover
    from totalorder.streaming.runner import Sequencer

    where = {"domain": name, "bootstrap_servers": servers, "topics": (name,), "topic_by": "key", "shards": case.shards}
    where |= {"keyframe_every": 4, "topic_settings": {"stamps_retention_ms": -1}}
    first = root.with_name("lost") if case.is_recovered else root / name
    settings = make_settings(checkpoint_dir=str(first), **where)
    with Sequencer(settings, spark=spark) as job:
        if case.stamped:
            subscriber(servers, name).close()
            publish(servers, name, range(case.stamped))
            await_events(job, case.stamped)
            subscriber(servers, name, "late", (*KEYS[:5], "other")).close()  # This leaves pending entries.
    if case.is_recovered:
        recover(make_settings(checkpoint_dir=str(root / name), **where), settle_s=0.5)
    if case.written is None:
        return

    publish(servers, name, range(case.stamped, case.stamped + MORE))
    whole, is_written = plan.sequence, functions.col("partition") < case.written
    with (
        patch.object(plan, "sequence", lambda *given, **named: whole(*given, **named).where(is_written)),
        Sequencer(settings, spark=spark),
    ):
        commits = first / "query" / "commits"
        while not (found := [path for path in commits.glob("[0-9]*") if is_last(path, case)]):
            time.sleep(0.1)
    (last,) = found
    last.unlink()


def is_last(commit, case):
    end = (case.stamped + MORE) // 2
    return f"[{end}, {end}]" in (commit.parents[1] / "offsets" / commit.name).read_text()


def main(root):
    from totalorder.config import make_settings
    from totalorder.jobs.spark.session import prepare, start_session

    prepare("local[2]")
    spark = start_session(make_settings(topic_pattern=".*", checkpoint_dir=str(root)))
    with to.LocalBroker(data_dir=root / "broker") as broker:
        admin = AdminClient({"bootstrap.servers": broker.bootstrap_servers})
        topics = [NewTopic(name, 2, config={"retention.ms": "-1"}) for name in CASES]
        for created in admin.create_topics(topics).values():
            created.result(WAIT_S)
        for name, case in CASES.items():
            with patch("totalorder.streaming.driver.startup.choose_operator", return_value=case.operator):
                write(broker.bootstrap_servers, root, name, case, spark)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
