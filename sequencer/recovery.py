"""Rebuilds the sequencer's state from Kafka by replaying the batches on the stamps topic.

Replay starts after a snapshot or, without one, at the domain's first batch. The stamps give each batch's time, its
events and their order. The control topic, which never expires, gives the rest: the positions that no stamp uses belong
first to expired leases and then to requests, in offset order. The events themselves are not needed.

The recomputed digests and checksums must match those of the snapshot and of every stamped batch. Recovery therefore
either restores exactly the lost state or fails (docs/adr/0016). completion.py adds the batches that are partly written.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby, islice, takewhile
from typing import Self

import numpy as np

from totalorder.errors import Contradiction, EventsLost, StateError
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.engine import Effects, initial_state, step
from totalorder.sequencer.snapshot import Snapshot, SnapshotMark
from totalorder.sequencer.state import EngineConfig, State, split, with_counts
from totalorder.sequencer.wire.arrays import Ints, present
from totalorder.sequencer.wire.chain import Chain
from totalorder.sequencer.wire.control import (
    Answer,
    BadRequest,
    Unsigned,
    answer_key,
    claim_in,
    parse_request,
    refuses_as_unsigned,
    without_signature,
)
from totalorder.sequencer.wire.limits import MAX_CUTS_PER_TRIGGER
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.signing import Signatures
from totalorder.sequencer.wire.stamps import Source, StampedBatch, StampRows
from totalorder.sequencer.wire.stamps_codec import VERSION, StampsAssembler, bytes_of

_ANOTHER = "The settings differ from the domain's, or a program other than the sequencer writes to its topics"
_FORMER_KEYS = (
    "Use the control_key_file that the sequencer last ran with, and pass any removed keys with --former-key-file"
)
_DELETED_REMEDY = (
    "Recovery needs all stamps since the last snapshot, or since the domain started. Restore a copy of the "
    "checkpoint that covers everything stamped, or start a new domain. Increase the retention of the stamps topic"
)


def require_all(domain: str, bounds: Mapping[int, tuple[int, int]], *, after: SnapshotMark | None = None) -> None:
    """Raises StateError if a stamps partition may be missing batches written after the snapshot `after`.

    Without a snapshot, all batches are required. `bounds` holds each partition's current start and end offsets.

    Retention deletes the oldest records first. All later batches therefore exist if the partition still starts at or
    before the snapshot's `stamps_ends`, or its `stamps_begins` if it has no ends. Batch numbers prove neither that the
    log is complete nor that it is not. A replaced job may rewrite any past batch, including the snapshot's own and the
    following ones, and these stale duplicates look like the newest batches once the later ones have expired. Also, if
    only claims arrived between the snapshot request and the snapshot, its batch lies further back, so the reader may
    see nothing but stale duplicates.
    """
    firsts = dict(enumerate(after.stamps_ends or after.stamps_begins)) if after else {}
    for partition, (begin, end) in bounds.items():
        first = firsts.get(partition, 0)  # a partition created by a later split is needed from offset 0
        if begin > first:
            raise StateError(
                f"Stamps have expired: {domain}.stamps[{partition}] starts at offset {begin}, but recovery needs it "
                f"from offset {first}",
                remedy=_DELETED_REMEDY,
            )
        if end < first:
            raise StateError(
                f"Stamps were truncated: {domain}.stamps[{partition}] ends at offset {end}, but it had reached "
                f"offset {first}",
                remedy=_DELETED_REMEDY,
            )


class StampsLog:
    """Collects batches from all stamps partitions and releases each batch once every partition has it.

    Records from different partitions may arrive in any order. Each partition's `Chain` drops duplicates and batches
    from a replaced job, and raises Contradiction if one batch has two different contents.
    """

    def __init__(self, domain: str, partitions: int, *, after: Snapshot | None = None) -> None:
        """Starts after the snapshot `after`. Earlier batches are skipped, and its own batch must match its digests."""
        numbers, digests = range(partitions), after.state.hot.digests if after else {}
        last = after.mark.batch if after else 0
        self.partitions = partitions
        self._keeps_rows = True
        self._assemblers = [StampsAssembler(domain=domain, partition=number) for number in numbers]
        self._chains = [Chain(domain, number, batch=last, digest=digests.get(number, "")) for number in numbers]
        self._waiting: list[deque[StampedBatch]] = [deque() for _ in numbers]
        self._unbegun = set(numbers[1:]) - digests.keys()
        """Partitions that a split may have created at any batch. `take` checks that they are complete since then."""

    def add(self, partition: int, value: bytes | None, headers: Mapping[str, bytes], offset: int) -> None:
        """Adds a partition's next record. Raises WireError, Contradiction, or StateError if batches are missing."""
        assembler, chain = self._assemblers[partition], self._chains[partition]
        batch = assembler.add(value, headers, offset=offset)
        if batch is None:
            return
        if partition in self._unbegun:
            self._unbegun.remove(partition)
            chain.resume_after(max(chain.last, batch.batch - 1), "")
        try:
            admitted = chain.admit(batch)
        except EventsLost as lost:
            raise StateError(lost.what, remedy=_DELETED_REMEDY) from None
        if admitted:
            self._waiting[partition].append(batch if self._keeps_rows else _outline(batch))
            if not self._keeps_rows:
                self._require_one_trigger(partition)

    def drop_rows(self) -> None:
        """Keeps no more stamps of the waiting batches or of later ones. Call it once no other batch can be taken."""
        self._keeps_rows = False
        self._waiting = [deque(map(_outline, waiting)) for waiting in self._waiting]

    def waiting(self, partition: int) -> tuple[int, int]:
        """Returns the number of the partition's batches that wait for other partitions, and their size in bytes."""
        batches = self._waiting[partition]
        return len(batches), sum(bytes_of(one.rows) for one in batches)

    def take(self) -> tuple[StampedBatch, ...] | None:
        """Returns the next batch, by partition, once every partition that existed at the time has it."""
        having = self._waiting[: self._waiting[0][0].partitions if self._waiting[0] else 1]
        if not all(having):
            return None
        found = tuple(waiting.popleft() for waiting in having)
        for one in found:
            if one.batch > found[0].batch:
                raise StateError(
                    f"Stamps are missing: {one.domain}.stamps[{one.partition}] starts with batch {one.batch} and "
                    f"lacks batch {found[0].batch}",
                    remedy=_DELETED_REMEDY,
                )
        _require_one(found)
        return found

    def whole(self) -> frozenset[tuple[int, int]]:
        """Returns the batch number and the partition of each complete copy of a partly written batch."""
        return frozenset((one.batch, one.partition) for waiting in self._waiting for one in waiting)

    def begun(self) -> tuple[StampedBatch, ...]:
        """Returns the copies of the partly written batches, in order. An incomplete one is given by its first part."""
        found: list[StampedBatch] = []
        for partition, (assembler, chain) in enumerate(zip(self._assemblers, self._chains, strict=True)):
            self._require_one_trigger(partition)
            found += self._waiting[partition]
            if (part := assembler.begun) is not None and part.batch > chain.last:
                found.append(part)

        found.sort(key=lambda one: one.batch)
        for _, copies in groupby(found, key=lambda one: one.batch):
            _require_one(list(copies))
        return tuple(found)

    def _require_one_trigger(self, partition: int) -> None:
        """Raises StateError if a partition is further ahead than the batches of one trigger."""
        waiting = self._waiting[partition]
        if len(waiting) > MAX_CUTS_PER_TRIGGER or (waiting and waiting[0].time_ms != waiting[-1].time_ms):
            raise StateError(
                f"Stamps skip an incomplete batch: batch {waiting[-1].batch} of a later trigger exists, but some "
                f"partitions lack batch {waiting[0].batch}",
                remedy=_ANOTHER,
            )


