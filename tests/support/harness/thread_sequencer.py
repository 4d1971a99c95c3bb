"""A small sequencer over a real Kafka broker, in a thread of the test: the engine and the codec without Spark.

For tests of the subscriber alone; it has no checkpoint and no preflight. Each poll of its consumer is an offset
sample, which it appends to the slice log. Like the job, it stamps the slices that it reads back.
"""

import threading
import time
import zlib
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from types import TracebackType
from typing import Any, Self

import numpy as np
from kafka import TopicPartition
from waiting import wait_until

from totalorder.errors import Error
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.transport import Record
from totalorder.sequencer.batch import Batch, Row
from totalorder.sequencer.engine import EngineConfig, initial_state, step
from totalorder.sequencer.slice_author import Sample, SliceAuthor
from totalorder.sequencer.state import State
from totalorder.sequencer.wire.control import Retire, answer_key, encode_answer, encode_request
from totalorder.sequencer.wire.cuts import Cut, encode_cut
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.log import Slice, SliceLog
from totalorder.sequencer.wire.slices.records import Layout
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.sequencer.wire.stamps_codec import encode_stamps
from totalorder.subscriber.fetch.topic_names import topic_of


class ThreadSequencer:
    """Runs for the duration of a `with` block."""

    def __init__(
        self, bootstrap_servers: str, domain: str, event_topics: Iterable[str], *, partitions: int = 2, **engine: Any
    ) -> None:
        self.servers, self.domain, self.event_topics = bootstrap_servers, domain, list(event_topics)
        self.names = DomainTopics(domain=domain)
        self.config = EngineConfig(domain=domain, identity="thread", stamps_partitions=partitions, **engine)
        self.failure: BaseException | None = None
        self._ids: dict[str, str] = {}
        self._next: dict[TopicPartition, int] = {}
        self._read: list[str] = []
        """The event topics that are to be read."""
        self._services: list[str] = []
        """`<domain>.services`, once it is read."""
        self._services_due_s = 0.0
        self._asked, self._reading = threading.Event(), threading.Event()
        self._stop = threading.Event()
        self.stamping = threading.Event()
        """Clear it to hold back responses and stamps. The slice log goes on, as it does with a standby sampler."""
        self.stamping.set()
        self.topic_order: tuple[str, ...] = ()
        self.heartbeat_ms = 200
        self.stamps_version = 5
        self.publishes_cuts = False
        """Set it before the start for patterns and `until="end"`. Every cut is then a key cut."""
        self._cut, self._cut_ends = 0, dict[Source, int]()
        self._author, self._log = SliceAuthor(), SliceLog()
        self._slices: deque[Slice] = deque()
        self._fetched: dict[TopicPartition, deque[Any]] = defaultdict(deque)
        self._written, self._written_s = 0, 0.0
        """The offset after this sequencer's newest record in the slice log, and when it was written."""
        self._thread = threading.Thread(target=self._guarded, name=f"sequencer-{domain}")

    def __enter__(self) -> Self:
        with kafka_clients.admin(self.servers) as admin:
            compact = {"cleanup.policy": "compact"}
            admin.create_topics(
                {
                    self.names.control: {"num_partitions": 1},
                    self.names.grants: {"num_partitions": 1, "configs": compact},
                    self.names.positions: {"num_partitions": self.config.stamps_partitions, "configs": compact},
                    self.names.stamps: {"num_partitions": self.config.stamps_partitions},
                    self.names.receipts: {"num_partitions": self.config.stamps_partitions},
                    self.names.cuts: {"num_partitions": 1},
                    self.names.slices: {"num_partitions": 1},
                    self.names.state: {"num_partitions": 1},
                }
            )
            admin.wait_for_topics(sorted(self.names.own()))
        self._ask(self.event_topics)
        self._thread.start()
        assert self._reading.wait(30)
        return self

    def wait_for_slice_log(self) -> None:
        """Wait for the log's first record, which `sites join` needs."""
        wait_until(lambda: self._written > 0, "the first record of the slice log")

    @property
    def has_unstamped(self) -> bool:
        """Whether it has fetched records that no batch has taken yet."""
        return any(list(self._fetched.values()))

    @contextmanager
    def apart_from(self, topic: str) -> Iterator[None]:
        """Stop reading a topic during the block, so that it can be deleted and recreated. Retire it afterwards."""
        former, seen = self._ids[topic], {at.partition: end for at, end in self._next.items() if at.topic == topic}
        self._ask([name for name in self.event_topics if name != topic])
        assert self._reading.wait(30)
        yield
        for partition in seen:
            self._next.pop(TopicPartition(topic, partition))
        request = Retire(id="thread", nonce="n", topic=topic, topic_id=former, seen=seen)
        with kafka_clients.producer(self.servers) as producer:
            producer.send(self.names.control, value=encode_request(request), partition=0).get(10)
        self._ask(self.event_topics)
        assert self._reading.wait(30)

    def admit(self, *topics: str) -> None:
        """Also read these topics, and any partitions that were added to the others."""
        self.event_topics += topics
        self._ask(self.event_topics)
        assert self._reading.wait(30)

    def _ask(self, topics: Iterable[str]) -> None:
        """Make the thread read these event topics."""
        self._read = list(topics)
        with kafka_clients.admin(self.servers) as admin:
            self._ids |= {
                topic["name"]: str(topic["topic_id"])
                for topic in admin.describe_topics([self.names.control, *self._read])
            }
        self._reading.clear()
        self._asked.set()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stop.set()
        self._thread.join(30)
        assert not self._thread.is_alive()
        if self.failure is not None:
            raise self.failure

    def _guarded(self) -> None:
        try:
            self._run()
        except BaseException as error:
            self.failure = error

    def _run(self) -> None:
        state = initial_state(self.config)
        self._metadata = MetadataClient(self.servers, {}, timeout_s=1.0)
        with closing(self._metadata), kafka_clients.producer(self.servers) as producer:
            while not self._stop.is_set():
                with kafka_clients.consumer(self.servers, fetch_max_wait_ms=20) as consumer:
                    self._asked.clear()
                    self._assign(consumer)
                    self._reading.set()
                    state = self._sequence(state, consumer, producer)

    def _assign(self, consumer: Any) -> None:
        read = [self.names.control, *self._read, *self._services]
        topics = {topic: len(consumer.partitions_for_topic(topic)) for topic in read}
        self._layout = Layout(
            topics=tuple((KafkaTopic(topic, self._ids[topic]), count) for topic, count in topics.items()),
            topic_order=self.topic_order,
            topic_by=self.config.topic_by,
            backlog_above=100_000,
            heartbeat_ms=self.heartbeat_ms,
            incarnation=self.config.incarnation,
        )
        self._places = [TopicPartition(source.topic, source.partition) for source in self._layout.sources]
        self._author.want(self._layout, np.array([self._next.setdefault(at, 0) for at in self._places]))
        slices = TopicPartition(self.names.slices, 0)
        consumer.assign([*self._places, slices])
        consumer.seek(slices, self._log.next_offset)
        for at in self._places:
            consumer.seek(at, self._next[at])

    def _sequence(self, state: State, consumer: Any, producer: Any) -> State:
        """Stamp events until the set of topics changes."""
        while not self._stop.is_set() and not (self._asked.is_set() and not any(self._fetched.values())):
            for at, records in consumer.poll(timeout_ms=50).items():
                if at.topic == self.names.slices:
                    pieces = (self._log.add(record.offset, record.value) for record in records)
                    self._slices += [piece for piece in pieces if piece is not None and len(piece.indexes)]
                elif not self._asked.is_set():
                    self._fetched[at] += records
            if not self._asked.is_set():
                # position() would wait for a partition that has no leader.
                positions = {at: consumer._subscription.assignment[at].position for at in self._places}
                self._next |= {at: found.offset for at, found in positions.items() if found is not None}
            self._sample(producer)
            if self.stamping.is_set() and (rows := self._rows()):
                state = self._stamp(state, rows, producer)
            if not self._asked.is_set() and self._finds_services():
                break
        return state

    def _finds_services(self) -> bool:
        """Like the job, admit `<domain>.services` when it appears."""
        name = self.names.services
        if self._services or name in self.event_topics or time.monotonic() < self._services_due_s:
            return False
        self._services_due_s = time.monotonic() + 0.2
        with suppress(Error):
            if found := self._metadata.describe([name]).topics.get(name):
                self._ids[name], self._services = found.topic_id, [name]
        return bool(self._services)

    def _sample(self, producer: Any) -> None:
        """Append to the slice log, once the previous records have been read back."""
        author, log, clock_ms = self._author, self._log, time.time_ns() // 1_000_000
        if log.next_offset < self._written:
            return
        author.keep_up(log.time_ms, clock_ms)
        ends = np.array([self._next[at] for at in self._places])
        key, values = author.key(log), author.samples(log, [Sample(self._layout.sources, ends, clock_ms)])
        if not values and time.monotonic() >= self._written_s + self.heartbeat_ms / 1000:
            values = [author.heartbeat(clock_ms)]
        for value in values if key is None else [key, *values]:
            self._written = producer.send(self.names.slices, value=value, partition=0).get(60).offset + 1
            self._written_s = time.monotonic()

    def _rows(self) -> list[Row]:
        """Return the records of the slices that have been fetched completely."""
        rows: list[Row] = []
        for number in range(len(self._slices)):
            ranges = [part for part in self._slices[0].ranges if part.source in self._layout.index_of]
            ends = {TopicPartition(part.source.topic, part.source.partition): part.end for part in ranges}
            if any(self._next[at] < end for at, end in ends.items()):
                break
            self._slices.popleft()
            for at, end in ends.items():
                while self._fetched[at] and self._fetched[at][0].offset < end:
                    rows.append(self._row(self._fetched[at].popleft())._replace(slice=number))
        return rows

    def _stamp(self, state: State, rows: list[Row], producer: Any) -> State:
        cut = self._publish_cut(rows, producer) if self.publishes_cuts else 1
        batch = Batch.of(time.time_ns() // 1_000_000, rows, cut=cut, topic_order=self.topic_order, by_slice=True)
        state, effects = step(state, batch, {}, stamps_version=self.stamps_version)
        for answer in effects.answers:
            producer.send(self.names.grants, key=answer_key(answer), value=encode_answer(answer), partition=0)
        for stamped in effects.stamps:
            for part in encode_stamps(stamped):
                producer.send(
                    self.names.stamps, value=part.value, headers=list(part.headers), partition=stamped.partition
                )
        producer.flush(60)
        return state

    def _publish_cut(self, rows: list[Row], producer: Any) -> int:
        sources, self._cut = self._layout.sources, self._cut + 1
        begins = [self._cut_ends.get(source, 0) for source in sources]
        self._cut_ends |= {Source(row[0], self._ids[row[0]], row.partition): row.offset + 1 for row in rows}
        ends = [self._cut_ends.get(source, 0) for source in sources]
        cut = Cut.of(
            domain=self.domain,
            incarnation=self.config.incarnation,
            cut=self._cut,
            sources=sources,
            begins=begins,
            ends=ends,
            looks=[],
            times=[self._log.time_ms],
        )
        record = encode_cut(cut, is_key=True)
        producer.send(self.names.cuts, value=record.value, headers=list(record.headers), partition=0).get(60)
        return self._cut

    def _row(self, record: Any) -> Row:
        control = record.topic == self.names.control
        value = record.value
        seen = Record(
            record.topic, record.partition, record.offset, record.key, value, tuple(record.headers), record.timestamp
        )
        return Row(
            record.topic,
            record.partition,
            record.offset,
            record.timestamp,
            "" if control else topic_of(seen, self.config.topic_by, self.names.services) or "",
            0 if value is None else zlib.crc32(value),
            (value or b"") if control else None,
            topic_id="" if control else self._ids[record.topic],
        )
