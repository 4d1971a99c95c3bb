"""Rebuilds a lost checkpoint from a SimKafka, following the steps of `totalorder recover` (docs/adr/0016)."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from builders.recovery_history import canonical
from sim.cuts import read_cuts, taken
from sim.sequencer import SimSequencer, identity_of

from totalorder.errors import EventsLost, StateError
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.completion import Completion, after_snapshot, complete
from totalorder.sequencer.recovery import ControlLog, Keys, Recovery, StampsLog, Verdicts, require_all
from totalorder.sequencer.snapshot import Snapshot, SnapshotAssembler, SnapshotMark, cut_of, decode_mark
from totalorder.sequencer.state import State
from totalorder.sequencer.wire.control import Answer, Claim, answer_key, decode_answer, encode_answer, encode_claim
from totalorder.sequencer.wire.cuts import Cut as PublicCut, CutsAssembler, TriggerVersions
from totalorder.sequencer.wire.stamps import Source
from totalorder.testing.cuts import Cut


@dataclass
class _Past:
    """The domain's history in Kafka, from a snapshot or the first batch on."""

    made: Recovery
    log: StampsLog
    snapshot: Snapshot | None
    newest: TriggerVersions


class _RecordsLost(StateError):
    """Kafka no longer has all records of a cut."""


def recover(lost: SimSequencer, *, split_by: int = 1) -> bool:
    """Recover the job from Kafka. Return False if Kafka does not have enough data yet.

    The number of stamps partitions is multiplied by `split_by`. The recovered state must equal the lost job's state
    after the last batch that has written anything.
    """
    past = _read(lost)
    last = _complete(lost, past) if past is not None and past.newest else None
    if past is None or last is None:
        return False
    lost.snapshot_recoveries += past.snapshot is not None
    claim = Claim(incarnation=lost.incarnation + 1, owner=identity_of(lost.incarnation + 1))
    claimed_at = lost.kafka.append(Partition(lost.names.control, 0), value=encode_claim(claim))
    _write_missing(lost, last)

    finished = last.cut.cut - (not last.is_over)
    rerun = {cut.cut: _with_records(lost, cut, last.time_ms) for cut in last.rerun}
    if cuts := [rerun.get(cut.number, cut) for cut in lost.planned or () if cut.number <= finished]:
        lost.commit(cuts, lost.results(cuts))
    assert _canonical(past.made.result, lost) == _canonical(lost.state, lost), "the recovered state is wrong"
    del lost.batches[finished:]

    ends = last.cut.ends if last.is_over else last.cut.begins
    offsets = dict(zip(map(Partition.of, last.cut.sources), ends.tolist(), strict=True))
    past.made.config = replace(past.made.config, stamps_partitions=split_by * lost.domain.stamps_partitions)
    lost.take_over(past.made.result, offsets, claimed_at)
    return True


def _canonical(state: State, lost: SimSequencer) -> object:
    """Return the state in a form that does not depend on the checkpoint."""
    config = replace(state.cold.config, identity=lost.identity, incarnation=lost.incarnation)
    return canonical(replace(state, cold=replace(state.cold, config=config)))


# --- reading ----------------------------------------------------------------------------------------------------------


def _read(lost: SimSequencer) -> _Past | None:
    """Read the history from the newest usable snapshot or from the first batch.

    Return None if neither works, which is allowed only if records have expired.
    """
    beginnings: list[Callable[[], _Past]] = [partial(_behind, lost, mark) for mark in _marks(lost)]
    beginnings.append(partial(_from_the_first, lost))
    found = []
    for beginning in beginnings:
        with suppress(StateError, EventsLost):
            found.append(beginning())
    states = [_canonical(past.made.result, lost) for past in found]
    assert all(state == states[0] for state in states), "snapshots lead to different states"
    if not found:
        assert not any(_is_there(lost, mark) for mark in (*_marks(lost), None)), "recovery failed without a loss"
    return found[0] if found else None


