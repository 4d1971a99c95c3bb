"""The model's records on a real broker, in a domain that a thread sequences."""

import time
from contextlib import contextmanager
from random import Random

from confluent_kafka import OFFSET_END, TopicPartition
from confluent_kafka.admin import AdminClient
from harness.thread_sequencer import ThreadSequencer
from waiting import wait_until

from debezium import model
from totalorder.cdc import Transactions
from totalorder.kafka.kafka_python import clients

WAIT_S = 60.0


class Published:
    """One connector with a history, whose records a test sends when it chooses."""

    def __init__(self, servers, name, seed, commits):
        self.servers, self.name, self.random = servers, name, Random(seed)
        self.commits = model.history(self.random, commits)
        self.connector = model.Debezium(name, version="3.4", random=self.random)
        self.clicks = f"{name}-clicks"
        self.topics = {f"{name}.{table}": model.PARTITIONS for table in model.TABLES}
        self.topics |= dict.fromkeys((f"{name}.transaction", f"{name}.notification", self.clicks), 1)
        self.tables = {name: list(model.TABLES)}
        self.connector.now_ms = now_ms = round(time.time() * 1000) - 600_000  # Kafka must not expire the records
        for commit in self.commits:
            commit.time_ms += now_ms - model.START_MS

    def records(self, *indexes):
        """The records of these commits."""
        commits = self.commits
        return [each for at in indexes for each in self.connector.transaction(commits, at, commits[at - 1].lsn)]

    def busy(self, count):
        """The first commits that have at least two rows."""
        return [at for at, commit in enumerate(self.commits) if len(commit.writes) >= 2][:count]

    def id(self, index):
        return f"{self.name}:{self.commits[index].xid}"

    def click(self, value=b"click"):
        return model.Record(self.clicks, 0, None, value, (), self.connector.now_ms)

    def send(self, records):
        """Publish records. They precede those of later calls in the order, and so does STARTED what follows it."""
        sent = []
        for each in (each for each in records if each.key or each.value):  # kafka-python refuses the others
            fields = (each.value, each.key, list(each.headers), each.partition, each.sent_ms)
            sent.append(self.producer.send(each.topic, *fields))
            if b'"STARTED"' in (each.value or b""):
                self._await_sample(sent)
        self._await_sample(sent)

    def _await_sample(self, sent):
        self.producer.flush()
        written = [future.get(WAIT_S) for future in sent]
        ends = {each.topic_partition: each.offset + 1 for each in written if each.topic in self.topics}
        sampled = self.sequencer._next
        wait_until(lambda: all(sampled.get(at, 0) >= end for at, end in ends.items()), "a sample", bound_s=WAIT_S)

    def stream(self, **options):
        options = {"id": "replica", "domain": self.name, "bootstrap_servers": self.servers, **options}
        return Transactions(options.pop("tables", self.tables), **options)


@contextmanager
def published(broker, admin, name, *, seed=1, commits=30):
    source = Published(broker.bootstrap_servers, name, seed, commits)
    admin.create_topics({topic: {"num_partitions": count} for topic, count in source.topics.items()})
    admin.wait_for_topics(list(source.topics), timeout_ms=60_000)
    sequencer = source.sequencer = ThreadSequencer(source.servers, name, source.topics)
    with sequencer, clients.producer(source.servers) as source.producer:
        yield source


def delete_records(servers, topics):
    """Empty topics, as retention would."""
    admin = AdminClient({"bootstrap.servers": servers})
    known = admin.list_topics(timeout=WAIT_S).topics
    ends = [TopicPartition(topic, number, OFFSET_END) for topic in topics for number in known[topic].partitions]
    for future in admin.delete_records(ends).values():
        future.result(WAIT_S)


def poll_until(stream, condition, handle=None):
    """Return the items that arrive until `condition(items)` holds."""
    items, deadline = [], time.monotonic() + WAIT_S
    while not condition(items):
        assert time.monotonic() < deadline, f"only {items} arrived"
        if (item := stream.poll(0.05)) is not None:
            items.append(item)
            if handle is not None:
                handle(item)
    return items


def take(stream, count, handle=None):
    return poll_until(stream, lambda items: len(items) == count, handle)
