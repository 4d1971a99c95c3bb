"""The simulated job with faults: samples that take time, partial batches, and crashes between writes."""

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from itertools import chain, islice

import numpy as np
from builders.chunks import chunk_of
from sim.cuts import Look
from sim.samplers import new_sampler
from sim.snapshots import Snapshots

from totalorder.jobs.reading.chunk import decode, encode
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.engine import Effects, State, step
from totalorder.sequencer.snapshot import encode_parts
from totalorder.sequencer.state import decode_cold, decode_hot, encode_cold, encode_hot
from totalorder.sequencer.wire.control import (
    Answer,
    Ended,
    Grant,
    Retire,
    Skip,
    encode_request,
)
from totalorder.sequencer.wire.cuts import CutEncoder
from totalorder.sequencer.wire.signing import RETIRE, Signatures
from totalorder.sequencer.wire.slices.log import find_key
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import WireRecord
from totalorder.streaming.source.batches import to_batch
from totalorder.streaming.source.slice_queue import PendingSlices, SliceQueue
from totalorder.testing.cuts import Cut
from totalorder.testing.job import KEY_EVERY, DomainSettings, SimJob, Write
from totalorder.testing.sampler import SimSampler

LINKS = (Grant, Ended)
MAX_LATE_CUTS = 2
"""The limit on stale versions of one cut number. Readers of cuts remember a few more versions than this."""


@dataclass(frozen=True)
class Domain(DomainSettings):
    """Adds the settings that can change."""

    keys: tuple[str, ...] = ()
    """The keys that may sign requests. If there are none, requests need no signature."""
    splits: tuple[tuple[int, int], ...] = ()
    """For each split of the stamps topic, the last batch before it and the previous partition count."""

    def partitions_at(self, batch: int) -> int:
        """How many stamps partitions a batch has."""
        return next((count for last, count in self.splits if batch <= last), self.stamps_partitions)

    def created_after(self, partition: int) -> int:
        """Return the last batch before a stamps partition was created."""
        return max((last for last, count in self.splits if partition >= count), default=0)


def identity_of(incarnation: int) -> str:
    """The identity of the checkpoint of an incarnation."""
    return "simulated" if incarnation == 1 else f"recovered-{incarnation}"


def _asked_at(results: Sequence[tuple[State, Effects]]) -> int | None:
    """The control offset of a trigger's last request for a snapshot."""
    return max((effects.asked_at for _, effects in results if effects.asked_at is not None), default=None)


def _ends_elsewhere(cut: Cut, other: Cut) -> bool:
    """Whether the two end at different offsets of a partition that both have."""
    ends = cut.ends[-1]
    return any(ends.get(at, end) != end for at, end in other.ends[-1].items())