def _marks(lost: SimSequencer) -> list[SnapshotMark]:
    """Return the snapshot marks, newest first."""
    records = lost.kafka.logs.get(Partition(lost.names.state, 0), [])
    marks = [decode_mark(record.value, _headers(record), lost.domain.name) for record in records]
    return [mark for mark in reversed(marks) if mark is not None]


def _is_there(lost: SimSequencer, mark: SnapshotMark | None) -> bool:
    """Whether all stamps and cuts since a snapshot, or since the domain's creation, are retained.

    Stale duplicates prove nothing: if the cuts topic starts with one, the cuts after it may have expired.
    """
    begins = (mark.stamps_ends or mark.stamps_begins) if mark is not None else (0,) * lost.domain.stamps_partitions
    stamps = all(_bounds(lost)[at][0] <= begin for at, begin in _of_all(lost, begins))
    at = Partition(lost.names.cuts, 0)
    if mark is None:
        return stamps and not lost.kafka.begin(at)
    later = (record.offset for record in lost.kafka.ever(at) if int(_headers(record)["cut"]) > mark.cut)
    return stamps and lost.kafka.begin(at) <= next(later, lost.kafka.end(at))


def _behind(lost: SimSequencer, mark: SnapshotMark) -> _Past:
    assembler = SnapshotAssembler(mark=mark)
    for record in lost.kafka.logs.get(Partition(lost.names.state, 0), []):
        assembler.add(record.value, _headers(record))
    snapshot = assembler.snapshot()
    (goes_on,) = (offset for source, offset in mark.ends.items() if source.topic == lost.names.control)
    made = Recovery.after_snapshot(snapshot, lost.config(), _requests(lost, goes_on), _handed_in(lost))
    # The real job admits no topic whose first records have expired, but the simulated job does.
    later = {source: begin for source, begin in lost.starts.items() if source not in mark.ends}
    made.starts = {**mark.starts, **later}
    log = StampsLog(lost.domain.name, lost.domain.stamps_partitions, after=snapshot)
    require_all(lost.domain.name, _bounds(lost), after=mark)
    own = cut_of(mark)
    newest = _newest_trigger(lost) or _newest_trigger(lost, own)
    _absorb(lost, made, log, newest, mark.stamps_begins)
    return _Past(made, log, snapshot, newest if made.last else after_snapshot(newest, own))


def _from_the_first(lost: SimSequencer) -> _Past:
    cuts, _ = read_cuts(lost.kafka.logs.get(Partition(lost.names.cuts, 0), []), lost.domain.name)
    if lost.kafka.begin(Partition(lost.names.cuts, 0)):
        raise StateError("the first cut is gone")
    config = replace(lost.config(), identity=identity_of(1), incarnation=1)
    # If a topic was deleted before any cut named it, its loss is overstated. Nothing else depends on its start offset.
    starts = lost.starts | _starts(cuts)
    made = Recovery.from_the_first(config, starts, _requests(lost, 0), _handed_in(lost))
    log = StampsLog(lost.domain.name, lost.domain.stamps_partitions)
    require_all(lost.domain.name, _bounds(lost))
    newest = _newest_trigger(lost)
    _absorb(lost, made, log, newest, (0,) * lost.domain.stamps_partitions)
    return _Past(made, log, None, newest)


def _handed_in(lost: SimSequencer) -> Keys | None:
    return Keys.of(lost.signatures, lost.former_keys) if lost.signatures else None


def _requests(lost: SimSequencer, begin: int) -> ControlLog:
    control = lost.kafka.logs.get(Partition(lost.names.control, 0), [])
    records = ((record.offset, record.value or b"") for record in control if record.offset >= begin)
    return ControlLog(records, Verdicts.of(answer for answer, _ in _answers(lost)))


def _newest_trigger(lost: SimSequencer, behind: PublicCut | None = None) -> TriggerVersions:
    assembler = CutsAssembler(domain=lost.domain.name, after=behind, seeks_newest=True)
    for record in lost.kafka.logs.get(Partition(lost.names.cuts, 0), []):
        assembler.add(record.value, _headers(record))
    return assembler.trigger_versions()


