"""The operator's step: it folds a trigger's cuts into the state, and returns Kafka records or stamping jobs."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Any, NamedTuple, Protocol

import pandas as pd
from pyspark import Accumulator, TaskContext

from totalorder.errors import Error, StateError
from totalorder.jobs.topics.output_tail import OutputTail
from totalorder.sequencer.engine import Effects, can_fold, fold, initial_state, step, tally_in
from totalorder.sequencer.snapshot import encode_parts
from totalorder.sequencer.state import (
    Cold,
    EngineConfig,
    State,
    decode_cold,
    decode_hot,
    encode_cold,
    encode_hot,
    with_counts,
)
from totalorder.sequencer.wire.control import Grant, Rejection, Retired, Skipped
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.signing import Signatures
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.streaming.checkpoint.replay import EarlierOutput, require_continuation, stamps_version
from totalorder.streaming.query.output import Record, response_records, stamps_records
from totalorder.streaming.query.stages import StampingJob
from totalorder.streaming.source.batches import CHUNK, TIME_MS
from totalorder.streaming.source.rows import InitialState, Tallied, batch_of, seed_in, tallied_in
from totalorder.streaming.source.settings import SourceSettings

_DIGEST_BYTES = 16
remembered: dict[str, tuple[bytes, Cold]] = {}
"""This worker's cache of the last cold state it read, with its digest, by checkpoint identity."""


@dataclass(frozen=True, kw_only=True)
class OperatorPlan:
    """The configuration that the workers receive when the query starts.

    Attributes:
        config: The engine configuration.
        starts: The start offsets that were recorded when the domain was created.
        source: The Kafka settings for reading the offset ranges that a row refers to.
        fail_unroutable: Whether an event without a pub/sub topic fails the job.
        signatures: The keys that verify control records, if signing is enabled.
        is_recovered: Whether the checkpoint was recovered. Its first batch then supplies the initial state.
        claim: The offset of the checkpoint's claim on the control topic.
        earlier: The output of earlier attempts. A batch that runs again must match it.
        input_rows: Receives the number of records by which a trigger exceeds its rows, for Spark's progress.
    """

    config: EngineConfig
    starts: Mapping[Source, int]
    source: SourceSettings
    fail_unroutable: bool
    signatures: Signatures | None = None
    is_recovered: bool = False
    claim: int | None = None
    earlier: EarlierOutput | None = None
    input_rows: Accumulator[int] | None = None


class StateParts(Protocol):
    """Stores the two parts of the state. What is saved becomes durable when the batch ends.

    The hot part is saved in every batch, and the cold part before it if names or subscriptions have changed.
    """

    cold_digest: bytes
    """The digest of the cold part that the hot part belongs to. It is empty until one is loaded or saved."""

    def hot(self) -> bytes | None: ...

    def cold(self) -> bytes | None: ...

    def save_hot(self, data: bytes) -> None: ...

    def save_cold(self, data: bytes) -> None: ...


class TriggerOutput(NamedTuple):
    """The statistics of a trigger's batches, with the Kafka records of a lone cut or the stamping jobs of several."""

    figures: Sequence[Mapping[str, Any]] = ()
    records: Sequence[Record] = ()
    jobs: Sequence[StampingJob] = ()


class _Folded(NamedTuple):
    """The result of one cut. `frontier` is None if the cut is no batch."""

    before: State
    after: State
    effects: Effects
    frontier: StampedBatch | None
    job: StampingJob | None = None


