"""The programs that copy topics to one topic, each in a process of its own."""

import os
import time
from collections.abc import Sequence

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

from totalorder.local.jars import jar_paths
from totalorder.local.java import find_java
from totalorder.local.processes import Process, Processes

COMMIT_MS = 100
_AT_ONCE = 2_000


def export(processes: Processes, name: str, servers: str, domain: str, to: str, *words: str) -> Process:
    """Starts `totalorder export`. `words` are the topics and further flags."""
    flags = ("-b", servers, "--domain", domain, "--id", to, "--to", to, "--commit-interval-ms", str(COMMIT_MS))
    return processes.start_command(name, "export", *words, *flags)


def mirror_maker(processes: Processes, servers: str, topics: Sequence[str]) -> Process:
    """Runs MirrorMaker 2's source connector with one task, which copies each topic to `source.TOPIC`, at least once."""
    converter = "org.apache.kafka.connect.converters.ByteArrayConverter"
    worker = {
        "bootstrap.servers": servers,
        "key.converter": converter,
        "value.converter": converter,
        "offset.storage.file.filename": processes.folder / "mirror.offsets",
        "listeners": "http://127.0.0.1:0",
        "plugin.discovery": "service_load",
        "producer.linger.ms": 5,
        "producer.batch.size": 1_000_000,
        "producer.compression.type": "lz4",
    }
    connector = {
        "name": "mirror",
        "connector.class": "org.apache.kafka.connect.mirror.MirrorSourceConnector",
        "tasks.max": 1,
        "topics": ",".join(topics),
        "source.cluster.alias": "source",
        "target.cluster.alias": "target",
        "source.cluster.bootstrap.servers": servers,
        "target.cluster.bootstrap.servers": servers,
        "replication.factor": 1,
        "offset-syncs.topic.replication.factor": 1,
        "sync.topic.acls.enabled": "false",
    }
    paths = [processes.folder / "worker.properties", processes.folder / "mirror.properties"]
    for path, settings in zip(paths, (worker, connector), strict=True):
        path.write_text("".join(f"{name}={value}\n" for name, value in settings.items()), encoding="utf-8")
    classes = os.pathsep.join(map(str, [*jar_paths("connect"), *jar_paths("mirror")]))
    command = [find_java().executable, "-Xmx1g", "-cp", classes, "org.apache.kafka.connect.cli.ConnectStandalone"]
    return processes.start_program("mirror", *command, *paths)


def bare_loop(servers: str, topics: Sequence[str], to: str) -> None:
    """Copies records as they arrive, with their offsets in the same transactions and the export's producer settings."""
    shared = {"bootstrap.servers": servers, "log_level": 0}
    consumer = Consumer({**shared, "group.id": to, "enable.auto.commit": False, "fetch.queue.backoff.ms": 5})
    consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING) for topic in topics])
    producer = Producer({**shared, "transactional.id": to, "compression.type": "lz4", "retry.backoff.ms": 2})
    producer.init_transactions()
    while True:
        producer.begin_transaction()
        due = time.monotonic() + COMMIT_MS / 1000
        while time.monotonic() < due:
            for one in consumer.consume(_AT_ONCE, 0.01):
                producer.produce(to, one.value(), one.key(), 0, timestamp=one.timestamp()[1], headers=one.headers())
        offsets = [at for at in consumer.position(consumer.assignment()) if at.offset >= 0]
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata())
        producer.commit_transaction()