def _outline(one: StampedBatch) -> StampedBatch:
    return replace(one, names={}, rows=StampRows.empty())


def hashes_of(stamps: Iterable[StampedBatch]) -> dict[int, tuple[str, str]]:
    """Returns the digest and the checksum of a batch, by stamps partition."""
    return {one.partition: (one.digest, one.checksum) for one in stamps}


def _require_one(batches: Sequence[StampedBatch]) -> None:
    """Raises Contradiction if the stamps partitions disagree about a batch."""
    for one in batches:
        if _frame(one) != _frame(batches[0]):
            raise Contradiction(
                f"Stamps partitions disagree: partitions {batches[0].partition} and {one.partition} of {one.domain} "
                f"differ in batch {one.batch}",
                remedy=_ANOTHER,
            )


def _frame(one: StampedBatch) -> tuple[object, ...]:
    """Returns the fields of a batch that are equal in all partitions."""
    return (one.batch, one.incarnation, one.time_ms, one.cut, one.g, one.control_g, one.sources, one.ends)


@dataclass(frozen=True, kw_only=True)
class Verdicts:
    """Which responses the grants topic has, and the signature decisions that they record.

    `unsigned` holds the control offsets of the requests that were rejected as unsigned. It is complete because
    compaction never removes a rejection. `last` is the batch and control offset of the last response. `newest_g` has
    the position of the newest response with each record key.
    """

    unsigned: frozenset[int]
    last: tuple[int, int]
    newest_g: Mapping[bytes, int]

    @classmethod
    def of(cls, answers: Iterable[Answer]) -> Self:
        """Builds the verdicts from all responses on the grants topic."""
        unsigned, last = set(), (0, -1)
        newest_g: dict[bytes, int] = {}
        for answer in answers:
            last = max(last, (answer.batch, answer.offset))
            key = answer_key(answer)
            newest_g[key] = max(answer.g, newest_g.get(key, 0))
            if refuses_as_unsigned(answer):
                unsigned.add(answer.offset)
        return cls(unsigned=frozenset(unsigned), last=last, newest_g=newest_g)

    def has(self, answer: Answer) -> bool:
        """Returns whether the topic has this response or a newer one with the same key."""
        return self.newest_g.get(answer_key(answer), 0) >= answer.g

    def require_same(self, requests: Iterable[tuple[int, bytes]], signatures: Signatures | None) -> None:
        """Raises StateError if these keys would change the recorded decision for a request that will be replayed.

        `requests` are (offset, value) pairs in order. Subscribers could see either response, and the digests might not
        reveal the difference.
        """
        for offset, value in takewhile(lambda request: request[0] <= self.last[1], requests):
            if _is_unsigned(value, signatures) != (offset in self.unsigned):
                was = "was rejected as unsigned" if offset in self.unsigned else "was accepted as signed"
                raise StateError(
                    f"Control keys changed during a batch: the request at control offset {offset} {was} in a partly "
                    "written batch, but the current control_key_file gives the opposite result",
                    remedy="Start the job with the previous keys, and change them after that batch has completed",
                )


