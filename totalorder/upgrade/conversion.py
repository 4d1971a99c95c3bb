"""Converts the logs of the first release to current records, and tracks where each record moves. It does no I/O.

Every function skips records in a current format, because those are the copies of an interrupted upgrade.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from totalorder.errors import StateError, WireError
from totalorder.kafka.transport import Record, headers_of
from totalorder.sequencer.engine import Effects
from totalorder.sequencer.state import State
from totalorder.sequencer.wire.chain import Chain
from totalorder.sequencer.wire.control import Answer, Grant, Rejection, answer_key, encode_answer
from totalorder.sequencer.wire.position import SavedPosition, StampsMark, encode_saved
from totalorder.sequencer.wire.receipts import encode_receipts
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.sequencer.wire.stamps_codec import encode_stamps
from totalorder.upgrade import formats
from totalorder.upgrade.formats import OldBatch, TopicIds

_NEWEST = "Use the checkpoint that the job last ran with"


class NewRecord(NamedTuple):
    """A converted record, for the same partition as the original."""

    key: bytes | None
    value: bytes
    headers: Sequence[tuple[str, bytes]] = ()


@dataclass
class OffsetMap:
    """Maps ascending numbers, which are old offsets or batch numbers, to new offsets.

    `pieces` has a pair (number, new offset) for the start of each run in which both rise by one.
    """

    pieces: list[tuple[int, int]] = field(default_factory=list)

    def add(self, number: int, offset: int) -> None:
        """Records the new offset of the next number."""
        if not self.pieces or self.pieces[-1][1] - self.pieces[-1][0] != offset - number:
            self.pieces.append((number, offset))

    def __getitem__(self, number: int) -> int:
        """Returns the new offset. A number that was not added gets an offset before those of all later numbers."""
        index = max(0, bisect_right(self.pieces, number, key=lambda piece: piece[0]) - 1)
        first, offset = self.pieces[index]
        offset += number - first
        return max(0, min([offset, *(following - 1 for _, following in self.pieces[index + 1 : index + 2])]))


@dataclass(frozen=True, kw_only=True)
class FinalState:
    """Where the old job stopped.

    Attributes:
        committed: The state in the checkpoint.
        state: The state after the batch that the job had planned but not committed. Without one, it is `committed`.
        effects: The output of that batch, which the job may have written partly or not at all.
        ends: The next offset of every event partition and of the control topic after `state`.
    """

    committed: State
    state: State
    effects: Effects
    ends: Mapping[Source, int]


# --- stamps -----------------------------------------------------------------------------------------------------------


def old_batches(records: Iterable[Record], ids: TopicIds) -> Iterator[tuple[int, OldBatch]]:
    """Yields each complete batch of a stamps partition once, with the offset of its first part.

    Raises WireError, Contradiction or EventsLost if the batches do not form one chain.
    """
    parts: list[Record] = []
    chain = None
    for record in records:
        headers = headers_of(record)
        if headers.get("version") != b"%d" % formats.STAMPS_VERSION:
            continue
        if headers.get("part") == b"0":
            parts = []
        elif headers.get("part") != b"%d" % len(parts) or headers.get("batch") != headers_of(parts[0]).get("batch"):
            parts = []  # The batch started before the oldest record, or the job was killed while it wrote the batch.
            continue
        parts.append(record)
        if headers.get("parts") == b"%d" % len(parts):
            old = formats.old_batch([part.value for part in parts], ids)
            stamped = old.stamped
            chain = chain or Chain(stamped.domain, stamped.partition, batch=stamped.batch - 1, digest="")
            if chain.admit(stamped):
                yield parts[0].offset, old
            parts = []


class StampsConversion:
    """Converts one stamps partition, whose old records start at offset `begin` and whose new ones start at `start`.

    Attributes:
        offsets: The new offset of each batch, and of the batch after the last.
        digest: The new digest of the last batch.
    """

    def __init__(self, partition: int, final: FinalState, *, begin: int, start: int) -> None:
        self.offsets, self.digest = OffsetMap(), ""
        self._partition, self._final, self._begin, self._next = partition, final, begin, start
        self._old_offsets, self._last = array("q"), 0
        cold = final.state.cold
        self._indexes = {Source(*cold.kafka_topics[rank], part): at for at, (rank, part) in enumerate(cold.sources)}

    def convert(
        self, batches: Iterable[tuple[int, OldBatch]], frontiers: dict[int, Mapping[Source, int]]
    ) -> Iterator[NewRecord]:
        """Yields the new records. Raises StateError unless the batches end where the checkpoint does.

        A current batch lists only the event partitions that it advances, and all stamps partitions must agree on them.
        Retention may have left a different first batch in each. `frontiers` therefore has an entry for the batch before
        each partition's first, which the partition that reaches back furthest fills in. Convert that one first.
        """
        committed = self._final.committed.hot
        unfinished = next((one for one in self._final.effects.stamps if one.partition == self._partition), None)
        before: Mapping[Source, int] | None = None
        for offset, old in batches:
            number = old.stamped.batch
            if before is None:
                # The chain keeps its first link, which the lineage tables or `first_digest` may refer to.
                before, self.digest = frontiers.get(number - 1, {}), old.stamped.previous_digest
            if number in frontiers:
                frontiers[number] = old.frontier
            self._require_known(old)
            self._old_offsets.append(offset)
            if number > committed.batch:
                yield from self._records(self._replayed(old, before, unfinished))
            else:
                yield from self._records(self._converted(old, before))
            before = old.frontier
        if self._last < committed.batch and (before is not None or not self._begin):
            raise StateError(
                f"Stamps are missing: stamps partition {self._partition} ends at batch {self._last}, but the "
                f"checkpoint has batch {committed.batch}",
                remedy="Check --bootstrap-servers, and whether the brokers have lost records",
            )
        self.digest = self.digest or committed.digests[self._partition]
        if unfinished is not None and self._last < unfinished.batch:
            self._old_offsets.append(np.iinfo(np.int64).max)
            yield from self._records(unfinished)
        self._last = self._final.state.hot.batch
        self.offsets.add(self._last + 1, self._next)

    def _require_known(self, old: OldBatch) -> None:
        stamped, committed = old.stamped, self._final.committed.hot
        differs = stamped.batch == committed.batch and stamped.digest != committed.digests[self._partition]
        is_unknown = old.frontier.keys() - self._indexes.keys()
        if differs or is_unknown or stamped.batch > self._final.state.hot.batch:
            raise StateError(
                f"Checkpoint does not match the stamps: it is at batch {committed.batch} and does not lead to batch "
                f"{stamped.batch} of stamps partition {self._partition}",
                remedy=_NEWEST,
            )

    def _converted(self, old: OldBatch, before: Mapping[Source, int]) -> StampedBatch:
        advanced = [source for source, end in old.frontier.items() if before.get(source) != end]
        indexes = {source: index for index, source in enumerate(sorted(advanced, key=self._indexes.__getitem__))}
        rows = old.stamped.rows
        source = np.array([indexes[source] for source in old.stamped.sources], dtype=np.int64)[rows.source]
        ends = tuple(old.frontier[source] for source in indexes)
        return replace(old.stamped, sources=tuple(indexes), ends=ends, rows=replace(rows, source=source))

    def _replayed(self, old: OldBatch, before: Mapping[Source, int], replay: StampedBatch | None) -> StampedBatch:
        """Returns the replay of the uncommitted batch, after checking that it equals what the old job wrote."""
        assert replay is not None
        before = before or {at: end for at, end in old.frontier.items() if at not in replay.sources}
        written = replace(self._converted(old, before), previous_digest=replay.previous_digest)
        if written.compute_digest() != replay.digest:
            raise _not_replayable(replay.batch)
        return replay

    def _records(self, stamped: StampedBatch) -> Iterator[NewRecord]:
        stamped = replace(stamped, previous_digest=self.digest).sealed()
        self.offsets.add(stamped.batch, self._next)
        self.digest, self._last = stamped.digest, stamped.batch
        for part in encode_stamps(stamped):
            self._next += 1
            yield NewRecord(None, part.value, part.headers)

    def mark(self, old: StampsMark) -> StampsMark:
        """Returns the new place at which a subscriber resumes. If it had expired, the new one has expired too."""
        if not old.batch and old.offset < self._begin:
            return StampsMark(offset=0, batch=0)
        later = len(self._old_offsets) - bisect_left(self._old_offsets, old.offset)
        batch = old.batch or self._last - later
        return StampsMark(offset=self.offsets[batch + 1], batch=batch)


def _not_replayable(batch: int) -> StateError:
    return StateError(
        f"Cannot complete batch {batch}: the job was stopped while it wrote this batch, and a replay gives a "
        "different result",
        remedy="Check that the event topics still have its events. Otherwise, start the job of the earlier release "
        "once, stop it with SIGTERM, and run this command again",
    )


# --- responses, positions and receipts --------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class RecordConversion:
    """Converts the other topics, once `stamps` has been converted for every partition."""

    final: FinalState
    ids: TopicIds
    stamps: Mapping[int, StampsConversion]

    def responses(self, records: Iterable[Record], offsets: OffsetMap, start: int) -> Iterator[NewRecord]:
        """Yields the responses, followed by those of the uncommitted batch that the job had not written."""
        replayed = {answer.g: answer for answer in self.final.effects.answers}
        written = set()
        for record in records:
            if record.value is None or formats.version_of(record.value) != formats.GRANTS_VERSION:
                continue
            answer = formats.old_response(record.value, self.ids)
            if answer.batch > self.final.committed.hot.batch:
                self._require_replayed(answer, replayed.get(answer.g))
                written.add(answer.g)
            offsets.add(record.offset, start)
            start += 1
            yield NewRecord(record.key, encode_answer(self._moved(answer)))
        for g in sorted(replayed.keys() - written):
            yield NewRecord(answer_key(replayed[g]), encode_answer(self._moved(replayed[g])))

    def _require_replayed(self, answer: Answer, replay: Answer | None) -> None:
        if answer.batch > self.final.state.hot.batch:
            raise StateError(
                f"Checkpoint is out of date: the grants topic has batch {answer.batch}, but the checkpoint ends at "
                f"batch {self.final.state.hot.batch}",
                remedy=_NEWEST,
            )
        if isinstance(answer, Rejection) and isinstance(replay, Rejection):
            replay = replace(replay, reason=answer.reason)  # The wording has changed.
        if replay != answer:
            raise _not_replayable(answer.batch)

    def _moved[A: Answer](self, answer: A) -> A:
        if not isinstance(answer, Grant):
            return answer
        ends = {
            partition: self.stamps[partition].mark(StampsMark(offset=end, batch=0)).offset
            for partition, end in answer.stamps_ends.items()
            if partition in self.stamps
        }
        return replace(answer, stamps_ends=ends)

    def positions(self, records: Iterable[Record]) -> Iterator[NewRecord]:
        """Yields the latest value of each key. A damaged one is kept, so that its subscriber still reports it."""
        latest: dict[bytes | None, bytes | None] = {}
        for record in records:
            if record.value is None or formats.version_of(record.value) in (formats.POSITIONS_VERSION, None):
                latest[record.key] = record.value
        for key, value in latest.items():
            if value is None:
                continue
            try:
                yield NewRecord(key, encode_saved(self._position(value)))
            except WireError, KeyError:
                yield NewRecord(key, value)

    def _position(self, value: bytes) -> SavedPosition:
        saved = formats.old_position(value, self.ids, self.final.state.hot.g)
        stamps = {partition: self.stamps[partition].mark(mark) for partition, mark in saved.position.stamps.items()}
        pending = tuple(map(self._moved, saved.position.pending))
        return replace(saved, position=replace(saved.position, stamps=stamps, pending=pending))

    def receipts(self, records: Iterable[Record], offsets: OffsetMap, start: int) -> Iterator[NewRecord]:
        """Yields the receipts. Malformed ones are left out, as they are from the lineage tables."""
        for record in records:
            if headers_of(record).get("version") != b"%d" % formats.RECEIPTS_VERSION:
                continue
            try:
                parts = encode_receipts(formats.old_receipts(record.value or b"", self.ids))
            except WireError:
                continue
            offsets.add(record.offset, start)
            start += len(parts)
            yield from (NewRecord(record.key, part.value, part.headers) for part in parts)
