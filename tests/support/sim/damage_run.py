"""A seeded run in which topic "a" is truncated, corrupted and repaired while consumers of all kinds read it.

The check uses only the written records, the job's output and the injected faults.
"""

import re
import sqlite3
from contextlib import ExitStack, closing

from sim.damage import DamagedDomain

from totalorder.errors import EventsLost
from totalorder.kafka.transport import NeedsRepair, Partition, headers_of
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import StampsAssembler
from totalorder.subscriber import Lost, Position
from totalorder.subscriber.live_position import LiveMismatch
from totalorder.subscriber.positions.sqlite import SqlitePositions


class Consumer:
    """An application that restarts after an error, and follows the error's advice."""

    def __init__(self, domain, name, topics, folder):
        rng = domain.rng
        self.domain, self.name, self.topics = domain, name, topics
        self.kind = rng.choice(["reader", "subscriber", "store"])
        self.settings = {
            "live": rng.random() < 0.5,
            "on_lost": rng.choice(["skip", "skip", "fail"]),
            "max_buffered": rng.choice([1, 4, 1_000]),
        }
        self.pace = rng.choice([1, 4, 30])
        self.path = folder / f"{name}.db"
        self.items, self.errors = [], []
        self.stream = self.start = None
        self.is_rewound = False

    def __repr__(self):
        return f"{self.kind} {self.name} of {self.topics} with {self.settings} after {self.errors}"

    def poll(self, times):
        """Polls some times. Only a running job can grant a subscription or resolve a live position."""
        try:
            if self.stream is None and self.domain.running:
                self._open()
            for _ in range(times if self.stream is not None else 0):
                if (item := self.stream.poll(0.05)) is not None:
                    self._apply(item)
                elif self.kind == "reader" and self.settings["live"]:
                    self.start = self.stream.live_frontier
        except (EventsLost, LiveMismatch) as error:
            self._follow_advice(error)

    def _open(self):
        domain, settings = self.domain, dict(self.settings)
        if self.start is not None:
            settings["start"] = self.start
        if self.kind == "reader":
            self.stream = domain.reader(self.topics, **settings)
            self.start = self.stream.position
            return

        if self.kind == "store":
            settings |= {"positions": SqlitePositions(self.path), "initial": "now"}
        self.stream = domain.subscriber(self.topics, self.name, live_transport=domain.transport(), **settings)
        self.start = None

    def _apply(self, item):
        self.items.append(item)
        if self.kind == "reader":
            self.start = item.position
        elif self.kind == "subscriber":
            self.stream.ack(item)
        else:
            with closing(sqlite3.connect(self.path)) as connection, connection:
                connection.execute("PRAGMA synchronous = OFF")
                self.stream.ack(item, within=connection)

    def _follow_advice(self, error):
        if "a" not in self.topics:
            raise error
        self.errors.append(error.what)
        self.close()

        if isinstance(error, EventsLost):
            assert self.settings["on_lost"] == "fail" or isinstance(error, NeedsRepair), self
            assert 'on_lost="skip"' in error.remedy, self
            assert "start=" not in error.remedy, self
            self.settings["on_lost"] = "skip"
        elif advised := re.search(r"--start (\S+)\)", error.remedy):
            self.start, self.is_rewound = Position.parse(advised[1]), True
        else:
            assert self.kind == "store", self

    def close(self):
        stream, self.stream = self.stream, None
        if stream is not None:
            stream.close()


