"""Runs the topic managers and sequencing groups: `step(state, batch) -> (state, effects)`.

A step is `tally`, `fold` and `stamp`. Only `fold` needs the state, and it sees counts and requests, but no events. So
the job runs the other two in parallel for consecutive batches. The whole batch is known in advance, so one pass in
total order fills in every entry of every stamp. This replaces the paper's messages between topic managers (§3.4). The
same state and the same rows, in any order, give the same effects.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from itertools import chain, zip_longest

import numpy as np

from totalorder.errors import StateError
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.invariants import check_step
from totalorder.sequencer.registry import Registry
from totalorder.sequencer.stamper import Assignment, TopicTable, stamp
from totalorder.sequencer.state import Cold, EngineConfig, Hot, State, initial_state
from totalorder.sequencer.tally import Events, Tally, tally
from totalorder.sequencer.topic_managers import TopicManagers
from totalorder.sequencer.wire.arrays import Ints, present
from totalorder.sequencer.wire.control import Answer, Claim, skips_in
from totalorder.sequencer.wire.invariants import due
from totalorder.sequencer.wire.limits import MAX_KAFKA_TOPICS
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.signing import Signatures
from totalorder.sequencer.wire.stamps import DIGEST_BYTES, Source, StampedBatch, StampRows
from totalorder.sequencer.wire.stamps_codec import VERSION
from totalorder.sequencer.working_copy import WorkingCopy

__all__ = ["Effects", "EngineConfig", "State", "fold", "initial_state", "step"]


@dataclass(frozen=True, kw_only=True)
class Effects:
    """The output of a step. A replay after a crash produces the same content, so writing it twice is safe.

    Attributes:
        stamps: One StampedBatch for each stamps partition. `fold` leaves it empty.
        answers: The responses to write to the grants topic, in order.
        unroutable: The first events that name no pub/sub topic, as sorted (Kafka topic, partition, offset). They get no
            position and are not delivered.
        unroutable_count: The number of all such events.
        cold_changed: Whether the cold state must be written too.
        events: The number of events that got a position.
        late: The number of events whose Kafka topic was already retired. They are not delivered either.
        controls: The number of requests.
        unsigned: The number of requests that were rejected because they lack a valid signature.
        asked_at: The control offset of the job's last request for a snapshot of the state after this batch.
    """

    stamps: tuple[StampedBatch, ...] = ()
    answers: tuple[Answer, ...] = ()
    unroutable: tuple[tuple[str, int, int], ...] = ()
    unroutable_count: int = 0
    cold_changed: bool = False
    events: int = 0
    late: int = 0
    controls: int = 0
    unsigned: int = 0
    asked_at: int | None = None


def step(
    state: State,
    batch: Batch,
    starts: Mapping[Source, int],
    *,
    signatures: Signatures | None = None,
    claimed_at: int | None = None,
    stamps_version: int = VERSION,
) -> tuple[State, Effects]:
    """Runs one batch and returns the new state and the effects. See `fold` for the other arguments and the errors.

    `stamps_version` 4 reproduces a batch that was written in that format.
    """
    counted, events = tally_in(state, batch, signatures)
    after, effects, assignment = fold(
        state, counted, batch.time_ms, starts, signatures=signatures, claimed_at=claimed_at
    )
    if assignment is None:
        return after, effects
    stamps = stamp(events, assignment, version=stamps_version)
    hot = replace(after.hot, digests={one.partition: one.digest for one in stamps})
    return replace(after, hot=hot), replace(effects, stamps=stamps)


def tally_in(state: State, batch: Batch, signatures: Signatures | None) -> tuple[Tally, Events]:
    """Tallies a batch with what the state knows of its Kafka topics."""
    cold = state.cold
    retired = {cold.kafka_topics[rank] for rank in cold.retired}
    control = DomainTopics(domain=cold.config.domain).control
    return tally(batch, control, signatures=signatures, retired=retired, ranks=cold.ranks)


def can_fold(state: State, counted: Tally) -> bool:
    """Returns False if a tally that was made without the state includes a retired topic. Use `tally_in` then."""
    return not any(state.cold.ranks.get(topic) in state.cold.retired for topic in counted.kafka_topics)


def fold(
    state: State,
    counted: Tally,
    time_ms: int,
    starts: Mapping[Source, int],
    *,
    signatures: Signatures | None = None,
    claimed_at: int | None = None,
) -> tuple[State, Effects, Assignment | None]:
    """Adds a batch's counts and applies its requests. Returns the new state, the effects and what `stamp` needs.

    A cut that holds only claims or events of retired topics does not count as a batch, and has no assignment. A repeat
    of the job's own claim requests a snapshot.

    Args:
        state: The state after the previous batch.
        counted: The batch's tally.
        time_ms: The batch time.
        starts: The recorded first offset of each event partition that the domain does not read from offset 0.
        signatures: The keys that requests must be signed with, if any. The output depends on them.
        claimed_at: The control offset of the claim by which the job owns the domain, or None to ignore claims.

    Raises:
        StateError: An offset was already processed, because the topic was recreated or the checkpoint is older than the
            stamps. Also raised if the next incarnation has claimed the domain after this job did.
        LimitExceeded: The domain has too many topics.
    """
    assert can_fold(state, counted), "the tally counts the events of a retired topic"
    asked_at = None
    if claimed_at is not None:
        later_claims = {offset: claim for offset, claim in counted.claims.items() if offset > claimed_at}
        _require_undisputed(state.cold.config, later_claims.values())
        asked_at = max((at for at, claim in later_claims.items() if _is_own(claim, state.cold.config)), default=None)
    if not counted.is_batch:
        return state, Effects(late=counted.late, asked_at=asked_at), None
    folding = _Fold(state, counted, time_ms, starts, signatures)
    folding.walk()
    after, effects, assignment = folding.finish()
    if due():
        check_step(state, after, effects.events)
    return after, replace(effects, asked_at=asked_at), assignment


class _Fold:
    """The mutable working state of one fold."""

    def __init__(
        self, state: State, counted: Tally, time_ms: int, starts: Mapping[Source, int], signatures: Signatures | None
    ) -> None:
        self.before, self.counted, self.time_ms = state, counted, time_ms
        self.working = working = WorkingCopy(state)
        self.source = _number_sources(working, counted, _passed_over(working, counted, signatures))
        working.number_topics(counted.topics)
        self.topic = np.fromiter(map(working.topic_ids.__getitem__, counted.topics), np.int64)
        self.begins = _first_offsets(state.hot.next_offsets, working, starts)
        self.next_offsets = self.begins.copy()
        self.managers = TopicManagers(state.hot, working)
        self.registry = Registry(
            working,
            self.managers,
            starts,
            control_g=state.hot.control_g,
            batch_number=state.hot.batch + 1,
            time_ms=time_ms,
            signatures=signatures,
        )
        self._check_offsets()

    def _check_offsets(self) -> None:
        seen = np.flatnonzero(self.counted.first < self.begins[self.source])
        if len(seen):
            index = int(self.source[seen[0]])
            topic, _, partition = self.working.source(index)
            raise StateError(
                f"Offset was already processed: offset {self.counted.first[seen[0]]} of {topic}[{partition}], but the "
                f"next expected offset is {self.begins[index]}",
                remedy="The topic was recreated, or the checkpoint is an old copy. Rebuild the checkpoint with "
                "`totalorder recover`",
            )

    def walk(self) -> None:
        """Expires leases, then processes the requests and the runs of events between them in total order."""
        self.registry.expire()
        for run, request in zip_longest(self.counted.runs, self.counted.requests):
            if run.size:
                self.managers.count(run, self.topic[run.topic])
                self.next_offsets[self.source[run.source]] = run.end
            if request is not None:
                offset, value = request
                self.registry.handle(value, offset, self.next_offsets)
        unroutable = self.counted.unroutable
        np.maximum.at(self.next_offsets, self.source[unroutable.source], unroutable.end)

    def finish(self) -> tuple[State, Effects, Assignment]:
        """Returns the state after the batch, its responses and its assignment."""
        counted, managers = self.counted, self.managers
        cold, renewed = self.working.finish()
        assignment = self._assignment(cold)
        next_offsets = self.next_offsets
        if cold.retired is not self.before.cold.retired:
            kept = [index for index, (rank, _) in enumerate(cold.sources) if rank not in cold.retired]
            next_offsets = next_offsets[kept]
            cold = replace(cold, sources=tuple(cold.sources[index] for index in kept))
        hot = Hot(
            batch=assignment.frontier.batch,
            g=managers.g,
            control_g=self.registry.control_g,
            clocks=managers.clocks,
            last_g=managers.last_g,
            next_offsets=next_offsets,
            digests=assignment.digests,
            owed=managers.owed(),
            rekey=frozenset(managers.rekey),
            opening=frozenset(managers.opening),
            renewed=renewed,
        )
        effects = Effects(
            answers=tuple(self.registry.answers),
            unroutable=counted.unroutable.named,
            unroutable_count=counted.unroutable.size,
            cold_changed=cold is not self.before.cold,
            events=sum(run.size for run in counted.runs),
            late=counted.late,
            controls=len(counted.requests),
            unsigned=self.registry.unsigned,
        )
        self._check_counts(hot, cold, effects.events)
        return State(hot=hot, cold=cold), effects, assignment

    def _check_counts(self, hot: Hot, cold: Cold, events: int) -> None:
        """Checks that each position belongs to an event or a response, and that each name has a counter."""
        former, answers = self.before.hot, len(self.registry.answers)
        assert hot.g == former.g + events + answers, f"g {former.g} to {hot.g} for {events} events, {answers} answers"
        assert former.control_g <= hot.control_g <= hot.g, f"control_g {hot.control_g} decreased or exceeds g {hot.g}"
        assert len(hot.clocks) == len(hot.last_g) == len(cold.topics), "a topic has no clock"
        assert len(hot.next_offsets) == len(cold.sources), "an event partition has no next offset"

    def _assignment(self, cold: Cold) -> Assignment:
        advanced = np.flatnonzero(self.next_offsets != self.begins)
        ends, config = self.next_offsets[advanced], cold.config
        rises = ends > self.begins[advanced]
        assert rises.all(), f"the next offset of {self.working.source(int(advanced[np.argmin(rises)]))} decreased"
        frontier = StampedBatch(
            domain=config.domain,
            partition=0,
            partitions=config.stamps_partitions,
            incarnation=config.incarnation,
            batch=self.before.hot.batch + 1,
            time_ms=self.time_ms,
            cut=self.counted.cut,
            min_subscriptions=config.min_subscriptions,
            g=self.managers.g,
            control_g=self.registry.control_g,
            sources=(),
            ends=(),
            names={},
            rows=StampRows.empty(),
            previous_digest="",
        )
        previous = self.before.hot.digests
        return Assignment(
            frontier=frontier,
            previous_digests=previous,
            digests=_chained(previous, frontier, ends, self.counted.digest, self.registry.answers),
            events_digest=self.counted.digest,
            keyframe_every=config.keyframe_every,
            topics=self._topic_table(cold),
            topic_ids=self.topic,
            kafka_topics=cold.kafka_topics,
            sources=cold.sources,
            advanced=advanced,
            ends=ends,
            source_indexes=self.source,
            runs=self.managers.starts,
        )

    def _topic_table(self, cold: Cold) -> TopicTable:
        """Returns the topics that the stamps can name, or all topics if that is cheaper than finding them."""
        hot, size = self.before.hot, len(cold.topics)
        named = [*chain.from_iterable((*run.members.values(), *run.forced.values()) for run in self.managers.starts)]
        ids = np.arange(size) if sum(map(len, named)) >= size else present(self.topic, *named, size=size)
        listed, known = ids.tolist(), ids[ids < len(hot.clocks)]
        new = np.zeros(len(ids) - len(known), dtype=np.int64)
        return TopicTable(
            id=ids,
            name=list(map(cold.topics.__getitem__, listed)),
            partition=np.fromiter(map(cold.partition_of.__getitem__, listed), np.int64),
            clock=np.append(hot.clocks[known], new),
            last_g=np.append(hot.last_g[known], new),
        )


def _chained(
    previous: Mapping[int, str], frontier: StampedBatch, ends: Ints, events: bytes, answers: Sequence[Answer]
) -> dict[int, str]:
    """Returns each stamps partition's digest: a hash of its previous one and of the batch's input.

    It covers only what recovery can reproduce from the stamps and the control topic, and so not a grant's offsets.
    """
    heading = [
        frontier.domain,
        frontier.partitions,
        frontier.incarnation,
        frontier.batch,
        frontier.time_ms,
        frontier.cut,
    ]
    decisions = [(type(answer).__name__, answer.id, answer.g, answer.offset) for answer in answers]
    text = json.dumps([heading, frontier.g, decisions], separators=(",", ":")).encode()
    inputs = blake2b(b"".join([text, events, ends.astype("<i8").tobytes()]), digest_size=DIGEST_BYTES).digest()
    return {
        partition: blake2b(f"{partition}:{digest}:".encode() + inputs, digest_size=DIGEST_BYTES).hexdigest()
        for partition, digest in previous.items()
    }


def _is_own(claim: Claim, config: EngineConfig) -> bool:
    return (claim.incarnation, claim.owner) == (config.incarnation, config.identity)


def _require_undisputed(config: EngineConfig, claims: Iterable[Claim]) -> None:
    """Raises StateError if a recovered checkpoint has taken over the domain."""
    later = next((claim for claim in claims if claim.incarnation == config.incarnation + 1), None)
    if later is not None:
        raise StateError(
            f"Domain was taken over: {config.domain} now belongs to checkpoint {later.owner} (incarnation "
            f"{later.incarnation}), and this checkpoint has incarnation {config.incarnation}",
            remedy="Run the job with the recovered checkpoint. If it no longer exists, create one with `totalorder "
            "recover`",
        )


def _passed_over(working: WorkingCopy, counted: Tally, signatures: Signatures | None) -> list[Source]:
    """Returns the event partitions named by the batch's skip requests, even if the batch has no records from them."""
    skips = skips_in((value for _, value in counted.requests), signatures)
    sources = [Source(skip.topic, skip.topic_id, skip.partition) for skip in skips]
    found = [source for source in sources if working.ranks.get(source.kafka_topic, -1) not in working.retired]
    room = MAX_KAFKA_TOPICS - len(working.kafka_topics)
    return found if len({source.kafka_topic for source in found} - working.ranks.keys()) <= room else []


def _number_sources(working: WorkingCopy, counted: Tally, more: Sequence[Source]) -> Ints:
    """Returns the index of each of the tally's sources. Also assigns indexes to new ones, including those in `more`."""
    control = DomainTopics(domain=working.config.domain).control
    more = [source for source in more if source.topic != control]
    working.number_kafka_topics([*counted.kafka_topics, *(source.kafka_topic for source in more)])
    ranks = np.fromiter(map(working.ranks.__getitem__, counted.kafka_topics), np.int64)
    sources = list(zip(ranks[counted.sources[0]].tolist(), counted.sources[1].tolist(), strict=True))
    working.number_sources([*sources, *((working.ranks[source.kafka_topic], source.partition) for source in more)])
    return np.fromiter(map(working.source_ids.__getitem__, sources), np.int64, len(sources))


def _first_offsets(known: Ints, working: WorkingCopy, starts: Mapping[Source, int]) -> Ints:
    """Returns each event partition's next offset before the batch. A new partition uses its recorded start offset."""
    fresh = [starts.get(working.source(index), 0) for index in range(len(known), len(working.sources))]
    return np.concatenate([known, np.array(fresh, dtype=np.int64)])