@dataclass(frozen=True, kw_only=True)
class Keys:
    """The keys that verify requests during recovery.

    `present` holds the keys that the job last used. `ever` also includes the keys that have been removed.
    """

    present: Signatures
    ever: Signatures

    @classmethod
    def of(cls, present: Signatures, former: Sequence[str] = ()) -> Self:
        """Combines current and removed keys. Raises SettingsError if a removed key is malformed."""
        return cls(present=present, ever=replace(present, keys=tuple(dict.fromkeys((*present.keys, *former)))))

    def is_former(self, request: bytes) -> bool:
        """Returns whether the request is signed with a removed key and not with a current one."""
        return _is_unsigned(request, self.present) and not _is_unsigned(request, self.ever)


class ControlLog:
    """The requests on the control topic, in order. Claims are skipped because they have no position."""

    def __init__(self, records: Iterable[tuple[int, bytes]], verdicts: Verdicts) -> None:
        """`records` are the (offset, value) pairs of the control topic, from the first one needed."""
        self.verdicts = verdicts
        self._requests = ((offset, value) for offset, value in records if claim_in(value) is None)
        self._ahead: list[tuple[int, bytes]] = []
        self.next_offset = 0
        """The offset after the last request that was taken."""

    def take(self, count: int) -> list[tuple[int, bytes]]:
        """Returns the next `count` requests. Raises StateError if there are too few."""
        found = [*self._ahead[:count], *islice(self._requests, max(0, count - len(self._ahead)))]
        self._ahead = self._ahead[count:]
        if len(found) < count:
            raise StateError(
                f"Control records are missing: the stamps account for {count - len(found)} more requests than the "
                "control topic has",
                remedy=_ANOTHER,
            )
        if found:
            self.next_offset = found[-1][0] + 1
        return found

    def upcoming(self) -> int | None:
        """Returns the offset of the next request, or None if there is none."""
        self._ahead = self._ahead or list(islice(self._requests, 1))
        return self._ahead[0][0] if self._ahead else None


@dataclass(frozen=True, kw_only=True)
class Rerun:
    """Consecutive batches that every stamps partition has: the state before them, and their stamps without rows."""

    state: State
    stamps: tuple[StampedBatch, ...]