class OperatorStep:
    """Runs the topic managers and sequencing groups for each trigger, under either stateful operator."""

    def __init__(self, plan: OperatorPlan) -> None:
        self._plan = plan
        self._topics = DomainTopics(domain=plan.config.domain)

    def run(self, rows: Iterable[pd.DataFrame], parts: StateParts) -> TriggerOutput:
        """Processes one trigger. Its rows can arrive in any order and in any number of data frames."""
        frames = [frame for frame in rows if len(frame)]
        values = [bytes(value) for frame in frames for value in frame[CHUNK]]
        return self._trigger(values, int(frames[0][TIME_MS].iloc[0]), parts) if frames else TriggerOutput()

    def _trigger(self, rows: Sequence[bytes], time_ms: int, parts: StateParts) -> TriggerOutput:
        plan = self._plan
        seeds = [seed for row in rows if (seed := seed_in(row)) is not None]
        state = self._initial_state(seeds, parts) if seeds else self._load(parts)
        inputs = [row for row in rows if seed_in(row) is None] if seeds else rows
        written = plan.earlier.before(is_retry=_is_retry()) if plan.earlier else OutputTail()

        cuts = [cut for row in inputs if (cut := tallied_in(row)) is not None]
        folded = self._several(state, cuts, time_ms) if cuts else self._lone(state, inputs, time_ms, written)
        after = folded[-1].after if folded else state
        if inputs:
            self._check(written, state, folded)
        if after is not state:
            self._save(after, parts, cold_changed=after.cold is not state.cold or state.hot.batch == 0)
        if plan.input_rows is not None:
            plan.input_rows.add(sum(one.effects.events + one.effects.controls for one in folded) - len(rows))
        return self._output(folded, after)

    def _lone(self, state: State, rows: Sequence[bytes], time_ms: int, written: OutputTail) -> list[_Folded]:
        """Reads and stamps the trigger's only cut."""
        plan = self._plan
        if (batch := batch_of(rows, plan.source, time_ms=time_ms)) is None:
            return []
        version = stamps_version(written, state.hot.batch + 1)
        after, effects = step(
            state, batch, plan.starts, signatures=plan.signatures, claimed_at=plan.claim, stamps_version=version
        )
        return [_Folded(state, after, effects, next(iter(effects.stamps), None))]

    def _several(self, state: State, cuts: Sequence[Tallied], time_ms: int) -> list[_Folded]:
        """Folds the tallies of several cuts in order."""
        plan, folded = self._plan, []
        cuts = sorted(cuts, key=lambda cut: cut.number)
        assert [cut.number for cut in cuts] == list(range(len(cuts))), "the trigger lacks the tally of a cut"
        for cut in cuts:
            counted, events = cut.tally, None
            if counted is not None and not can_fold(state, counted):  # Only the state knows of a retired topic.
                batch = batch_of([cut.plan], plan.source, time_ms=time_ms)
                counted, events = (None, None) if batch is None else tally_in(state, batch, plan.signatures)
            after, effects, assignment = state, Effects(), None
            if counted is not None:
                after, effects, assignment = fold(
                    state, counted, time_ms, plan.starts, signatures=plan.signatures, claimed_at=plan.claim
                )
            responses = response_records(plan.config.domain, effects.answers)
            job = StampingJob(assignment=assignment, events=events, responses=responses)
            folded.append(_Folded(state, after, effects, assignment.frontier if assignment else None, job))
            state = after
        return folded

    def _check(self, written: OutputTail, before: State, folded: Sequence[_Folded]) -> None:
        """Raises if the trigger contradicts the stamps or has forbidden events."""
        batches = [(one.frontier, one.after.hot.digests, one.effects.answers) for one in folded if one.frontier]
        require_continuation(written, before.hot, batches)
        unroutable = next((one.effects for one in folded if one.effects.unroutable), None)
        if unroutable is not None and self._plan.fail_unroutable:
            raise Error(
                f"Unroutable events: {unroutable.unroutable_count} have no pub/sub topic "
                f"(topic_by = {self._plan.config.topic_by!r}): {_coordinates(unroutable)}",
                remedy="Fix their producer, and publish them again. To leave these records out, start the job once "
                "with --unroutable skip",
            )

    def _output(self, folded: Sequence[_Folded], after: State) -> TriggerOutput:
        """A requested snapshot has the state after the whole trigger."""
        asked_at = max((one.effects.asked_at for one in folded if one.effects.asked_at is not None), default=None)
        parts = () if asked_at is None else encode_parts(after)
        snapshot = [Record(self._topics.state, 0, part.value, part.headers) for part in parts]
        figures = [_figures(one) for one in folded if one.frontier is not None]
        if asked_at is not None:
            figures = figures or [_figures(folded[-1])]
            figures[-1]["asked_at"] = asked_at

        if jobs := [one.job for one in folded if one.job is not None]:
            jobs[-1] = replace(jobs[-1], snapshot=snapshot)
            return TriggerOutput(figures, jobs=jobs)
        records: list[Record] = []
        for one in folded:
            records += response_records(self._topics.domain, one.effects.answers)
            records += (*stamps_records(one.effects.stamps), *snapshot)
        return TriggerOutput(figures, records)

    def _initial_state(self, seeds: Sequence[InitialState], parts: StateParts) -> State:
        """Saves and returns the initial state of a recovered checkpoint."""
        if len(seeds) != 1 or parts.hot() is not None:
            raise StateError(
                "Cannot load the recovered state: the operator needs exactly one initial state and no existing state, "
                f"and it received {len(seeds)}",
                remedy="Run `totalorder recover` again with an empty directory",
            )
        state = with_counts(State(hot=decode_hot(seeds[0].hot), cold=decode_cold(seeds[0].cold)))
        state.require(self._plan.config)
        self._save(state, parts, cold_changed=True)
        return state

    def _load(self, parts: StateParts) -> State:
        state = self._saved(parts)
        if state is None and self._plan.is_recovered:
            raise _missing("whole")
        if state is None:
            state = initial_state(self._plan.config)
        state.require(self._plan.config)
        return state

    def _saved(self, parts: StateParts) -> State | None:
        """Returns the saved state, or None if there is none. Raises StateError if one of its two parts is missing.

        The hot part includes the digest of its cold part, so a worker with that part cached need not fetch it.
        """
        hot = parts.hot()
        if hot is None and parts.cold() is None:
            return None
        if hot is None:
            raise _missing("hot")
        parts.cold_digest = hot[:_DIGEST_BYTES]
        return State(hot=decode_hot(hot[_DIGEST_BYTES:]), cold=self._cold_part(parts))

    def _cold_part(self, parts: StateParts) -> Cold:
        key = self._plan.config.identity
        known, cold_part = remembered.get(key, (b"", None))
        if cold_part is None or known != parts.cold_digest:
            data = parts.cold()
            if data is None or _digest_of(data) != parts.cold_digest:
                raise _missing("cold")
            cold_part = decode_cold(data)
            remembered[key] = parts.cold_digest, cold_part
        return cold_part

    def _save(self, after: State, parts: StateParts, *, cold_changed: bool) -> None:
        if cold_changed:
            cold = encode_cold(after.cold)
            parts.save_cold(cold)
            parts.cold_digest = _digest_of(cold)
        parts.save_hot(parts.cold_digest + encode_hot(after.hot))


