"""Finds where the last batch of a recovered domain ends, and writes its missing responses and stamps."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass

from totalorder.config import Settings
from totalorder.errors import StateError
from totalorder.jobs.reading.chunk import Chunk
from totalorder.jobs.reading.ranges import Range, SliceEnd
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.log.writer import LogWriter
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.engine import Effects
from totalorder.sequencer.recovery import Recovery, StampsLog
from totalorder.sequencer.state import State
from totalorder.sequencer.wire.control import Answer, Renewed, answer_key, encode_answer, skips_in
from totalorder.sequencer.wire.cuts import Cut
from totalorder.sequencer.wire.signing import Signatures
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.sequencer.wire.stamps_codec import encode_stamps
from totalorder.streaming.driver.log_reader import BatchResponses
from totalorder.streaming.source.batches import to_batch
from totalorder.streaming.source.settings import SourceSettings

AGAIN = "Check whether another client writes to the domain's topics. If the history was deleted, start a new domain"


@dataclass(frozen=True, kw_only=True)
class LastBatch:
    """The records that are missing from the last batch, and the newest cut.

    If `is_over` is true, the last batch completed `cut`. Otherwise `cut` was only planned and runs next.
    """

    answers: tuple[Answer, ...] = ()
    stamps: tuple[StampedBatch, ...] = ()
    cut: Cut
    is_over: bool


@dataclass(frozen=True, eq=False)
class LastBatchRepair:
    """Works out which records of the last batch are missing.

    `made` is the state after the last batch that every stamps partition has. `answered` holds the responses of that
    batch and later ones from the grants topic.
    """

    _settings: Settings
    _topics: TopicAdmin
    _made: Recovery
    _answered: BatchResponses
    _on_progress: Callable[[str], None]

    def last(self, log: StampsLog, newest: Sequence[Cut]) -> LastBatch:
        """Returns the missing parts of the newest batch. An incomplete batch is replayed from its cut.

        `log` holds the stamps after the last complete batch, and `newest` holds every version of the newest cut.
        """
        made, answered, cut, begun = self._made, self._answered, newest[-1], log.begun()
        more = [answer for answer in answered.answers if answer.batch > made.batch]
        if cut.cut < made.cut or ((begun or more) and cut.cut == made.cut):
            raise StateError(f"Cannot recover: the cuts topic ends at cut {cut.cut}, before the stamps", remedy=AGAIN)
        if begun or more:
            self._require_next(begun, more, cut)
            made.in_incarnation((*begun, *more)[0].incarnation)
            self._on_progress(f"replaying batch {made.batch + 1}, which is missing from some stamps partitions")
            # Partitions are only added after a complete batch.
            made.in_partitions(self._settings.stamps_partitions)
            missed = frozenset(range(self._settings.stamps_partitions)) - log.whole()
            return self._completed(begun, newest, missed=missed)
        if cut.cut > made.cut:  # The cut was planned, but it wrote nothing yet or has nothing to stamp.
            return LastBatch(cut=cut, is_over=False)
        missing = [answer for answer in made.answers if not answered.has(answer)]
        if not missing and len({tuple(one.ends.tolist()) for one in newest}) == 1:
            return LastBatch(cut=cut, is_over=True)
        return self._completed(made.last, newest, again=True)

    def _require_next(self, begun: Sequence[StampedBatch], more: Sequence[Answer], cut: Cut) -> None:
        number = self._made.batch + 1
        for one in begun:
            if (one.batch, one.cut) != (number, cut.cut):
                raise StateError(
                    f"Cannot recover: stamps partition {one.partition} has part of batch {one.batch} (cut {one.cut}), "
                    f"but the next batch is {number} (cut {cut.cut})",
                    remedy=AGAIN,
                )
        if any(answer.batch != number for answer in more):
            raise StateError(
                f"Cannot recover: the grants topic has responses from a batch after {number}, but the stamps topic has "
                "no such batch",
                remedy=AGAIN,
            )

    def _completed(
        self,
        begun: Sequence[StampedBatch],
        candidates: Sequence[Cut],
        *,
        again: bool = False,
        missed: frozenset[int] = frozenset(),
    ) -> LastBatch:
        """Replays the batch and returns its missing records, using the version of the cut that reproduces the rest.

        If several versions do, the one with the fewest records is used, and the next batch reads the remainder. Among
        versions with the same end offsets, the last one is used, as it is by every reader of the cuts topic.
        """
        made, answered = self._made, self._answered
        time_ms = begun[0].time_ms if begun else _time_of(made, answered)
        number = made.batch + (not again)
        for cut, after, effects in self._outcomes(candidates, time_ms, again=again):
            if not _agrees(effects, begun, [answer for answer in answered.answers if answer.batch == number]):
                continue
            if not again:
                made.control.take(effects.controls)
                made.advance(after, effects)
            stamps = tuple(one for one in effects.stamps if one.partition in missed)
            return LastBatch(answers=_missing(effects, answered), stamps=stamps, cut=cut, is_over=True)
        raise StateError(
            f"Cannot recover: batch {number} was partly written, and replaying its events and requests gives a "
            "different result",
            remedy="An event topic may have been deleted, or lost records to retention or to compaction, which "
            f"min.compaction.lag.ms delays. {AGAIN}",
        )

    def _outcomes(self, cuts: Sequence[Cut], time_ms: int, *, again: bool) -> Iterator[tuple[Cut, State, Effects]]:
        made, last_first = self._made, reversed(cuts)
        unreadable: StateError | None = None
        for cut in sorted(last_first, key=lambda cut: int(cut.ends.sum())):
            try:
                batch = self._batch(cut, time_ms, made.basis(again=again))
            except StateError as error:  # The job replaces a cut whose records are lost or damaged.
                unreadable = error
                continue
            after, effects = made.run(batch, again=again) if batch is not None else (made.state, Effects())
            yield cut, after, effects
        if unreadable is not None:
            raise unreadable

    def _batch(self, cut: Cut, time_ms: int, state: State) -> Batch | None:
        """Rereads the records of a cut, or returns None if it has none.

        Deleted topics are left out, as are the offsets that the cut's own control requests skip.
        """
        # Imported here because recovery reads no events when the last batch is complete.
        from totalorder.jobs.reading import task

        settings, control = self._settings, self._settings.own_topics.control
        present = self._topics.ids({source.topic for source in cut.sources})
        retired = {state.cold.kafka_topics[rank] for rank in state.cold.retired}
        ranges = [
            wanted
            for wanted in _ranges(cut)
            if present.get(wanted.topic) == wanted.topic_id and wanted.source.kafka_topic not in retired
        ]

        def read(ranges: Sequence[Range]) -> list[Chunk]:
            source = SourceSettings.of(settings, "")
            plan = source.plan(cut=cut.cut, topic_order=cut.topic_order, ranges=ranges, by_slice=cut.by_slice)
            return list(task.read(plan)) if ranges else []

        chunks = read([wanted for wanted in ranges if wanted.topic == control])
        # Former keys do not apply: the job read the events of a skip that it rejected. If they expired, reading fails.
        skipped = _skipped_offsets(chunks, self._made.keys.present if self._made.keys else None)
        events = [wanted for wanted in ranges if wanted.topic != control]
        chunks += read([wanted for wanted in events if wanted.end > skipped.get(wanted.source, 0)])
        if not chunks:
            return None
        return to_batch(chunks, time_ms=time_ms, control_topic=control, topic_by=settings.topic_by)


def _skipped_offsets(chunks: Sequence[Chunk], signatures: Signatures | None) -> dict[Source, int]:
    """Returns, for each event partition, the offset below which skip requests declare all events lost.

    A batch that skips offsets of a partition reads nothing else from that partition.
    """
    skipped: dict[Source, int] = {}
    for skip in skips_in((value for chunk in chunks for value in chunk.control.values()), signatures):
        source = Source(skip.topic, skip.topic_id, skip.partition)
        skipped[source] = max(skip.end, skipped.get(source, 0))
    return skipped


def write(settings: Settings, last: LastBatch) -> None:
    """Writes the missing records of the last batch. As in the job, responses are written before stamps."""
    names = settings.own_topics
    with closing(LogWriter.of(settings, names.grants)) as grants:
        for answer in last.answers:
            grants.send(encode_answer(answer), key=answer_key(answer))
        grants.await_acknowledged(settings.broker_timeout_s)
    for one in last.stamps:
        with closing(LogWriter.of(settings, names.stamps, one.partition)) as stamps:
            for part in encode_stamps(one):
                stamps.send(part.value, part.headers)
            stamps.await_acknowledged(settings.broker_timeout_s)


def _time_of(made: Recovery, answered: BatchResponses) -> int:
    """Chooses the time of a batch that wrote only responses.

    A lease renewal reveals the original time. Without one, no client has seen that time, so any time that gives the
    same responses will do. The timestamp of the last response is close to it.
    """
    for answer in answered.answers:
        if isinstance(answer, Renewed) and answer.batch > made.batch:
            held = made.state.cold.subscriptions.get(answer.id)
            if held is not None and held.generation == answer.generation:
                return answer.expires_ms - held.lease_ms
    return answered.time_ms


def _agrees(effects: Effects, begun: Sequence[StampedBatch], answers: Sequence[Answer]) -> bool:
    """Returns whether a replayed batch matches the stamps and responses that were already written."""
    digests = {one.partition: one.digest for one in effects.stamps}
    if any(digests.get(one.partition) != one.digest for one in begun):
        return False
    made = {answer.g: encode_answer(answer) for answer in effects.answers}
    return all(made.get(answer.g) == encode_answer(answer) for answer in answers)


def _missing(effects: Effects, answered: BatchResponses) -> tuple[Answer, ...]:
    """Returns the first missing response and all later ones, so that responses with the same key stay in order."""
    answers = effects.answers
    first = next((at for at, answer in enumerate(answers) if not answered.has(answer)), len(answers))
    return answers[first:]


def _ranges(cut: Cut) -> list[Range]:
    """Returns the offset range that the cut covers in each partition."""
    slices: dict[Source, list[SliceEnd]] = {}
    begins: dict[Source, int] = {}
    for part in cut.parts:
        begins.setdefault(part.source, part.begin)
        slices.setdefault(part.source, []).append(SliceEnd(part.slice, part.end))
    return [
        Range(**source._asdict(), begin=begins[source], end=ends[-1].end, slices=tuple(ends))
        for source, ends in slices.items()
    ]