@dataclass(kw_only=True)
class Recovery:
    """Replays stamps and control records batch by batch. Create it with `from_the_first` or `after_snapshot`.

    `config` gives the stamps partitions of the result. Past batches may have fewer, if they have been or will be split.

    `starts` holds the start offsets of event partitions that do not start at 0, and `control` holds the requests. With
    `keys`, every request must be signed. Batches do not record their keys, and digests may not reveal which request
    took effect. So a request that the grants topic rejects as unsigned stays rejected, and every other request must
    verify.
    """

    config: EngineConfig
    state: State
    starts: Mapping[Source, int]
    control: ControlLog
    keys: Keys | None = None
    cut: int = 0
    """The cut of the last batch, or 0 if there is none."""
    unfinished_cut: int = 0
    """The first cut of the newest trigger. The batches of earlier cuts have written all their responses."""
    unanswered: Rerun | None = None
    """The batches from the first one in that trigger whose responses are not all on the grants topic."""
    before: State | None = None
    """The state before the last batch that was run."""
    last: tuple[StampedBatch, ...] = ()
    """The last batch that was run, by stamps partition. Empty before the first batch."""
    _rejected: list[Answer] = field(default_factory=list)
    """The replay's rejections of unsigned requests that the grants topic does not have."""

    @classmethod
    def from_the_first(
        cls,
        config: EngineConfig,
        starts: Mapping[Source, int],
        control: ControlLog,
        keys: Keys | None = None,
    ) -> Self:
        """Starts at the domain's first batch."""
        state = initial_state(config)
        return cls(config=config, state=state, starts=starts, control=control, keys=keys)

    @classmethod
    def after_snapshot(
        cls, snapshot: Snapshot, config: EngineConfig, control: ControlLog, keys: Keys | None = None
    ) -> Self:
        """Starts after a snapshot. `control` must start at the snapshot's control offset.

        Raises StateError if the settings differ from the domain's or a control key of the snapshot is missing.
        """
        mark, was = snapshot.mark, snapshot.state.cold.config
        for name in _FIXED:
            _require_setting(name, getattr(was, name), getattr(config, name))
        _require_split(was.stamps_partitions, config.stamps_partitions)
        _require_keys(mark.keys, keys)
        config = replace(config, identity=was.identity, incarnation=was.incarnation)
        return cls(
            config=config,
            state=with_counts(snapshot.state),
            starts=mark.starts,
            control=control,
            keys=keys,
            cut=mark.cut,
        )

    @property
    def batch(self) -> int:
        """The number of the last batch, or 0 if there is none."""
        return self.state.hot.batch

    @property
    def result(self) -> State:
        """The state in the stamps partitions of `config`."""
        return self._among(self.config.stamps_partitions)

    def absorb(self, stamped: Sequence[StampedBatch]) -> None:
        """Replays one batch, given by stamps partition. Raises StateError if the result differs from the stamps."""
        first = stamped[0]
        self._require_settings(first)
        self.require_rejections(is_finished=self.cut < self.unfinished_cut)
        self.in_partitions(first.partitions)
        if not self.batch:
            self._begin({one.partition: one.previous_digest for one in stamped})
        self.in_incarnation(first.incarnation)

        after, effects = self.run(_past(self.state, stamped, self.control), self.state, stamps_version=first.version)
        unsigned = self.control.verdicts.unsigned
        self._rejected += [one for one in effects.answers if refuses_as_unsigned(one) and one.offset not in unsigned]

        made = hashes_of(effects.stamps)
        other = next((one for one in stamped if made.get(one.partition) != (one.digest, one.checksum)), None)
        if other is not None:
            self.require_rejections(is_finished=False)  # A missing key is the more precise cause.
            raise StateError(
                f"Replay does not match the stamps: batch {first.batch} of stamps partition {other.partition} does "
                "not follow from the control topic and the earlier batches",
                remedy=f"{_ANOTHER} (keyframe_every is {self.config.keyframe_every}). If requests are signed, use "
                "the control_key_file that the sequencer last ran with",
            )

        self.advance(after, effects)
        self._note_answers(effects.answers)

    def _note_answers(self, answers: Sequence[Answer]) -> None:
        """Notes which responses of the last batch are missing.

        They cannot be written as they are, because their lower bounds on offsets may be lower than the job's were.
        """
        if self.unanswered is not None:
            self.unanswered = replace(self.unanswered, stamps=self.unanswered.stamps + self.last_batch().stamps)
        elif self.cut >= self.unfinished_cut and not all(map(self.control.verdicts.has, answers)):
            self.unanswered = self.last_batch()

    def last_batch(self) -> Rerun:
        """Returns what is needed to run the last batch again."""
        assert self.before is not None, "no batch has been run"
        return Rerun(state=self.before, stamps=tuple(map(_outline, self.last)))

    def run(self, batch: Batch, state: State, *, stamps_version: int = VERSION) -> tuple[State, Effects]:
        """Runs a batch after `state`, and returns the new state and its effects. Call `advance` to keep the result.

        The job may have crashed before it wrote all responses, and removed keys are not valid for requests that have no
        response yet.
        """
        keys, last = self.keys, self.control.verdicts.last
        unanswered = (row for row in batch.control if (state.hot.batch + 1, int(batch.offset[row])) > last)
        former = [row for row in unanswered if keys is not None and keys.is_former(batch.control[row])]
        unsigned = {row: without_signature(batch.control[row]) for row in (*self._refused(batch), *former)}
        judged = replace(batch, control={**batch.control, **unsigned})
        return step(state, judged, self.starts, signatures=keys.ever if keys else None, stamps_version=stamps_version)

    def _refused(self, batch: Batch) -> list[int]:
        """Returns the rows that the grants topic rejects as unsigned. A key added later does not make them valid."""
        rows = [row for row in batch.control if int(batch.offset[row]) in self.control.verdicts.unsigned]
        if rows and self.keys is None:
            raise StateError(
                f"Control keys are required: the request at control offset {batch.offset[rows[0]]} was rejected as "
                "unsigned, but no control keys are configured",
                remedy="Set control_key_file to the file that the sequencer used",
            )
        return rows

    def require_rejections(self, *, is_finished: bool) -> None:
        """Raises StateError if the replay has rejected a request as unsigned that the job has accepted.

        The job's response is sure to be written if a later one is, or if the last batch's trigger `is_finished`.
        """
        for rejection in self._rejected[:1]:
            if is_finished or (rejection.batch, rejection.offset) <= self.control.verdicts.last:
                raise StateError(
                    f"Control key is missing: the request at control offset {rejection.offset} was accepted as signed, "
                    "but none of the given keys signed it",
                    remedy=_FORMER_KEYS,
                )

    def in_incarnation(self, incarnation: int) -> None:
        """Sets the incarnation of the following batches."""
        cold = self.state.cold
        if cold.config.incarnation != incarnation:
            self.state = replace(self.state, cold=replace(cold, config=replace(cold.config, incarnation=incarnation)))

    def in_partitions(self, partitions: int) -> None:
        """Sets the number of stamps partitions for the following batches. Raises StateError for an invalid split."""
        self.state = self._among(partitions)

    def _among(self, partitions: int) -> State:
        """Returns the split state. Before the first batch it starts afresh, since no stamps would record the split."""
        config = self.state.cold.config
        if not self.batch and config.stamps_partitions != partitions:
            return initial_state(replace(config, stamps_partitions=partitions))
        _require_split(config.stamps_partitions, partitions)
        return split(self.state, partitions)

    def advance(self, after: State, effects: Effects) -> None:
        """Keeps the result of `run` as the last batch."""
        self.before, self.state = self.state, after
        self.last = effects.stamps
        self.cut = self.last[0].cut if self.last else self.cut

    def _begin(self, digests: Mapping[int, str]) -> None:
        """Starts the digest chains from the previous digests recorded in the first batch."""
        self.state = replace(self.state, hot=replace(self.state.hot, digests=digests))

    def _require_settings(self, stamped: StampedBatch) -> None:
        for name in ("domain", "min_subscriptions"):
            _require_setting(name, getattr(stamped, name), getattr(self.config, name))
        _require_split(stamped.partitions, self.config.stamps_partitions)


