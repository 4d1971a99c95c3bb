"""Runs an earlier release of Apache Kafka, with ZooKeeper. The jars are downloaded at the first use."""

import subprocess
from contextlib import ExitStack, contextmanager

from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import HOST, free_port
from totalorder.local.jars import cache_dir, run_ivy
from totalorder.local.java import OLDER, SHORT_RUN, find_java

_SETTINGS = """
auto.create.topics.enable=false
log.cleaner.dedupe.buffer.size=16777216
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
transaction.state.log.num.partitions=1
zookeeper.connection.timeout.ms=120000
"""


@contextmanager
def old_broker(release, directory):
    """Yields the address of a broker that keeps its data and logs in `directory`."""
    home = cache_dir() / f"kafka-{release}"
    if not (home / "jars").exists():
        run_ivy([("org.apache.kafka", "kafka_2.13", release)], home / "jars", home=home / "ivy", transitive=True)
    java = [find_java(OLDER).executable, "-Xmx512m", *SHORT_RUN.split(), "-Dzookeeper.admin.enableServer=false"]
    keeper_port = free_port()
    address = f"{HOST}:{free_port(besides=keeper_port)}"
    settings = {
        "org.apache.zookeeper.server.ZooKeeperServerMain": f"clientPortAddress={HOST}\nclientPort={keeper_port}\n"
        f"dataDir={directory}/zookeeper\n",
        "kafka.Kafka": f"{_SETTINGS}listeners=PLAINTEXT://{address}\nzookeeper.connect={HOST}:{keeper_port}\n"
        f"log.dirs={directory}/kafka\n",
    }
    with ExitStack() as stack:
        for main, text in settings.items():
            (path := directory / f"{main}.properties").write_text(text)
            log = stack.enter_context(path.with_suffix(".log").open("w"))
            process = subprocess.Popen([*java, "-cp", f"{home}/jars/*", main, path], stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)
        clients.admin(address, connect_timeout_s=180).close()
        yield address
