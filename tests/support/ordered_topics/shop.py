"""A domain on a real broker, with helpers to publish events, run exports in threads and read their topics."""

import re
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, contextmanager
from itertools import count

import numpy as np
from confluent_kafka import Producer
from harness.thread_sequencer import ThreadSequencer
from kafka import TopicPartition
from waiting import wait_until

from totalorder.cli.app import main
from totalorder.export import records
from totalorder.export.loop import Export
from totalorder.export.settings import ExportSettings
from totalorder.export.verify import verify
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.kafka_python.topic_creation import NewTopic
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.sequencer.wire.cuts import Cut, encode_cut
from totalorder.subscriber import Reader

BOUND_S = 90.0


class ShopSequencer(ThreadSequencer):
    """It lists its topics in key cuts, which patterns need, and does not stamp the events with values in `unread`."""

    unread = ()
    last_topic = None
    """A topic whose events go last in each batch, as if the slice log had been replaced."""

    _listed = None

    def _sample(self, producer):
        # As in the job, a cut needs a batch. Otherwise a pattern would request the new topic while the response is
        # held back, and live delivery pauses during a request.
        if self._listed is not self._layout and self.stamping.is_set():
            self._listed = self._layout
            self._write_key_cut(producer)
        super()._sample(producer)

    def _stamp(self, state, rows, producer):
        if self._listed is not self._layout:  # stamping has resumed since the sample
            self._sample(producer)
        return super()._stamp(state, rows, producer)

    def _write_key_cut(self, producer):
        sources, none = tuple(self._layout.sources), np.zeros(0, np.int64)
        columns = {"begins": np.zeros(len(sources), np.int64), "slice_start": np.zeros(2, np.int64)}
        cut = Cut(domain=self.domain, incarnation=0, cut=1, sources=sources, source_index=none, count=none, **columns)
        record = encode_cut(cut, is_key=True)
        producer.send(self.names.cuts, record.value, headers=list(record.headers)).get(BOUND_S)

    def _row(self, record):
        row = super()._row(record)
        return row._replace(offset=-1) if record.value in self.unread else row

    def _rows(self):
        rows = [row for row in super()._rows() if row.offset >= 0]
        return [row._replace(slice=rows[-1].slice + 1) if row[0] == self.last_topic else row for row in rows]

    def add(self, topic):
        self.event_topics.append(topic)
        self._ask(self.event_topics)
        assert self._reading.wait(BOUND_S)


