"""Appends a converted copy of every record to its topic, verifies the copies, and writes a snapshot of the state."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace

from totalorder.config import Settings
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Record, headers_of
from totalorder.sequencer.snapshot import SnapshotMark, encode_mark, encode_parts
from totalorder.sequencer.state import State
from totalorder.sequencer.wire.control import claim_in, decode_answer
from totalorder.sequencer.wire.receipts_decoder import decode_receipts
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import StampsAssembler
from totalorder.streaming.driver import log_reader
from totalorder.upgrade.conversion import (
    FinalState,
    NewRecord,
    OffsetMap,
    RecordConversion,
    StampsConversion,
    old_batches,
)
from totalorder.upgrade.formats import OldRecord
from totalorder.upgrade.journal import Journal
from totalorder.upgrade.logs import Checksum, Logs

ProgressCallback = Callable[[str, int, int], None]
"""Receives the name of the current step, and the amount of its work that is done and that there is in all."""
_REPORT_EVERY = 200


class Copy:
    """One attempt to convert the domain's topics. With `check`, it converts everything and writes nothing."""

    def __init__(
        self,
        settings: Settings,
        record: OldRecord,
        final: FinalState,
        logs: Logs,
        progress: ProgressCallback,
        *,
        check: bool,
    ) -> None:
        self._settings, self._names, self._record, self._final = settings, settings.own_topics, record, final
        self._logs, self._progress, self._check = logs, progress, check
        self._ranges = logs.ranges(*converted_topics(settings))
        self._written: dict[NamedPartition, Checksum] = {}
        self._read = 0

    def convert(self) -> Journal:
        """Converts every partition, and returns the journal to save once the copies are verified."""
        stamps = self._stamps()
        others = RecordConversion(final=self._final, ids=self._record.topic_ids, stamps=stamps)
        (grants,) = self._mapped(self._names.grants, others.responses)
        receipts = self._mapped(self._names.receipts, others.receipts)
        for at in self._partitions(self._names.positions):
            self._append(at, others.positions(self._old(at)))
        state = self._final.state
        return Journal(
            batch=state.hot.batch,
            g=state.hot.g,
            subscriptions=sum(not held.lapsed for held in state.cold.subscriptions.values()),
            records=sum(written.count for written in self._written.values()),
            discarded_requests=self._unread_requests() if state.hot.batch else 0,
            starts={
                topic: [self._ranges[at][1] for at in self._partitions(topic)]
                for topic in converted_topics(self._settings)
            },
            digests=[stamps[partition].digest for partition in sorted(stamps)],
            stamps=[stamps[partition].offsets for partition in sorted(stamps)],
            receipts=receipts,
            grants=grants,
        )

    def _partitions(self, topic: str) -> list[NamedPartition]:
        return sorted(at for at in self._ranges if at.topic == topic)

    def _stamps(self) -> dict[int, StampsConversion]:
        ids, firsts = self._record.topic_ids, {}
        for at in self._partitions(self._names.stamps):
            batches = old_batches(self._logs.read({at: self._ranges[at]}), ids)
            firsts[at] = next((old.stamped.batch for _, old in batches), 0)
        frontiers: dict[int, Mapping[Source, int]] = {first - 1: {} for first in firsts.values()}
        conversions = {}
        for at in sorted(firsts, key=firsts.__getitem__):
            begin, end = self._ranges[at]
            conversion = conversions[at.partition] = StampsConversion(at.partition, self._final, begin=begin, start=end)
            self._append(at, conversion.convert(old_batches(self._old(at), ids), frontiers))
        return conversions

    def _mapped(
        self, topic: str, convert: Callable[[Iterable[Record], OffsetMap, int], Iterable[NewRecord]]
    ) -> list[OffsetMap]:
        maps = []
        for at in self._partitions(topic):
            maps.append(OffsetMap([self._ranges[at]]))  # The old start of the log corresponds to the new start.
            self._append(at, convert(self._old(at), maps[-1], self._ranges[at][1]))
        return maps

    def _old(self, at: NamedPartition) -> Iterator[Record]:
        """Yields the records that a partition had at the start of this attempt, and reports the progress."""
        begin, end = self._ranges[at]
        total = sum(last - first for first, last in self._ranges.values())
        for count, record in enumerate(self._logs.read({at: (begin, end)})):
            if not count % _REPORT_EVERY:
                self._progress("converting records", self._read + record.offset - begin, total)
            yield record
        self._read += end - begin
        self._progress("converting records", self._read, total)

    def _append(self, at: NamedPartition, records: Iterable[NewRecord]) -> None:
        self._written[at] = Checksum(sum(1 for _ in records)) if self._check else self._logs.append(at, records)

    def _unread_requests(self) -> int:
        ((at, (_, end)),) = self._logs.ranges(self._names.control).items()
        records = self._logs.read({at: (self._final.ends.get(self._source(at), 0), end)})
        return sum(claim_in(record.value or b"") is None for record in records)

    def _source(self, at: NamedPartition) -> Source:
        return Source(at.topic, self._record.topic_ids[at.topic], at.partition)

    # --- verification -------------------------------------------------------------------------------------------------

    def verify(self) -> None:
        """Reads all copies back with the current decoders. Raises StateError or WireError if one differs."""
        total, done = sum(written.count for written in self._written.values()), 0
        for at, written in self._written.items():
            self._progress("verifying records", done, total)
            self._logs.verify(at, self._ranges[at][1], written, self._decoder(at))
            done += written.count
        self._progress("verifying records", done, total)

    def _decoder(self, at: NamedPartition) -> Callable[[Record], object]:
        assembler = StampsAssembler(domain=self._settings.domain, partition=at.partition)
        decoders: dict[str, Callable[[Record], object]] = {
            self._names.stamps: lambda record: assembler.add(record.value, headers_of(record)),
            self._names.grants: lambda record: decode_answer(record.value or b""),
            self._names.receipts: lambda record: decode_receipts(record.value, headers_of(record)),
            self._names.positions: lambda _: None,  # Damaged positions are copied too.
        }
        return decoders[at.topic]

    # --- the snapshot -------------------------------------------------------------------------------------------------

    def write_snapshot(self, journal: Journal) -> None:
        """Writes the state after the last batch to the state topic, and checks that recovery can read it."""
        state = self._final.state
        state = State(hot=replace(state.hot, digests=dict(enumerate(journal.digests))), cold=state.cold)
        mark = SnapshotMark(
            domain=self._settings.domain,
            incarnation=state.cold.config.incarnation,
            batch=journal.batch,
            cut=journal.batch,
            ends=self._next_offsets(),
            starts={source: offset for source, offset in self._record.starts.items() if offset},
            topic_order=(),
            stamps_begins=tuple(
                max(start, offsets[journal.batch])
                for start, offsets in zip(journal.starts[self._names.stamps], journal.stamps, strict=True)
            ),
            stamps_ends=tuple(offsets[journal.batch + 1] for offsets in journal.stamps),
        )
        ((at, (_, end)),) = self._logs.ranges(self._names.state).items()
        self._logs.trim(at.topic, [end])  # The snapshot of an earlier attempt could conflict with this one.
        parts = (*encode_parts(state), encode_mark(mark))
        self._logs.append(at, (NewRecord(None, part.value, part.headers) for part in parts))
        log_reader.snapshot(self._settings, mark)

    def _next_offsets(self) -> dict[Source, int]:
        """Returns where the next batch starts.

        It starts after the requests that the old job had not read. They contain old stamps offsets, and their senders
        have stopped without a response.
        """
        ((control, (_, end)),) = self._logs.ranges(self._names.control).items()
        sources = [self._source(at) for at in sorted(self._logs.ranges(*self._settings.topics))]
        return {self._source(control): end} | {source: self._final.ends.get(source, 0) for source in sources}


def converted_topics(settings: Settings) -> tuple[str, ...]:
    """Returns the topics whose records are converted. Grants are last, because subscribers read them first."""
    names = settings.own_topics
    return names.stamps, names.receipts, names.positions, names.grants
