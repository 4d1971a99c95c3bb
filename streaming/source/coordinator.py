"""The driver side of the source: keeps the slice log going, decides where batches end and publishes each cut.

Topic ids are checked twice: here, after the last sample of a batch, and by the workers, after they have read it. A
recreated topic gets a new id, and ids are never reused. Matching ids therefore prove that the offsets and records came
from the topic that the domain admitted.

A deleted topic is left out of later batches and reported to the driver. Once the domain record marks it as deleted, the
coordinator writes a request to the control topic. This is how the engine and all clients learn that the topic has ended
and how much of it was lost.

If retention removes records before they are read, reading fails, and the driver adds the loss to the domain record. The
coordinator then plans a batch that only skips those offsets and reads the control topic, where it has reported the
loss. As a result, the loss has the same position in the total order as it has in the partition. Offsets that a repair
has accepted as damaged are skipped in the same way, once batches have read the intact records before them.
"""

import math
import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

import numpy as np

from totalorder.errors import BrokerUnavailable, LimitExceeded, StateError
from totalorder.jobs.reading import task
from totalorder.jobs.reading.chunk import Chunk, Ints
from totalorder.jobs.reading.ranges import Range, ReadPlan
from totalorder.kafka.connection.metadata import MetadataClient, TopicGone
from totalorder.kafka.connection.protocol import TopicMetadata
from totalorder.kafka.log.writer import LogWriter
from totalorder.sequencer.wire.control import Retire, Skip, encode_request
from totalorder.sequencer.wire.cuts import Cut, encode_cut
from totalorder.sequencer.wire.damage import Damage, skip_of
from totalorder.sequencer.wire.limits import MAX_CUTS_PER_TRIGGER
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.signing import RETIRE
from totalorder.sequencer.wire.slices.records import Layout
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.settings.control_keys import read_signatures
from totalorder.streaming.checkpoint.domain_record import ACCEPT_LOSS, CONTROL, EventTopic, changed
from totalorder.streaming.checkpoint.mailbox import SourceMailbox
from totalorder.streaming.checkpoint.offset_log import (
    MAX_PLACES,
    BatchEnd,
    SampleColumns,
    Span,
    advances_of,
    batches_of,
    laid_out,
    places_of,
    slices_of,
)
from totalorder.streaming.source.by_time.lookups import KafkaTimeClient, SourceRecords
from totalorder.streaming.source.cut_publisher import CutPublisher
from totalorder.streaming.source.damage import NO_BARRIER, prefix_ends, slices_before, split_request
from totalorder.streaming.source.pace import Pace, Unstamped
from totalorder.streaming.source.planner import PlannedBatch, end_at, plan
from totalorder.streaming.source.prefetch import MAX_EVENTS, Prefetcher
from totalorder.streaming.source.settings import SourceSettings
from totalorder.streaming.source.slice_feed import SliceFeed
from totalorder.streaming.source.slice_queue import PendingSlices

_AGAIN_S = 0.1
_PACE_POLL_S = 0.025
"""How soon a request ends the wait for a paced batch."""
_REPORT_EVERY_S = 1.0
_MAX_CUT_BYTES, _SHORTENED_FROM = 900_000, 100_000
"""A batch with this many advances ends earlier if its cut is larger. Some brokers accept only 1 MB."""
_WORTH_CUTS, _WORTH_EVENTS = 4, 10_000
"""The stages for several cuts pay off if there can be this many cuts, or each can have this many events."""


