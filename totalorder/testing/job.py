"""The sequencer job on a SimKafka: offset samples, cuts, and the real engine and wire codecs."""

import zlib
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field

from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.batch import Batch, Row
from totalorder.sequencer.engine import Effects, initial_state, step
from totalorder.sequencer.state import EngineConfig, State
from totalorder.sequencer.wire.control import answer_key, encode_answer
from totalorder.sequencer.wire.cuts import CutEncoder
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.log import Slice
from totalorder.sequencer.wire.slices.records import Layout
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import WireRecord, encode_stamps
from totalorder.subscriber.fetch.topic_names import topic_of
from totalorder.testing.cuts import Cut
from totalorder.testing.kafka import SimKafka
from totalorder.testing.sampler import SimSampler

KEY_EVERY = 5
"""The maximum distance between key cuts."""
HEARTBEAT_MS = 200
Write = tuple[Partition, bytes | None, bytes, tuple[tuple[str, bytes], ...]]


@dataclass(frozen=True)
class DomainSettings:
    """Fixed settings of a simulated domain."""

    name: str = "d"
    stamps_partitions: int = 2
    min_subscriptions: int = 1
    topic_by: str = "topic"
    keyframe_every: int = 4
    max_part_bytes: int = 600_000


@dataclass
class SimJob:
    """A job that never fails. `look` appends an offset sample to the slice log, and `run` stamps all samples so far."""

    kafka: SimKafka
    domain: DomainSettings
    event_topics: list[str]
    _: KW_ONLY
    time_ms: int = 1_000_000
    incarnation: int = 1
    identity: str = "simulated"
    """The identity of the checkpoint."""
    state: State = field(init=False)
    offsets: dict[Partition, int] = field(default_factory=dict)
    starts: dict[Source, int] = field(default_factory=dict)
    """The start offsets of event partitions whose first records expired before they were read."""
    topic_order: tuple[str, ...] = ()
    backlog_above: int = 100_000

    def __post_init__(self) -> None:
        self.names = DomainTopics(domain=self.domain.name)
        for name in (self.names.control, self.names.grants, self.names.cuts):
            self.kafka.create(name, 1)
        for name in (self.names.stamps, self.names.positions, self.names.receipts):
            self.kafka.create(name, self.domain.stamps_partitions)
        self.kafka.ids.setdefault(self.names.slices, f"{self.names.slices}-1")
        self.kafka.create(self.names.slices, 1)

        self.state = initial_state(self.config())
        self._encoder = CutEncoder(key_every=KEY_EVERY)
        self._sampler: SimSampler | None = None
        self._layout: Layout | None = None
        self._unstamped: list[Slice] = []
        self._cuts = 0

    def config(self) -> EngineConfig:
        """Return the engine's fixed configuration."""
        return EngineConfig(
            domain=self.domain.name,
            identity=self.identity,
            incarnation=self.incarnation,
            stamps_partitions=self.domain.stamps_partitions,
            min_subscriptions=self.domain.min_subscriptions,
            topic_by=self.domain.topic_by,
            keyframe_every=self.domain.keyframe_every,
        )

    # --- offset samples -----------------------------------------------------------------------------------------------

    def look(self) -> None:
        """Sample the end offsets, and append them to the slice log."""
        self._sampler = self._sampler or SimSampler(self.kafka, self.names.slices)
        slices = self._append_sample(self._sampler, {at: self.kafka.end(at) for at in self._partitions()})
        self._unstamped += [piece for piece in slices if piece.ranges]

    def _partitions(self) -> list[Partition]:
        """Return the partitions that the job reads, and note where the new ones begin."""
        partitions = [
            Partition(topic, number, self.kafka.ids[topic])
            for topic in (self.names.control, *self.event_topics)
            for number in range(self.kafka.topics.get(topic, 0))
        ]
        for partition in partitions:
            if partition not in self.offsets:
                self.offsets[partition] = begin = self.kafka.begin(partition)
                self.starts |= {partition.source: begin} if begin else {}
        return partitions

    def _append_sample(self, sampler: SimSampler, ends: Mapping[Partition, int]) -> list[Slice]:
        """`ends` is in the order of `_partitions`."""
        layout = Layout(
            topics=tuple(Counter(at.source.kafka_topic for at in ends).items()),
            topic_order=self.topic_order,
            topic_by=self.domain.topic_by,
            backlog_above=self.backlog_above,
            heartbeat_ms=HEARTBEAT_MS,
            incarnation=self.incarnation,
        )
        if self._layout is None or layout != self._layout:
            self._layout = layout
        places = [Partition.of(source) for source in self._layout.sources]
        starts = [self.offsets[at] for at in places]
        return sampler.write(self._layout, starts, [ends[at] for at in places], self.time_ms)

    # --- batches ------------------------------------------------------------------------------------------------------

    def run(self) -> bool:
        """Run one batch, if there are new records."""
        self.look()
        if not self._unstamped:
            return False
        cut = self._take_cut()
        self._send_cut(self._encoded(cut))

        batch = Batch.of(cut.time_ms, self._rows(cut), cut=cut.number, topic_order=cut.topic_order, by_slice=True)
        state, effects = step(self.state, batch, self.starts)
        for stream in self._streams(effects):
            for partition, key, value, headers in stream:
                self.kafka.append(partition, key=key, value=value, headers=headers, timestamp_ms=cut.time_ms)
        self.state = state
        return True

    def _take_cut(self) -> Cut:
        pieces, self._unstamped = self._unstamped, []
        begins, ends, slices = dict(self.offsets), [], []
        for piece in pieces:
            until = {Partition.of(part.source): part.end for part in piece.ranges}
            slices.append([one for at, end in until.items() for one in self._records(at, self.offsets[at], end)])
            self.offsets |= until
            ends.append(dict(self.offsets))

        self._cuts += 1
        times = tuple(piece.time_ms for piece in pieces)
        return Cut(self._cuts, self.time_ms, self.topic_order, slices, begins, ends, times)

    def _records(self, partition: Partition, begin: int, end: int) -> Iterator[Record]:
        records = self.kafka.records(partition, begin, end - begin)
        return (record for record in records if record.offset < end)

    def _encoded(self, cut: Cut) -> WireRecord:
        public = cut.public(self.kafka, self.domain.name, self.incarnation)
        return self._encoder.encode(public, now_s=self.time_ms / 1000)

    def _send_cut(self, record: WireRecord) -> None:
        cuts = Partition(self.names.cuts, 0)
        self.kafka.append(cuts, value=record.value, headers=record.headers, timestamp_ms=self.time_ms)

    def _rows(self, cut: Cut) -> list[Row]:
        return [self._row(record, slice_) for slice_, records in enumerate(cut.slices) for record in records]

    def _row(self, record: Record, slice_: int) -> Row:
        control = record.topic == self.names.control
        return Row(
            record.topic,
            record.partition,
            record.offset,
            record.timestamp_ms,
            "" if control else topic_of(record, self.domain.topic_by, self.names.services) or "",
            zlib.crc32(record.value) if record.value is not None else 0,
            (record.value or b"") if control else None,
            slice_,
            record.topic_id,
        )

    def _streams(self, effects: Effects) -> list[list[Write]]:
        """Return a batch's writes. Only the order within each list matters."""
        grants = Partition(self.names.grants, 0)
        streams: list[list[Write]] = [[(grants, answer_key(a), encode_answer(a), ()) for a in effects.answers]]
        for stamped in effects.stamps:
            at = Partition(self.names.stamps, stamped.partition)
            parts = encode_stamps(stamped, self._max_part_bytes())
            streams.append([(at, None, part.value, part.headers) for part in parts])
        return streams

    def _max_part_bytes(self) -> int:
        return self.domain.max_part_bytes
