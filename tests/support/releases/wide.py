"""Adds the domain `wide` to the directory that `scenario` wrote, if the release has concurrent handlers.

The newest entry in its offset log has packed samples. The subscriber `pool` was killed while the handler of its first
event was running, so `pool.db` has marks for the later events that are in its table `seen`.
"""

import contextlib
import itertools
import json
import os
import signal
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

import totalorder as to

DOMAIN, TOPIC, PARTITIONS = "wide", "readings", 40
WAIT_S = 600.0


def pool(servers, root):
    where = {"domain": DOMAIN, "bootstrap_servers": servers, "positions": to.SqlitePositions(root / "pool.db")}
    return to.Subscriber([TOPIC], id="pool", initial="earliest", lease_s=0, start_timeout_s=WAIT_S, **where)


def apply(event, database):
    database.execute("INSERT INTO seen VALUES (?)", (int(event.key),))


def rows(root, query):
    with contextlib.closing(sqlite3.connect(root / "pool.db", timeout=WAIT_S)) as database:
        return [value for (value,) in database.execute(query)]


def newest_version(root):
    """Return the version of the newest entry in the offset log."""
    newest = max((root / DOMAIN / "query" / "offsets").glob("[0-9]*"), key=lambda path: int(path.name))
    return json.loads(newest.read_text().splitlines()[2])["version"]


def crash(servers, root):
    """Apply one event of each partition, except the first of them, and die."""

    def handle(event, database):
        if event.n > 1:
            return apply(event, database)
        if len(rows(root, "SELECT * FROM seen")) == PARTITIONS - 1:
            os.kill(os.getpid(), signal.SIGKILL)
        raise RuntimeError("not yet")

    rows(root, "CREATE TABLE seen (number INTEGER)")
    pool(servers, root).run(handle, concurrency=4, keys=lambda event: [event.key], retry=to.Retry(times=100))


def main(root):
    with to.LocalBroker(data_dir=root / "broker") as broker:
        servers, numbers = broker.bootstrap_servers, itertools.count()
        admin, producer = AdminClient({"bootstrap.servers": servers}), Producer({"bootstrap.servers": servers})
        admin.create_topics([NewTopic(TOPIC, PARTITIONS, config={"retention.ms": "-1"})])[TOPIC].result(WAIT_S)

        def publish():
            for partition in range(PARTITIONS):
                producer.produce(TOPIC, b"", b"%d" % next(numbers), partition=partition)
            assert producer.flush(WAIT_S) == 0

        config = root.with_name("wide.toml")
        config.write_text(f"topics = ['{TOPIC}']\ntrigger_ms = 20000\n[topic_settings]\nstamps_retention_ms = -1\n")
        flags = ["--config", config, "--domain", DOMAIN, "-b", servers, "--checkpoint-dir", root / DOMAIN]
        publish()
        with subprocess.Popen([sys.executable, "-m", "totalorder.cli", "sequence", *flags]) as job:
            try:
                assert subprocess.run([sys.executable, __file__, root, servers]).returncode == -signal.SIGKILL
                while newest_version(root) < 3:
                    assert job.poll() is None
                    publish()
                    time.sleep(0.15)
            finally:
                job.terminate()
    assert newest_version(root) >= 3
    (root / "wide.json").write_text(json.dumps({"events": next(numbers)}) + "\n", encoding="utf-8")


if __name__ == "__main__" and tuple(map(int, to.__version__.split(".")[:2])) >= (0, 5):
    if sys.argv[2:]:
        crash(sys.argv[2], Path(sys.argv[1]))
    else:
        main(Path(sys.argv[1]))