_FIXED = ("domain", "min_subscriptions", "topic_by", "keyframe_every")


def _require_split(found: int, given: int) -> None:
    if given % found:
        _require_setting("stamps_partitions", found, given)


def _require_setting(name: str, found: object, given: object) -> None:
    if given != found:
        raise StateError(
            f"Setting differs from the domain's: the domain has {name} = {found!r}",
            remedy=f"Use that value instead of {given!r}",
        )


def _require_keys(prints: Sequence[str], keys: Keys | None) -> None:
    """Raises StateError if a key that was in use at the time of the snapshot is missing."""
    missing = set(prints) - set(keys.ever.prints if keys else ())
    if missing:
        raise StateError(
            f"Control keys are missing: {len(missing)} of the {len(prints)} keys in use at the time of the snapshot",
            remedy=_FORMER_KEYS,
        )


def _is_unsigned(request: bytes, signatures: Signatures | None) -> bool:
    """Returns whether the request is well-formed, keys are configured, and none of them signed it."""
    try:
        parse_request(request, signatures)
    except BadRequest as bad:
        return isinstance(bad, Unsigned)
    return False


def _past(state: State, stamped: Sequence[StampedBatch], control: ControlLog) -> Batch:
    """Reconstructs a batch that produces these stamps, using each record's position as its slice.

    Events without a pub/sub topic have no stamp. Only the last one in a partition is visible, through the end offset.
    """
    frame = stamped[0]
    name, source, offset, crc, g = _events(stamped)
    requests = _requests(state, frame, g, control)
    unroutable = _unroutable(frame, source, offset)
    names = sorted(set(name))
    sources = [*frame.sources, Source(DomainTopics(domain=frame.domain).control, "", 0)]
    code = {each: at for at, each in enumerate(names)}
    none = np.full(len(requests) + len(unroutable), -1, dtype=np.int64)
    at_source = np.concatenate(
        [source, np.full(len(requests), len(frame.sources)), np.array([at for at, _ in unroutable], dtype=np.int64)]
    )
    return Batch(
        time_ms=frame.time_ms,
        cut=frame.cut,
        topic_order=(),
        sources=tuple(sources),
        topics=tuple(names),
        source=at_source,
        offset=np.concatenate(
            [offset, _ints(at for _, at, _ in requests), _ints(at for _, at in unroutable)],
        ),
        timestamp_ms=np.zeros(len(at_source), dtype=np.int64),
        topic=np.concatenate([_ints(code[each] for each in name), none]),
        crc=np.concatenate([crc, none]),
        slice=np.concatenate([g, _ints(at for at, _, _ in requests), np.full(len(unroutable), frame.g + 1)]),
        control={len(g) + number: value for number, (_, _, value) in enumerate(requests)},
    )