def _is_retry() -> bool:
    """Returns whether Spark is retrying the current task. It does not show Python that a whole stage is retried."""
    task = TaskContext.get()
    return task is not None and task.attemptNumber() > 0


def _digest_of(cold: bytes) -> bytes:
    return blake2b(cold, digest_size=_DIGEST_BYTES).digest()


def _missing(name: str) -> StateError:
    return StateError(
        f"Operator state is incomplete: the {name} state is missing, or its parts are from different batches",
        remedy="Restore the checkpoint from a backup, or rebuild it with `totalorder recover`",
    )


def _figures(folded: _Folded) -> dict[str, Any]:
    """Returns a cut's statistics for the driver. `is_batch` is false if it only requested a snapshot."""
    state, after, effects, *_ = folded
    g = {"g_first": state.hot.g + 1, "g_last": after.hot.g}
    skipped = [loss for loss in _of_topics(effects, Skipped) if loss["lost"]]
    details = {
        "unroutable_at": _coordinates(effects),
        "retired": _of_topics(effects, Retired),
        "skipped": skipped,
        "by_stamps": after.cold.by_stamps,
        "topics": len(after.cold.topics),
    }
    snapshot = {"is_batch": after is not state, "asked_at": None}
    return {"batch": after.hot.batch, **g, **_counts(effects), **details, **snapshot}


def _counts(effects: Effects) -> dict[str, int]:
    return {
        "events": effects.events,
        "controls": effects.controls,
        "unroutable": effects.unroutable_count,
        "late": effects.late,
        "unsigned": effects.unsigned,
        "grants": sum(isinstance(answer, Grant) for answer in effects.answers),
        "rejections": sum(isinstance(answer, Rejection) for answer in effects.answers),
    }


def _of_topics(effects: Effects, kind: type[Retired | Skipped]) -> list[dict[str, Any]]:
    return [
        {"topic": answer.topic, "topic_id": answer.topic_id, "g": answer.g, "lost": _lost(answer)}
        for answer in effects.answers
        if isinstance(answer, kind)
    ]


def _lost(answer: Retired | Skipped) -> str:
    return ", ".join(f"{answer.topic}[{part}] {first} to {end - 1}" for part, (first, end) in answer.lost.items())


def _coordinates(effects: Effects) -> str:
    more = effects.unroutable_count - len(effects.unroutable)
    listed = ", ".join(f"{topic}[{partition}]@{offset}" for topic, partition, offset in effects.unroutable)
    return f"{listed} and {more} more" if more else listed