@dataclass
class SimSequencer(SimJob):
    """The simulated job. `look` appends an offset sample to the slice log, and `run` processes a trigger.

    A trigger that crashed is repeated. Each of its batches takes whole slices of the log. If a single backlog is too
    large, the batch takes part of it and the next batch starts with the rest.
    """

    domain: Domain
    rng: random.Random
    _: KW_ONLY
    claimed_at: int = -1
    """The control offset of the job's claim. The first incarnation makes no claim."""
    batches: list[Cut] = field(default_factory=list)
    """The cuts of all completed batches, with cut n at index n - 1. Some had nothing to stamp."""
    backlog_above: int = 1
    """Larger slices are backlogs. By default `run` may split any slice, and so hardly any is delivered live."""
    divides: bool = False
    """Whether the samplers divide a larger sample, which then is no backlog."""
    remembered: list[Look] = field(default_factory=list)
    """All offset samples that the order must respect."""
    meanwhile: Callable[[], None] = lambda: None
    """Runs other participants while an offset sample is in progress."""
    answers: list[Grant | Ended] = field(default_factory=list)
    """All responses that changed a subscription, even if the grants topic no longer has them."""
    ids: dict[str, str] = field(default_factory=dict)
    """Kafka's ids of the event topics that are read."""
    planned: list[Cut] | None = None
    """The write-ahead log: an unfinished trigger is rerun with the same cuts."""
    answered: list[Answer] = field(default_factory=list)
    """All responses of completed batches, in order."""
    recuts: bool = False
    """Whether each attempt splits its stamps into parts differently."""
    late_cuts: bool = False
    """Whether cuts that never ran may be written after cuts that did."""
    packs: bool = False
    """Whether records come to the engine in chunks, as in the job."""
    saves: bool = False
    """Whether state is serialized: the hot part after each batch, the cold part when the engine requests it."""
    minds_losses: bool = False
    """Whether the job checks for events that expired before it read them."""
    records_losses: bool = False
    """Whether the job records such a loss and continues. Otherwise it stalls."""
    former: list[list[list[Write]]] = field(default_factory=list)
    """The output streams of recent triggers, from which a replaced job writes stale duplicates."""
    snapshot_recoveries: int = 0
    """The number of recoveries that started from a snapshot."""
    published: dict[int, dict[Source, int]] = field(default_factory=dict)
    """The end offsets of the last published version of each cut, by cut number."""
    former_keys: tuple[str, ...] = ()
    """The removed keys, oldest first."""
    standby: SimSampler | None = None
    """The sampler of `sample_as_standby`."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._queue: SliceQueue | None = None
        self._queued: tuple[Source, ...] = ()
        self._next_slice = 0
        self._read_keys()
        self._published: list[Cut] | None = None
        self._late_cuts: list[tuple[Cut, WireRecord]] = []
        """The cuts of processes that crashed before writing them to the write-ahead log."""
        self.snapshots = Snapshots(self)
        self.go_on_with(self.state)

    def _read_keys(self) -> None:
        keys = self.domain.keys
        self.signatures = Signatures(keys=keys, domain=self.domain.name) if keys else None
        self._signer = self.signatures.signer(RETIRE) if self.signatures is not None else None

    def rekey(self, keys: tuple[str, ...]) -> None:
        """Restart the job with these keys in its key file."""
        self.former_keys += tuple(key for key in self.domain.keys if key not in keys)
        self.domain = replace(self.domain, keys=keys)
        self._read_keys()
        self.restart()

    def go_on_with(self, state: State) -> None:
        """Replace the state, both in memory and in the checkpoint."""
        self.state = state
        self._saved = encode_hot(state.hot), encode_cold(state.cold)

    def restart(self) -> None:
        """Start a new process from the saved state."""
        self._sampler = self._queue = None
        self._encoder, self._published = CutEncoder(key_every=KEY_EVERY), None
        self.snapshots.restart()
        if self.saves:
            hot, cold = self._saved
            self.state = State(hot=decode_hot(hot), cold=decode_cold(cold))

    def write_late(self) -> None:
        """Write part of an earlier batch again, as a replaced job may."""
        for stream in self.rng.choice(self.former) if self.former else ():
            if self.rng.random() < 0.6:
                begin = self.rng.randrange(len(stream))
                for partition, key, value, headers in stream[begin : begin + self.rng.randint(1, 6)]:
                    self.kafka.append(partition, key=key, value=value, headers=headers, timestamp_ms=self.time_ms)

    def retire(self) -> None:
        """Request the retirement of each deleted topic, and start to read any new topic of the same name."""
        for topic in self.event_topics:
            former, present = self.ids.get(topic, ""), self.kafka.ids.get(topic, "")
            if former != present:
                self.ids[topic] = present
            if former not in ("", present):
                ends = [end for look in self.remembered for end in look.ends.items()]
                seen: dict[int, int] = {}
                for partition, end in ends:
                    if (partition.topic, partition.topic_id) == (topic, former):
                        seen[partition.number] = max(end, seen.get(partition.number, 0))
                request = Retire(id="job", nonce="n", topic=topic, topic_id=former, seen=seen)
                self.kafka.append(Partition(self.names.control, 0), value=encode_request(request, self._signer))

    # --- cuts ---------------------------------------------------------------------------------------------------------

    def look(self) -> None:
        """Sample the end offsets, one partition at a time. Append them to the slice log."""
        asked, ends, partitions = {}, {}, self._partitions()
        for partition in self.rng.sample(partitions, len(partitions)):
            self.meanwhile()
            asked[partition], ends[partition] = self.kafka.moment, self.kafka.end(partition)
        if not self.remembered or self.remembered[-1].ends != ends:
            self.remembered.append(Look(ends, asked, self.kafka.moment))
        self._sampler = self._sampler or new_sampler(self.kafka, self.names.slices, divides=self.divides)
        self._append_sample(self._sampler, {at: ends[at] for at in partitions})

    def _pending(self) -> PendingSlices:
        """Return the slices of the log that no batch has taken. Call `look` first."""
        assert self._layout is not None
        assert self._sampler is not None
        sources, read = self._layout.sources, self._sampler.read
        begins = np.array([self.offsets[Partition.of(source)] for source in sources], np.int64)
        first, end = self.kafka.begin(self._sampler.at), self.kafka.end(self._sampler.at)
        if self._queue is None or sources != self._queued or self._next_slice < first:
            topics = {number: partitions for number, (_, partitions) in enumerate(self._layout.topics)}
            self._queue, self._queued = SliceQueue(topics, sources, begins), sources
            key = find_key(read, first, end, self._queue.precedes)
            self._next_slice = first if key is None else key.at
        self._queue.take(begins)
        for offset, value in read(self._next_slice, end):
            self._queue.add(offset, value)
        self._next_slice = end
        return self._queue.pending()

    def stray(self, limit: int, *, cuts: int = 1) -> None:
        """Plan a trigger that never runs.

        The job crashes before a single cut reaches the write-ahead log, and that cut is published now or later. Several
        cuts are logged and published, and then discarded, as after a loss.
        """
        if self.planned is not None:
            return
        self.look()
        offsets = dict(self.offsets)
        planned = self._plan_trigger(limit, cuts)
        self.offsets = offsets
        if planned is None:
            return

        records = [self._encoded(cut) for cut in planned]
        may_be_late = self.late_cuts and len(planned) == 1 and len(self._late_cuts) < MAX_LATE_CUTS
        if may_be_late and self.rng.random() < 0.5:
            self._late_cuts.append((planned[0], records[0]))
        else:
            for record in records:
                self._send_cut(record)
        self.restart()

    def _encoded(self, cut: Cut) -> WireRecord:
        public = cut.public(self.kafka, self.domain.name, self.incarnation)
        earlier = cut.number - len(self.batches) - 1
        return self._encoder.encode(replace(public, earlier=earlier), now_s=self.time_ms / 1000)

    def _publish(self, cuts: list[Cut]) -> None:
        """Publish a trigger's cuts, at most once per process."""
        for cut in cuts if self._published is not cuts else ():
            public = cut.public(self.kafka, self.domain.name, self.incarnation)
            self.published[cut.number] = dict(zip(public.sources, public.ends.tolist(), strict=True))
            self._send_cut(self._encoded(cut))
        self._published = cuts
        while self._late_cuts and self.rng.random() < 0.5:
            late, record = self._late_cuts.pop(0)
            # If both versions have the same end offsets, nothing shows which one the next cut continues.
            if late.number < cuts[0].number or _ends_elsewhere(late, cuts[0]):
                self._send_cut(record)

    def _losses(self) -> dict[Partition, tuple[int, int]]:
        """Return the deleted offset range of each event partition, from where the next batch would start."""
        partitions = [
            Partition(topic, number, self.kafka.ids[topic])
            for topic in self.event_topics
            for number in range(self.kafka.topics.get(topic, 0))
        ]
        found = {partition: (self.offsets[partition], self.kafka.begin(partition)) for partition in partitions}
        return {partition: (first, end) for partition, (first, end) in found.items() if end > first}

    def _pass_over(self, lost: Mapping[Partition, tuple[int, int]]) -> list[Cut] | None:
        """Plan a control-only batch that records the loss and skips it. The process may crash in between."""
        control = Partition(self.names.control, 0, self.kafka.ids[self.names.control])
        for (topic, number, topic_id), (begin, end) in lost.items():
            request = Skip(id="job", nonce="n", topic=topic, topic_id=topic_id, partition=number, begin=begin, end=end)
            self.kafka.append(Partition(self.names.control, 0), value=encode_request(request, self._signer))
        if self.rng.random() < 0.3:
            return None
        # The batch reads control ahead of the log, so its requests overtake the events of pending samples.
        self.remembered = [look for look in self.remembered if not self._is_pending(look)]
        begins, end = dict(self.offsets), self.kafka.end(control)
        found = list(self._records(control, self.offsets[control], end))
        self.offsets |= {control: end} | {partition: behind for partition, (_, behind) in lost.items()}
        return [Cut(len(self.batches) + 1, self.time_ms, self.topic_order, [found], begins, [dict(self.offsets)], (0,))]

    def _is_pending(self, look: Look) -> bool:
        return any(end > self.offsets[at] for at, end in look.ends.items() if self.kafka.has(at))

    def _plan_trigger(self, limit: int, most: int) -> list[Cut] | None:
        cuts: list[Cut] = []
        while len(cuts) < most and (cut := self._plan(limit, len(self.batches) + len(cuts) + 1)) is not None:
            cuts.append(cut)
        return cuts or None

    def _plan(self, limit: int, number: int) -> Cut | None:
        begins, ends, slices = dict(self.offsets), list[dict[Partition, int]](), list[list[Record]]()
        pending = self._pending()
        advances = zip(pending.indexes.tolist(), pending.ends.tolist(), strict=True)
        for size in pending.sizes.tolist():
            until = {Partition.of(self._queued[place]): end for place, end in islice(advances, size)}
            found = [record for at, end in until.items() for record in self._records(at, self.offsets[at], end)]
            is_over = len(found) > limit - sum(map(len, slices))
            if is_over and slices:
                break
            if is_over and pending.is_backlog:
                slices.append(self._part(found, limit))
            else:
                slices.append(found)
                self.offsets |= until
            ends.append(dict(self.offsets))
            if is_over:
                break
        if self.offsets == begins:
            return None
        times = pending.times[: len(slices)]
        return Cut(number, self.time_ms, pending.topic_order, slices, begins, ends, times)

    def _part(self, records: list[Record], size: int) -> list[Record]:
        """Return `size` records of a slice, taking a prefix of each partition."""
        left: dict[Partition, list[Record]] = {}
        for record in records:
            left.setdefault(record.at, []).append(record)
        part = []
        for _ in range(size):
            partition = self.rng.choice([partition for partition, queue in left.items() if queue])
            part.append(left[partition].pop(0))
            self.offsets[partition] = part[-1].offset + 1
        return part

    # --- batches ------------------------------------------------------------------------------------------------------

    def run(self, *, limit: int = 10**9, cuts: int = 1, crash_after: int | None = None) -> bool:
        """Run one trigger of up to `cuts` batches, each of at most `limit` records, if there are any.

        With `crash_after`, crash after that many writes.
        """
        if self.planned is None:
            self.look()
            lost = self._losses() if self.minds_losses else {}
            if lost:
                self.restart()  # a loss ends the process
                if not self.records_losses:
                    return False
            self.planned = self._pass_over(lost) if lost else self._plan_trigger(limit, cuts)
            if self.planned is None:
                return False
        planned = self.planned
        self._publish(planned)
        results = self.results(planned)
        streams = self.writes(results)
        writes = self._interleaved(streams)
        for partition, key, value, headers in writes[:crash_after]:
            self.kafka.append(partition, key=key, value=value, headers=headers, timestamp_ms=planned[0].time_ms)
        if crash_after is not None:
            if self.rng.random() < 0.5:
                self.restart()
            return True
        self.commit(planned, results)
        self.former = [*self.former[-4:], streams]
        return True

    def results(self, cuts: Sequence[Cut]) -> list[tuple[State, Effects]]:
        """Return the engine's result for each cut. The engine is not called for a cut without records."""
        results, state = [], self.state
        for cut in cuts:
            effects = Effects()
            if any(cut.slices):
                batch = self.batch(cut)
                state, effects = step(state, batch, self.starts, signatures=self.signatures, claimed_at=self.claimed_at)
            results.append((state, effects))
        return results

    def batch(self, cut: Cut) -> Batch:
        """Return a cut's records as engine input, in random order."""
        rows = self._rows(cut)
        self.rng.shuffle(rows)
        if not self.packs:
            return Batch.of(cut.time_ms, rows, cut=cut.number, topic_order=cut.topic_order, by_slice=True)
        size = self.rng.randint(1, len(rows))
        chunks = [
            decode(encode(chunk_of(rows[at : at + size], cut=cut.number, topic_order=cut.topic_order, by_slice=True)))
            for at in range(0, len(rows), size)
        ]
        control, topic_by = self.names.control, self.domain.topic_by
        return to_batch(chunks, time_ms=cut.time_ms, control_topic=control, topic_by=topic_by)

    def commit(self, cuts: Sequence[Cut], results: Sequence[tuple[State, Effects]]) -> None:
        """Complete the trigger."""
        self.state = results[-1][0]
        self.batches += [replace(cut, keys=self.domain.keys) for cut in cuts]
        self.answered += chain.from_iterable(effects.answers for _, effects in results)
        self.answers += [answer for _, effects in results for answer in effects.answers if isinstance(answer, LINKS)]
        self.planned = None
        self.snapshots.note(cuts[-1].number, self.state.hot.batch, _asked_at(results))
        if self.saves:
            is_changed = any(effects.cold_changed for _, effects in results)
            self._saved = encode_hot(self.state.hot), encode_cold(self.state.cold) if is_changed else self._saved[1]

    def take_over(self, state: State, offsets: Mapping[Partition, int], claimed_at: int) -> None:
        """Start the next incarnation from this state and these offsets, and drop `planned`.

        Its claim is already written.
        """
        self.incarnation, self.identity = self.incarnation + 1, identity_of(self.incarnation + 1)
        self.claimed_at = claimed_at
        if (count := state.cold.config.stamps_partitions) != self.domain.stamps_partitions:
            splits = (*self.domain.splits, (state.hot.batch, self.domain.stamps_partitions))
            self.domain = replace(self.domain, stamps_partitions=count, splits=splits)
            self.kafka.create(self.names.stamps, count)
        self.go_on_with(replace(state, cold=replace(state.cold, config=self.config())))
        self.offsets |= offsets
        self.planned = None
        self.restart()

    def writes(self, results: Sequence[tuple[State, Effects]]) -> list[list[Write]]:
        """Return the trigger's writes as one stream for each partition, including a snapshot if one was requested."""
        streams: dict[Partition, list[Write]] = {}
        for _, effects in results:
            for write in chain.from_iterable(self._streams(effects)):
                streams.setdefault(write[0], []).append(write)
        if _asked_at(results) is not None and self.names.state in self.kafka.topics:
            at, most = Partition(self.names.state, 0), self.rng.choice([200, 600_000])
            streams[at] = [(at, None, part.value, part.headers) for part in encode_parts(results[-1][0], most)]
        return list(streams.values())

    def _max_part_bytes(self) -> int:
        return self.rng.choice([900, 1_500, 600_000]) if self.recuts else self.domain.max_part_bytes

    def _interleaved(self, outputs: Sequence[Sequence[Write]]) -> list[Write]:
        streams = [list(stream) for stream in outputs]
        writes = []
        while streams:
            stream = self.rng.choice(streams)
            writes.append(stream.pop(0))
            if not stream:
                streams.remove(stream)
        return writes