class DamageRun:
    """Each record has its own timestamp, which identifies it. Stores are kept in `folder`."""

    def __init__(self, seed, folder):
        self.domain = domain = DamagedDomain(stamps_partitions=1)
        self.rng = rng = domain.rng
        rng.seed(seed)
        domain.has_epochs, domain.is_fair = rng.random() < 0.5, rng.random() < 0.3
        if rng.random() < 0.3:
            domain.kafka.policies["a"] = "compact"
        self.has_equal_values = rng.random() < 0.4
        """Only a repair reveals a replacement with an equal value, so consumers pause until then."""
        self.unsampled = set()
        """The records that vanished before the job saw their offsets. Nothing can report those."""
        self.consumers = [Consumer(domain, f"s{n}", topics, folder) for n, topics in enumerate(["ab", "a", "bc"])]

    def run(self):
        self.domain.subscriber("c", "first").close()  # Readers learn `topic_by` from a grant.
        with ExitStack() as stack:
            for consumer in self.consumers:
                stack.callback(consumer.close)
                consumer.poll(5)
            for _ in range(2):
                self._work()
                self._fault()
            self._work()

            self.domain.running = True
            for consumer in self.consumers * 4:
                consumer.poll(60)

    def _publish(self):
        for _ in range(self.rng.randint(0, 8)):
            self.domain.publish(self.rng.choice("aaabc"), "equal" if self.has_equal_values else None)
        if self.rng.random() < 0.1:
            self.domain.kafka.skip(Partition(self.rng.choice("ab"), 0))

    def _consume(self):
        for consumer in self.consumers:
            consumer.poll(self.rng.randint(0, consumer.pace))
            if self.rng.random() < 0.08:
                consumer.close()

    def _work(self):
        for _ in range(5):
            self.domain.running = self.rng.random() < 0.5
            self._publish()
            self._consume()

    def _fault(self):
        domain, rng = self.domain, self.rng
        domain.sequencer.look()
        at = domain.at("a", rng.randrange(2))
        first = max((one.end for one in domain.faults if one.source == at.source), default=0)
        if (end := domain.kafka.end(at)) <= first:
            return

        begin = rng.randrange(first, end)
        if rng.random() < 0.4:
            damage = domain.corrupt(at, begin, min(end, begin + rng.randint(1, 3)))
        else:
            domain.running = domain.sampling = False
            self._publish()
            self._consume()
            self.unsampled |= {record.timestamp_ms for record in domain.kafka.records(at, end, 100)}
            damage = domain.truncate(at, begin)

        meanwhile = (lambda: None) if self.has_equal_values else self._consume
        for _ in range(rng.randint(0, 3)):
            self._publish()
            meanwhile()
        domain.repair(damage, meanwhile)
        domain.now += 30 * self.has_equal_values

    def check(self):
        stamped = self._stamped()
        for consumer in self.consumers:
            self._check(consumer, stamped)

    def _stamped(self):
        """Returns the record that the job read at each stamped offset, in total order."""
        cuts = self.domain.sequencer.batches
        read = {(one.at.source, one.offset): one for cut in cuts for piece in cut.slices for one in piece}
        assembler, places = StampsAssembler(domain="d", partition=0), []
        for record in self.domain.kafka.ever(Partition("d.stamps", 0)):
            batch = assembler.add(record.value, headers_of(record), offset=record.offset)
            rows = batch.rows
            places += zip(rows.g.tolist(), (batch.sources[at] for at in rows.source), rows.offset.tolist(), strict=True)
        return {(source, offset): read[source, offset] for _, source, offset in sorted(places)}

    def _check(self, consumer, stamped):
        damaged = {(one.source, offset) for one in self.domain.faults for offset in range(one.begin, one.end)}
        delivered, reported = [], set()
        for item in consumer.items:
            source = Source(item.kafka_topic, item.topic_id, item.partition)
            assert source.topic in consumer.topics, consumer
            if isinstance(item, Lost):
                reported |= {(source, offset) for offset in range(item.first_offset, item.last_offset + 1)}
                continue

            place = source, item.offset
            if place in stamped:
                assert item.timestamp_ms == stamped[place].timestamp_ms, f"{place} is a new record: {consumer}"
            else:
                assert consumer.settings["live"], consumer
                assert place in damaged, consumer
            if item.timestamp_ms in delivered:
                may_repeat = consumer.is_rewound or (consumer.kind == "subscriber" and item.tag)
                assert may_repeat, f"{place} is repeated: {consumer}"
            else:
                delivered.append(item.timestamp_ms)

        assert reported <= damaged, f"{reported - damaged} are intact: {consumer}"
        for at, records in self.domain.kafka.history.items():
            for record in records if at.topic in set(consumer.topics) else ():
                is_known = record.timestamp_ms in delivered or (at.source, record.offset) in reported
                assert is_known or record.timestamp_ms in self.unsampled, f"{record} is missed: {consumer}"
        order = [record.timestamp_ms for record in stamped.values() if record.timestamp_ms in delivered]
        assert [time_ms for time_ms in delivered if time_ms in order] == order, consumer