class SourceCoordinator:
    """Plans the batches of one query. Spark calls its methods one at a time."""

    def __init__(self, settings: SourceSettings) -> None:
        self._settings = settings
        self._mailbox = SourceMailbox(settings.folder)
        self._version = self._mailbox.version()
        signatures = read_signatures(settings.control_key_file, settings.domain)
        self._signer = signatures.signer(RETIRE) if signatures else None
        """Like the driver, this uses the keys that are in the file now. Changes take effect at the next start."""
        self._gone: set[int] = set()
        """The topics that were deleted from Kafka but are still active in the domain record."""
        self._announced: set[int] = set()
        """The inactive topics that have been handled. Deleted ones were reported on the control topic."""
        self._reported_losses: dict[tuple[int, int], tuple[tuple[int, int], int]] = {}
        """For each partition, the lost range reported on the control topic and the offset after that report."""
        self._split_end = 0
        """The control offset after the newest `split_request`."""
        self._take_record()
        self._metadata = MetadataClient(settings.bootstrap_servers, settings.kafka, timeout_s=settings.broker_timeout_s)
        self._times = KafkaTimeClient(settings.bootstrap_servers, settings.kafka, timeout_s=settings.broker_timeout_s)
        self._publisher = CutPublisher(settings, self._cut)
        self._shape: dict[int, int] = {}
        """The partition count of each active topic, by topic number in ascending order."""
        self._sources: tuple[Source, ...] = ()
        """The partitions of `_shape`, and `_first` their start offsets."""
        self._first = np.zeros(0, dtype=np.int64)
        self._prefetcher = Prefetcher()
        self._planned: PlannedBatch | None = None
        self._feed = SliceFeed(settings, self._metadata)
        self._pace = Pace()
        self._grows_s = 0.0
        self._reported_s = -math.inf
        self._reported_first_trigger = self._was_behind = False

    def _take_record(self) -> None:
        self._record = self._mailbox.record()
        self._topics = self._record.numbered()
        self._read = {number: topic for number, topic in enumerate(self._topics) if topic.state == "read"}
        self._gone &= self._read.keys()
        self._starts = {
            (number, partition): offset
            for number, topic in enumerate(self._topics)
            for partition, offset in topic.starts.items()
        }
        self._lost = {
            (number, partition): bounds
            for number, topic in self._read.items()
            for partition, bounds in topic.lost.items()
        }
        numbers = {topic.topic_id: number for number, topic in self._read.items()}
        self._damaged: dict[tuple[int, int], list[Damage]] = {}
        for damage in sorted(self._record.damaged):
            if damage.source.topic_id in numbers:
                self._damaged.setdefault((numbers[damage.source.topic_id], damage.source.partition), []).append(damage)

    # --- offsets ------------------------------------------------------------------------------------------------------

    def is_beginning(self, begin: BatchEnd) -> bool:
        """Returns whether a recovered checkpoint starts at `begin`. Its first batch carries only the initial states."""
        return begin == self._record.beginning

    def beginning(self) -> BatchEnd:
        """Returns the start offsets of the domain, or of a recovered checkpoint."""
        if self._record.beginning is not None:
            return self._record.beginning
        found = self._admitted()
        ends = {
            number: tuple(
                self._starts.get((number, partition), 0) for partition in range(len(found[topic.name].leaders))
            )
            for number, topic in self._present.items()
        }
        return BatchEnd(cut=0, order=0, ends=ends)

    def end_after(self, begin: BatchEnd, limit: int, wait_s: float) -> BatchEnd:
        """Returns the end of the trigger after `begin`. Each batch covers at most `limit` offsets, or else one slice.

        In a backlog, the trigger takes a batch for each of the driver's tasks.
        Returns `begin` itself if no batch is due within `wait_s`, or earlier if the next call has a partition to add.
        Raises StateError if a required topic was deleted or recreated, or BrokerUnavailable.
        """
        while True:
            known = set(self._gone)
            try:
                self._keep_sampling(begin, limit)
                end = self._end_after(begin, limit, wait_s)
            except TopicGone:
                self._admitted()  # Finds out which topic was deleted.
                if self._gone == known:
                    raise
            else:
                if end is not None:
                    return end

    def _end_after(self, begin: BatchEnd, limit: int, wait_s: float) -> BatchEnd | None:
        """Like `end_after`, but returns None if the check after the last sample finds another deleted topic."""
        if lost := self._open_losses(begin):
            return self._skip_losses(begin, lost, wait_s)
        if self._settings.is_paced and not self._await_due(begin, limit, wait_s):
            return begin
        waiting = self._awaited(begin, limit, wait_s)
        if not len(waiting.sizes):
            return begin
        if (barriers := self._barriers(begin, waiting)) is not None:
            waiting = slices_before(waiting, barriers)
        known = set(self._gone)
        planned = self._plan(begin, waiting, limit)
        self._admitted()
        if self._gone != known:
            return None
        if not self._feed.is_written(self._sources, waiting.begins, planned.end.flat):
            time.sleep(min(wait_s, _AGAIN_S))
            return begin
        if barriers is not None and (planned.end.flat > barriers).any():
            return self._end_at_barrier(begin, waiting, planned.end.flat, barriers)
        self._publisher.send(begin, planned.end)

        following = self._following(planned, limit) if barriers is None else []
        *earlier, last = [planned, *following]
        end = replace(last.end, earlier=tuple(one.end for one in earlier)) if earlier else last.end
        if not earlier and last.taken <= MAX_EVENTS and (wanted := self._read_plan(begin, end)).ranges:
            self._prefetcher.begin(wanted)
        has_caught_up = last.taken == last.waiting and barriers is None and not self._feed.is_full
        self._report_statistics(end, is_behind=not has_caught_up)
        self._pace.note_batch(time.monotonic(), has_caught_up=has_caught_up)
        return end

    def _plan(self, begin: BatchEnd, waiting: PendingSlices, limit: int) -> PlannedBatch:
        """Plans the batch after `begin`, with a cut that fits in a Kafka record."""
        self._planned = planned = plan(
            begin,
            waiting,
            limit=limit,
            times=SourceRecords(self._times, self._sources),
            now_ms=time.time_ns() // 1_000_000,
            tie_order=self._tie_order(waiting.topic_order),
            last=self._planned,
        )
        if planned.splitter is None:
            self._times.release()
        if len(planned.end.looks.places) > _SHORTENED_FROM:
            size = len(encode_cut(self._cut(begin, planned.end), is_key=True).value)
            if size > _MAX_CUT_BYTES:
                return self._plan(begin, waiting, int(0.9 * planned.taken * _MAX_CUT_BYTES / size))
        return planned

    def _following(self, first: PlannedBatch, limit: int) -> list[PlannedBatch]:
        """Plans the trigger's other batches. Each is at least half full, because small cuts fetch too much."""
        if not self._is_behind(first, limit):
            return []
        cuts = min(self._mailbox.tasks(), MAX_CUTS_PER_TRIGGER)
        if cuts == 1 or (cuts < _WORTH_CUTS and limit < _WORTH_EVENTS):
            return []
        known, planned = set(self._gone), [first]
        with suppress(TopicGone):  # The next trigger finds out which topic was deleted.
            while len(planned) < cuts and self._is_behind(planned[-1], limit):
                waiting = self._awaited(planned[-1].end, limit, 0.0)
                if not len(waiting.sizes):
                    break
                planned.append(self._plan(planned[-1].end, waiting, limit))
            self._admitted()
            if self._gone == known and self._feed.is_written(self._sources, first.end.flat, planned[-1].end.flat):
                return planned[1:]
        return []

    def _is_behind(self, planned: PlannedBatch, limit: int) -> bool:
        """Returns whether half a batch waits after this one."""
        return self._feed.is_full or 2 * (planned.waiting - planned.taken) >= limit

    def _await_due(self, begin: BatchEnd, limit: int, wait_s: float) -> bool:
        """Waits up to `wait_s` until the pace allows a batch, and returns whether it does."""
        until_s = time.monotonic() + wait_s
        begins = self._begins(begin)
        full_at = min(limit, self._settings.max_events)

        while (unstamped := self._feed.unstamped(begins)) is not None:
            now_s = time.monotonic()
            delay_s = self._pace.delay_s(now_s, unstamped, full_at=full_at, is_awaited=self._mailbox.is_awaited)
            if not delay_s:
                break
            if now_s >= until_s:
                return False
            time.sleep(min(delay_s, until_s - now_s, _PACE_POLL_S))
        return True

    def _open_losses(self, begin: BatchEnd) -> dict[tuple[int, int], tuple[int, int]]:
        """Returns the lost offset ranges that no batch has skipped yet, by partition."""
        damaged = [
            (place, (damage.begin, damage.end))
            for place, ranges in self._damaged.items()
            for damage in ranges
            if damage.begin <= self._reached(place, begin)
        ]
        # A partition's highest range counts, because the control topic may already report all of them.
        return {
            (number, partition): bounds
            for (number, partition), bounds in sorted([*self._lost.items(), *damaged], key=lambda loss: loss[1][1])
            if self._reached((number, partition), begin) < bounds[1]
            if number not in self._gone and partition < self._shape.get(number, 0)
        }

    def _barriers(self, begin: BatchEnd, waiting: PendingSlices) -> Ints | None:
        """Returns the next damaged offset of each partition, or None if no damage lies ahead."""
        ahead = {
            place: damage.begin
            for place, ranges in self._damaged.items()
            for damage in reversed(ranges)
            if damage.begin > self._reached(place, begin)
        }
        return np.array([ahead.get(place, NO_BARRIER) for place in waiting.sources], np.int64) if ahead else None

    def _end_at_barrier(self, begin: BatchEnd, waiting: PendingSlices, planned: Ints, barriers: Ints) -> BatchEnd:
        """Shortens a batch of one slice so that it ends where damage starts. This reads its intact records.

        Returns `begin` while an open transaction on the control topic hides the batch's request.
        """
        if self._split_end <= waiting.begins[CONTROL]:
            self._split_end = self._write_request(split_request(self._sources[CONTROL]))
        (control,) = self._metadata.ends([(self._topics[CONTROL].name, 0)]).tolist()
        if control < self._split_end:
            time.sleep(_AGAIN_S)
            return begin

        intact = end_at(begin, waiting, np.minimum(planned, barriers), SampleColumns())
        wanted = self._read_plan(begin, intact)
        passed = {self._sources[index]: int(barriers[index]) for index in np.flatnonzero(planned > barriers)}
        found = prefix_ends(task.read_sorted(wanted), passed)
        ends = np.maximum(waiting.begins, [found.get(source, 0) for source in self._sources])
        ends[CONTROL] = control

        end = end_at(begin, waiting, ends, SampleColumns())
        self._publisher.send(begin, end)
        return end

    def _reached(self, source: tuple[int, int], begin: BatchEnd) -> int:
        """Returns the offset that batches have reached in a partition, or its start offset."""
        number, partition = source
        ends = begin.ends.get(number, ())
        return ends[partition] if partition < len(ends) else self._starts.get(source, 0)

    def _skip_losses(self, begin: BatchEnd, lost: Mapping[tuple[int, int], tuple[int, int]], wait_s: float) -> BatchEnd:
        """Returns the end of a batch that skips the lost offsets and reads only the control topic, which reports them.

        Returns `begin` while those reports cannot be read yet.
        """
        reported_to = max(self._report_loss(source, bounds) for source, bounds in lost.items())
        (control,) = self._metadata.ends([(self._topics[CONTROL].name, 0)]).tolist()
        if control < reported_to:  # Another client has an open transaction on the control topic.
            time.sleep(min(wait_s, _AGAIN_S))
            return begin
        waiting = self._awaited(begin, 0, 0.0)
        ends, index_of = waiting.begins.copy(), {source: index for index, source in enumerate(waiting.sources)}
        for source, (_, end) in {**lost, (CONTROL, 0): (0, control)}.items():
            ends[index_of[source]] = max(ends[index_of[source]], end)
        end = end_at(begin, waiting, ends, SampleColumns())
        self._publisher.send(begin, end)
        return end

    def _report_loss(self, source: tuple[int, int], bounds: tuple[int, int]) -> int:
        """Reports a partition's loss on the control topic, once. Returns the offset after the report."""
        number, partition = source
        if self._reported_losses.get(source, ((0, 0), 0))[0] != bounds:
            topic, (first, lost_end) = self._topics[number], bounds
            request = Skip(
                **self._sender(),
                topic=topic.name,
                topic_id=topic.topic_id,
                partition=partition,
                begin=first,
                end=lost_end,
            )
            for damage in self._damaged.get(source, ()):
                if (damage.begin, damage.end) == bounds:
                    request = skip_of(damage)
            self._reported_losses[source] = bounds, self._write_request(request)
        return self._reported_losses[source][1]

    def _report_statistics(self, end: BatchEnd, *, is_behind: bool) -> None:
        """Passes the sampling statistics and the backlog after `end` to the driver, once a second and when it ends."""
        has_ended = self._was_behind and not is_behind
        if has_ended or time.monotonic() >= self._reported_s + _REPORT_EVERY_S:
            self._reported_s = time.monotonic()
            self._was_behind = is_behind
            left = self._feed.unstamped(end.flat) if is_behind else Unstamped(offsets=0, requests=0)
            self._mailbox.report_sampling(self.figures() | ({} if left is None else {"left": left.offsets}))

    def _tie_order(self, topic_order: Sequence[str]) -> list[int]:
        """Returns the numbers of the topics in `topic_order`, in that order."""
        number_of = {topic.name: number for number, topic in self._read.items()}
        return [number_of[name] for name in topic_order if name in number_of]

    @property
    def _present(self) -> dict[int, EventTopic]:
        """The active topics that still exist in Kafka."""
        return {number: topic for number, topic in self._read.items() if number not in self._gone}

    def _admitted(self) -> dict[str, TopicMetadata]:
        """Returns the current metadata of the topics by name, and updates the set of deleted topics.

        Raises StateError if a required topic was deleted, BrokerUnavailable if the brokers disagree about a topic id,
        and LimitExceeded if the topics have more partitions than a domain allows.
        """
        names = [topic.name for topic in self._read.values()]
        found, until_s = self._metadata.topics(names), time.monotonic() + self._settings.broker_timeout_s
        while missed := self._missed(found) - self._gone:
            gone = self._metadata.deleted({self._read[number].name: self._read[number].topic_id for number in missed})
            for number in missed:
                if self._read[number].name in gone:
                    self._mark_deleted(number, found)
            if not gone:
                self._tolerate_disagreement(min(missed), until_s)
                found = self._metadata.cluster(names).topics
        self._gone &= self._missed(found)
        partitions = sum(len(found[topic.name].leaders) for topic in self._present.values())
        if partitions > MAX_PLACES:
            raise LimitExceeded(
                f"Too many partitions: the domain's topics have {partitions:,}, and the limit is {MAX_PLACES:,}",
                remedy="Start a domain with fewer partitions. Deleted topics do not count",
            )
        return found

    def _missed(self, found: Mapping[str, TopicMetadata]) -> set[int]:
        """Returns the active topics that are missing from the metadata or have a different id there."""
        ids = {name: topic.topic_id for name, topic in found.items()}
        return {number for number, topic in self._read.items() if ids.get(topic.name) != topic.topic_id}

    def _mark_deleted(self, number: int, found: Mapping[str, TopicMetadata]) -> None:
        topic = self._read[number]
        if number == CONTROL or not self._settings.retires_deleted:
            raise changed(topic.name, is_there=topic.name in found, is_own=number == CONTROL)
        self._gone.add(number)
        self._mailbox.report_topics_changed()

    def _tolerate_disagreement(self, number: int, until_s: float) -> None:
        if time.monotonic() > until_s:
            raise BrokerUnavailable(
                f"Kafka brokers disagree about a topic id: {self._read[number].name} on "
                f"{self._settings.bootstrap_servers}",
                remedy="Check for a broker whose metadata lags behind the others",
            )

    # --- the slice log ------------------------------------------------------------------------------------------------

    def _keep_sampling(self, begin: BatchEnd, limit: int) -> None:
        """Keeps the sampler running and adds new topics and partitions. Raises the sampler's error if it failed."""
        version = self._mailbox.version()
        if version != self._version:
            self._version = version
            self._take_record()
            self._grows_s = 0.0
        self._feed.open()
        self._feed.follow(self._record)
        self._announce(begin)
        if self._feed.is_growing:
            self._mailbox.report_topics_changed()
            self._grows_s = 0.0
        if time.monotonic() >= self._grows_s:
            self._grow(begin, limit)
        self._feed.raise_failure()

    def _grow(self, begin: BatchEnd, limit: int) -> None:
        """Adds new partitions, including any that earlier batches or the slice log had but a broker does not list."""
        found, logged = self._admitted(), self._feed.writer.layout
        self._feed.require_log()
        counts = {} if logged is None else {topic.topic_id: partitions for topic, partitions in logged.topics}
        shape: dict[int, int] = {}
        for number, topic in self._read.items():
            known = max(self._shape.get(number, 0), begin.shape.get(number, 0))
            if number not in self._gone:
                known = max(known, len(found[topic.name].leaders), counts.get(topic.topic_id, 0))
            shape |= {number: known} if known else {}
        if shape != self._shape:
            places = places_of(shape)
            new = [at for at in places if at[0] not in self._gone and at[1] >= self._shape.get(at[0], 0)]
            self._require_whole(new, begin)
            self._shape, self._sources = shape, tuple(self._named(places))
            self._first = np.array([self._starts.get(place, 0) for place in places], dtype=np.int64)
        layout = Layout(
            topics=tuple(
                (KafkaTopic(self._topics[n].name, self._topics[n].topic_id), size) for n, size in shape.items()
            ),
            topic_order=self._record.orders[-1],
            topic_by=self._settings.topic_by,
            backlog_above=min(limit, self._settings.max_events),  # It must not follow a limit that grows.
            heartbeat_ms=self._settings.heartbeat_ms,
            incarnation=self._record.incarnation,
        )
        had = laid_out(begin.ends, shape, np.full(len(self._first), -1))  # No end offset can be lower.
        self._feed.watch(layout, self._begins(begin), had.tolist(), (begin.times or (0,))[-1], self._record.damaged)
        self._mailbox.sampler_started.touch()
        self._grows_s = time.monotonic() + self._settings.topic_poll_s

    def _begins(self, begin: BatchEnd) -> Ints:
        """Returns the offsets at which the next batch starts, by the places of `_shape`."""
        return begin.flat if begin.shape == self._shape else laid_out(begin.ends, self._shape, self._first)

    def _announce(self, begin: BatchEnd) -> None:
        """Reports deleted topics, with their last seen offsets, to the engine."""
        for number, topic in enumerate(self._topics):
            if topic.state == "read" or number in self._announced:
                continue
            self._announced.add(number)
            if topic.state == "gone":
                had, seen = dict(enumerate(begin.ends.get(number, ()))), self._feed.seen(topic.topic_id)
                ends = {part: max(had.get(part, 0), seen.get(part, 0)) for part in {*had, *seen}}
                ends = {part: end for part, end in ends.items() if end > 0}
                self._write_request(Retire(**self._sender(), topic=topic.name, topic_id=topic.topic_id, seen=ends))

    def _sender(self) -> dict[str, str]:
        return {"id": "sequencer", "nonce": secrets.token_hex(8)}

    def _write_request(self, request: Retire | Skip) -> int:
        """Writes a request to the control topic and returns the offset after it."""
        settings = self._settings
        control = DomainTopics(domain=settings.domain).control
        with closing(LogWriter(settings.bootstrap_servers, settings.kafka, control)) as writer:
            return writer.append([encode_request(request, self._signer)], settings.broker_timeout_s)

    def _require_whole(self, new: Sequence[tuple[int, int]], begin: BatchEnd) -> None:
        """Raises StateError if Kafka has removed records that no batch has read."""
        asked = [(self._topics[number].name, partition) for number, partition in new]
        earliest = self._metadata.earliest(asked).tolist() if asked else []
        for (number, partition), offset in zip(new, earliest, strict=True):
            source = number, partition
            begins = max(self._reached(source, begin), self._lost.get(source, (0, 0))[1])
            if offset > begins:
                raise StateError(
                    f"Records were removed before they were stamped: {self._topics[number].name}[{partition}], offsets "
                    f"{begins} to {offset - 1}",
                    remedy=f"Increase the retention, and {ACCEPT_LOSS}",
                )

    def _named(self, sources: Sequence[tuple[int, int]]) -> list[Source]:
        return [
            Source(self._topics[number].name, self._topics[number].topic_id, partition) for number, partition in sources
        ]

    def _awaited(self, begin: BatchEnd, limit: int, wait_s: float) -> PendingSlices:
        """Returns the pending slices after `begin`, waiting up to `wait_s` for one to arrive."""
        begins = self._begins(begin)
        return self._feed.pending(self._shape, self._sources, begins, ignored=self._gone, limit=limit, wait_s=wait_s)

    # --- read plans and published cuts --------------------------------------------------------------------------------

    def plans(self, begin: BatchEnd, end: BatchEnd) -> list[ReadPlan]:
        """Returns the read plan of each batch of a trigger in Spark's log, after Kafka has acknowledged their cuts.

        The first trigger of a new domain is empty. It ends where it starts and has no cut.
        """
        if end.cut == begin.cut:
            return []
        self._publisher.send(begin, end)
        plans = [self._read_plan(*bounds) for bounds in batches_of(begin, end)]
        self._publisher.await_acknowledged()
        return plans

    def read_ahead(self, wanted: ReadPlan) -> list[Chunk] | None:
        """Returns the prefetched chunks of the plan, or None if it was not prefetched. Raises any read error."""
        return self._prefetcher.chunks(wanted)

    def _read_plan(self, begin: BatchEnd, end: BatchEnd) -> ReadPlan:
        spans = [span for span in slices_of(begin, end, self._starts) if span.number in self._read]
        ranges = [wanted for span in spans if (wanted := self._range(span)) is not None]
        order, by_slice = end.topic_order_in(self._record.orders), end.times is not None
        return self._settings.plan(cut=end.cut, topic_order=order, ranges=ranges, by_slice=by_slice)

    def _range(self, span: Span) -> Range | None:
        """Returns the part of a partition's range to read, leaving out lost offsets and everything before them."""
        _, lost_end = self._lost.get((span.number, span.partition), (0, 0))
        for damage in self._damaged.get((span.number, span.partition), ()):
            if damage.begin <= span.begin:
                lost_end = max(lost_end, damage.end)
        if span.end <= lost_end:
            return None
        topic = self._topics[span.number]
        return Range(
            topic=topic.name,
            topic_id=topic.topic_id,
            partition=span.partition,
            begin=max(span.begin, lost_end),
            end=span.end,
            slices=tuple(part for part in span.slices if part.end > lost_end) if lost_end > span.begin else span.slices,
        )

    def _cut(self, begin: BatchEnd, end: BatchEnd) -> Cut:
        return Cut(
            domain=self._settings.domain,
            incarnation=self._record.incarnation,
            cut=end.cut,
            sources=self._sources if end.shape == self._shape else tuple(self._named(end.places)),
            topic_order=end.topic_order_in(self._record.orders),
            times=end.times,
            **advances_of(begin, end, self._starts)._asdict(),
        )

    # --- status and shutdown ------------------------------------------------------------------------------------------

    def report_first_trigger_over(self) -> None:
        """Reports the end of the first trigger to the driver, once."""
        if not self._reported_first_trigger:
            self._mailbox.first_trigger_over.touch()
            self._reported_first_trigger = True

    def figures(self) -> dict[str, Any]:
        """Returns the sampling statistics of the last minute.

        `longest_ms` is the window within which two records may have been ordered only by their timestamps.
        `silent` counts the partitions on unresponsive brokers,
        and `share` is the fraction of a core that sampling uses.
        """
        found = self._feed.figures()
        return {
            "longest_ms": found.longest_period_ms + found.longest_ms,
            "silent": found.silent_partitions,
            "share": found.processor_share,
        }

    def close(self) -> None:
        """Stops the sampler and closes the connections."""
        self._feed.close()
        self._prefetcher.close()
        self._metadata.close()
        self._times.close()
        self._publisher.close()