def _answers(lost: SimSequencer) -> list[tuple[Answer, int]]:
    grants = lost.kafka.logs.get(Partition(lost.names.grants, 0), [])
    return [(decode_answer(record.value or b""), record.timestamp_ms) for record in grants]


def _bounds(lost: SimSequencer) -> dict[int, tuple[int, int]]:
    """Return the start and end offsets of the stamps partitions."""
    places = [Partition(lost.names.stamps, number) for number in range(lost.domain.stamps_partitions)]
    return {at.number: (lost.kafka.begin(at), lost.kafka.end(at)) for at in places}


def _of_all(lost: SimSequencer, begins: Sequence[int]) -> list[tuple[int, int]]:
    """Return each stamps partition with its start offset, including partitions that were created later."""
    return [(at, begins[at] if at < len(begins) else 0) for at in range(lost.domain.stamps_partitions)]


def _absorb(lost: SimSequencer, made: Recovery, log: StampsLog, newest: TriggerVersions, begins: Sequence[int]) -> None:
    """Replay up to the last batch that all stamps partitions have, reading the partitions in random order."""
    made.unfinished_cut = newest[0][0].first_of_trigger if newest else 0
    left = {
        at: [record for record in lost.kafka.logs.get(Partition(lost.names.stamps, at), []) if record.offset >= begin]
        for at, begin in _of_all(lost, begins)
    }
    while any(left.values()):
        number = lost.rng.choice([number for number, records in left.items() if records])
        for record in left[number][:9]:
            log.add(number, record.value, _headers(record), record.offset)
        del left[number][:9]
        while (batch := log.take()) is not None:
            made.absorb(batch)


def _headers(record: Record) -> dict[str, bytes]:
    return {name: value for name, value in record.headers if value is not None}


def _starts(cuts: Mapping[int, PublicCut]) -> dict[Source, int]:
    """Return the non-zero start offsets of event partitions, taken from the first cut that names each."""
    first: dict[Source, int] = {}
    for cut in cuts.values():
        for source, begin in zip(cut.sources, cut.begins.tolist(), strict=True):
            first.setdefault(source, begin)
    return {source: begin for source, begin in first.items() if begin}


# --- the last trigger -------------------------------------------------------------------------------------------------


def _complete(lost: SimSequencer, past: _Past) -> Completion | None:
    """Complete the last trigger. Return None if Kafka no longer has its events or its cuts."""

    def read(cut: PublicCut, time_ms: int, _: State) -> Batch | None:
        places = [(Partition.of(source), begin) for _, source, begin, _ in cut.parts]
        if not all(lost.kafka.has(at) and lost.kafka.begin(at) <= begin for at, begin in places):
            raise _RecordsLost(f"cut {cut.cut} has lost records")
        batch = _with_records(lost, cut, time_ms)
        return lost.batch(batch) if any(batch.slices) else None

    try:
        return complete(past.made, past.log, past.newest, _answers(lost), read)
    except _RecordsLost:
        return None
    except StateError as error:
        if lost.kafka.begin(Partition(lost.names.cuts, 0)) and "the cuts topic" in error.what:
            return None
        raise


def _with_records(lost: SimSequencer, cut: PublicCut, time_ms: int) -> Cut:
    return Cut(cut.cut, time_ms, cut.topic_order, taken(cut, lost.kafka.ever), {}, [], cut.times)


def _write_missing(lost: SimSequencer, last: Completion) -> None:
    kafka, names = lost.kafka, lost.names
    for answer in last.answers:
        kafka.append(Partition(names.grants, 0), key=answer_key(answer), value=encode_answer(answer))
    for partition, records in last.stamps.items():
        for record in records:
            kafka.append(Partition(names.stamps, partition), value=record.value, headers=record.headers)