class Shop(ExitStack):
    """The domain `name` with the topics `orders` and `payments`, which have two partitions each."""

    def __init__(self, servers, name, *more, configs=None):
        super().__init__()
        self.servers, self.domain = servers, name
        self.orders, self.payments, *self.more = (f"{name}-{stem}" for stem in ("orders", "payments", *more))
        self.topics = [self.orders, self.payments]
        self.inspector = self.enter_context(closing(TopicInspector(servers, {})))
        self.admin = self.enter_context(kafka_clients.admin(servers))
        for topic in [*self.topics, *self.more]:
            self.create(topic, 2, **configs or {})
        self.sequencer = self.enter_context(ShopSequencer(servers, name, [*self.topics, *self.more]))
        settings = {"bootstrap.servers": servers, "enable.idempotence": True, "log_level": 0}
        self.producer = Producer({**settings, "message.max.bytes": 2_000_000})
        self._numbers = count()

    def create(self, topic, partitions=1, **configs):
        """Create a topic. `configs` have _ for the dots."""
        configs = {name.replace("_", "."): value for name, value in configs.items()}
        self.inspector.create(NewTopic(name=topic, partitions=partitions, configs=configs))

    def delete(self, topic):
        self.admin.delete_topics([topic])
        wait_until(lambda: topic not in self.admin.list_topics(), f"{topic} is deleted")
        self.inspector = self.enter_context(closing(TopicInspector(self.servers, {})))  # it remembers topic ids

    def trim(self, topic, partition=0, offset=-1):
        """Delete a partition's records below an offset, or all of them."""
        self.admin.delete_records({TopicPartition(topic, partition): offset})

    def send(self, topic, value=b"v", **fields):
        """Write one record, and wait for it."""
        failures = []
        self.producer.produce(topic, value, on_delivery=lambda error, _: failures.append(error), **fields)
        assert (self.producer.flush(BOUND_S), failures) == (0, [None])

    def publish(self, events, *, keys=50):
        """Write events with distinct values to all partitions, and return the values."""
        numbers = [next(self._numbers) for _ in range(events)]
        for n in numbers:
            self.producer.produce(self.topics[n % 2], b"event %d" % n, b"key %d" % (n * 7 % keys), n // 2 % 2)
        assert self.producer.flush(BOUND_S) == 0
        return [b"event %d" % n for n in numbers]

    def order(self, events, **arguments):
        """Return the first events that a Reader gives, by their stamps."""
        found, arguments = [], {"topics": self.topics, "client": "confluent", **arguments}
        with Reader(domain=self.domain, bootstrap_servers=self.servers, **arguments) as reader:
            while len(found) < events:  # The bound is for each batch, because a long test leaves a long backlog.
                batch = reader.poll_batch(10_000, BOUND_S)
                assert len(batch), f"no event within {BOUND_S:g} s, after {len(found)} of {events}"
                found.extend(batch)
        return found

    def settings(self, **given):
        """Return an export's settings. By default it copies both topics to `<domain>.out`."""
        own = {"id": "export", "to": f"{self.domain}.out", "domain": self.domain, "bootstrap_servers": self.servers}
        own |= {"topics": () if "pattern" in given else self.topics, "commit_interval_ms": 20}
        return ExportSettings(**own | given)

    @contextmanager
    def exporting(self, start="earliest", **given):
        """Run an export in a thread during the block. Its error, if any, is raised at the end."""
        running = Running(Export(self.settings(**given), start))
        try:
            if not given.get("standby"):
                running.wait(lambda: running.export.state == "ok", "the export starts")
            yield running
        finally:
            running.export.stop()
            running.join()

    def run(self, start="earliest", *, resets=False, **given):
        """Run an export that is expected to end by itself."""
        running = Running(Export(self.settings(**given), start, resets=resets))
        try:
            running.join()
        finally:
            running.export.stop()

    def export(self, events, start="earliest", **given):
        """Run an export until it has committed this many events."""
        with self.exporting(start, **given) as running:
            running.wait_for(events)

    def verify(self, **given):
        return verify(self.settings(**given))

    def partitions(self, topic=None):
        """Return the committed records of each partition."""
        topic = topic or f"{self.domain}.out"
        ranges = self.inspector.settled_ranges(topic, self.inspector.describe(topic).partitions)
        return [list(found) for found in self.inspector.read(topic, dict(enumerate(ranges)))]

    def exported(self, topic=None):
        """Return the committed records of all partitions, by their sequence numbers."""
        found = [record for partition in self.partitions(topic) for record in partition]
        return sorted(found, key=lambda record: records.sequence_of(record.headers) or 0)

    def call(self, *words, topics=None):
        """Run `totalorder export` in this process, with flags that make it end. Return its exit code."""
        own = ["--domain", self.domain, "-b", self.servers, "--id", "export", "--to", f"{self.domain}.out"]
        return call(*topics or self.topics, *own, *words)

    def command(self, *words, **arguments):
        """Start `totalorder export` for both topics."""
        own = ["--domain", self.domain, "-b", self.servers, "--id", "export", "--to", f"{self.domain}.out"]
        command = [sys.executable, "-m", "totalorder.cli", "export", *self.topics, *own, *words]
        process = subprocess.Popen(command, **arguments)
        self.callback(lambda: (process.kill(), process.wait()))
        return process


class Running:
    """An export in a thread."""

    def __init__(self, export):
        self.export, self._failure = export, None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self):
        try:
            self.export.run()
        except BaseException as error:
            self._failure = error

    def wait(self, condition, what):
        """Wait for a condition. Raises the export's error if it ends first."""
        wait_until(lambda: condition() or not self._thread.is_alive(), what, bound_s=BOUND_S)
        if not self._thread.is_alive() and not condition():
            self.join()
            raise AssertionError(f"the export ended before this: {what}")

    def wait_for(self, events):
        self.wait(lambda: self.export.topic.committed >= events, f"{events} events are committed")

    def join(self):
        """Wait for the end, and raise the export's error once."""
        self._thread.join(BOUND_S)
        assert not self._thread.is_alive(), "the export did not end"
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure


def call(*words):
    try:
        main(["export", *words])
    except SystemExit as end:
        return end.code or 0
    return 0


def advice(caught, flag):
    """Return the words of the quoted flags, starting with this one, in the remedy of a caught error."""
    return re.search(rf"`({flag} [^`]+)`", caught.value.remedy)[1].split()


def values(found):
    """Return the values of events or records."""
    return [one.value for one in found]