def _events(stamped: Sequence[StampedBatch]) -> tuple[list[str], Ints, Ints, Ints, Ints]:
    """Returns the pub/sub topic, source, offset, crc32 and g of every event in the batch."""
    names = [one.names[topic] for one in stamped for topic in one.rows.topic.tolist()]
    rows = [one.rows for one in stamped]
    columns = [np.concatenate([getattr(each, name) for each in rows]) for name in ("source", "offset", "crc", "g")]
    return names, columns[0], columns[1], columns[2], columns[3]


def _requests(state: State, frame: StampedBatch, g: Ints, control: ControlLog) -> list[tuple[int, int, bytes]]:
    """Returns the position, offset and value of each request. Expired leases take the batch's first positions."""
    expired = int(np.count_nonzero(state.expiries() <= frame.time_ms))
    first = state.hot.g + expired + 1
    size = frame.g + 1 - first
    if size < 0 or (len(g) and not first <= g.min() <= g.max() <= frame.g):
        raise StateError(
            f"Stamps have unexpected positions: batch {frame.batch} should cover {first} to {frame.g}",
            remedy=_ANOTHER,
        )
    taken = present(g - first, size=size)
    free = np.setdiff1d(np.arange(size), taken, assume_unique=True) + first
    found = control.take(len(free))
    return [(at, offset, value) for at, (offset, value) in zip(free.tolist(), found, strict=True)]


def _unroutable(frame: StampedBatch, source: Ints, offset: Ints) -> list[tuple[int, int]]:
    """Returns the source and offset of each partition's last record, if that record has no stamp."""
    ends = np.zeros(len(frame.sources), dtype=np.int64)
    np.maximum.at(ends, source, offset + 1)
    return [(at, end - 1) for at, end in enumerate(frame.ends) if end > ends[at]]


def _ints(values: Iterable[int]) -> Ints:
    return np.fromiter(values, dtype=np.int64)
