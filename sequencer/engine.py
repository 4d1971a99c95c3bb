"""Runs the topic managers and sequencing groups of one shard: `step(state, batch) -> (state, effects)`.

The whole batch is known in advance, so one pass in total order fills in every entry of every stamp. This replaces the
paper's messages between topic managers (§3.4). The same state and the same rows, in any order, give the same effects.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import repeat

import numpy as np
import numpy.typing as npt

from totalorder.errors import StateError
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.invariants import check_step
from totalorder.sequencer.kernel import NONE, advance, order_keys
from totalorder.sequencer.order import SliceFalls, pi_order, ranks_by_name
from totalorder.sequencer.registry import Registry
from totalorder.sequencer.stamper import Stamper
from totalorder.sequencer.state import NO_RENEWALS, Cold, EngineConfig, Hot, State
from totalorder.sequencer.wire.arrays import Ints, present
from totalorder.sequencer.wire.control import (
    Answer,
    BadRequest,
    Claim,
    Retire,
    claim_in,
    may_be_kind,
    parse_request,
    skips_in,
)
from totalorder.sequencer.wire.invariants import due
from totalorder.sequencer.wire.limits import MAX_KAFKA_TOPICS
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.signing import Signatures
from totalorder.sequencer.wire.stamps import KafkaTopic, Source, StampedBatch, StampRows, first_digest
from totalorder.sequencer.working_copy import WorkingCopy

__all__ = ["Effects", "EngineConfig", "State", "initial_state", "step"]


@dataclass(frozen=True, kw_only=True)
class Effects:
    """The output of a step. A replay after a crash produces the same content, so writing it twice is safe.

    Attributes:
        stamps: One StampedBatch for each stamps partition of the shard.
        answers: The responses to write to the grants topic, in order. Only shard 0 produces them.
        all_answers: The same responses in every shard, to compare with those of an earlier attempt.
        unroutable: The events that name no pub/sub topic, as sorted (Kafka topic, partition, offset). They get no
            position and are not delivered.
        cold_changed: Whether the cold state must be written too.
        events: The number of events that got a position.
        late: The number of events whose Kafka topic was already retired. They are not delivered either.
        controls: The number of requests.
        unsigned: The number of requests that were rejected because they lack a valid signature.
        asked_at: The control offset of the job's last request for a snapshot of the state after this batch.
    """

    stamps: tuple[StampedBatch, ...] = ()
    answers: tuple[Answer, ...] = ()
    all_answers: tuple[Answer, ...] = field(default=(), compare=False)
    unroutable: tuple[tuple[str, int, int], ...] = ()
    cold_changed: bool = False
    events: int = 0
    late: int = 0
    controls: int = 0
    unsigned: int = 0
    asked_at: int | None = None


def initial_state(config: EngineConfig) -> State:
    """Returns the state of a new domain."""
    none = np.zeros(0, dtype=np.int64)
    digests = {p: first_digest(config.domain, p, config.identity) for p in config.own_partitions()}
    hot = Hot(
        batch=0,
        g=0,
        control_g=0,
        clocks=none,
        last_g=none,
        next_offsets=none,
        digests=digests,
        owed={},
        rekey=frozenset(),
        opening=frozenset(),
        renewed=NO_RENEWALS,
    )
    return State(
        hot=hot,
        cold=Cold(
            config=config,
            kafka_topics=(),
            retired={},
            sources=(),
            topics=(),
            subscriptions={},
            counts={},
        ),
    )


def step(
    state: State,
    batch: Batch,
    starts: Mapping[Source, int],
    *,
    signatures: Signatures | None = None,
    claimed_at: int | None = None,
) -> tuple[State, Effects]:
    """Runs one batch and returns the new state and the effects.

    Claims only coordinate sequencers, so they get no position and no response. A batch that holds only claims or events
    of retired topics does not count as a batch. A repeat of the job's own claim requests a snapshot.

    Args:
        state: The state after the previous batch.
        batch: The records to order and stamp.
        starts: The recorded first offset of each event partition that the domain does not read from offset 0.
        signatures: The keys that requests must be signed with, if any. The output depends on them.
        claimed_at: The control offset of the claim by which the job owns the domain, or None to ignore claims.

    Raises:
        StateError: An offset was already processed, because the topic was recreated or the checkpoint is older than the
            stamps. Also raised if the next incarnation has claimed the domain after this job did.
        LimitExceeded: The domain has too many topics.
    """
    claims = {row: claim for row, value in batch.control.items() if (claim := claim_in(value)) is not None}
    asked_at = None
    if claimed_at is not None:
        later_claims = {
            int(batch.offset[row]): claim for row, claim in claims.items() if batch.offset[row] > claimed_at
        }
        _require_undisputed(state.cold.config, later_claims.values())
        asked_at = max((at for at, claim in later_claims.items() if _is_own(claim, state.cold.config)), default=None)
    batch = batch.without(list(claims))
    late = _late(state.cold, batch)
    batch = batch.without(late)
    if len(batch.offset) == 0:
        return state, Effects(late=len(late), asked_at=asked_at)
    run = _Run(state, batch, starts, signatures, late=len(late))
    run.walk()
    after, effects = run.finish()
    if due():
        check_step(state, after, effects.events)
    return after, replace(effects, asked_at=asked_at)


class _Run:
    """The mutable working state of one step."""

    def __init__(
        self, state: State, batch: Batch, starts: Mapping[Source, int], signatures: Signatures | None, *, late: int
    ) -> None:
        self.before = state
        self.batch = batch
        self.working = working = WorkingCopy(state)
        self.source = _number_sources(working, batch, _passed_over(working, batch, signatures))
        self.late_before, self.late = late, 0
        self.in_pi = self._in_pi()
        working.number_topics(self._topics_shown(signatures))
        self.topic = np.array([*map(working.topic_ids.get, batch.topics, repeat(-1)), -1])[batch.topic]
        self.begins = _first_offsets(state.hot.next_offsets, working, starts)
        self.next_offsets = self.begins.copy()
        self.stamper = Stamper(state.hot, working)
        self.registry = Registry(
            working,
            self.stamper,
            starts,
            control_g=state.hot.control_g,
            batch_number=state.hot.batch + 1,
            time_ms=batch.time_ms,
            signatures=signatures,
        )
        self._check_offsets()

    def _check_offsets(self) -> None:
        seen = self.batch.offset < np.append(self.next_offsets, NONE)[self.source]
        if seen.any():
            row = np.flatnonzero(seen)[0]
            topic, _, partition = self.working.source(int(self.source[row]))
            raise StateError(
                f"Offset was already processed: offset {self.batch.offset[row]} of {topic}[{partition}], but the "
                f"next expected offset is {self.next_offsets[self.source[row]]}",
                remedy="The topic was recreated, or the checkpoint is an old copy. Rebuild the checkpoint with "
                "`totalorder recover`",
            )

    def walk(self) -> None:
        """Expires leases, then processes control records and the runs of events between them in total order."""
        batch, registry = self.batch, self.registry
        registry.expire()
        rows, is_control = self.in_pi, self.source < 0
        if not (has_position := (self.topic >= 0) | is_control).all():
            rows = rows[has_position[rows]]
        done = 0
        for at in np.flatnonzero(is_control[rows]).tolist() if is_control.any() else ():
            self._events(rows[done:at])
            row = int(rows[at])
            registry.handle(batch.control[row], int(batch.offset[row]), self.next_offsets)
            done = at + 1
        self._events(rows[done:])

    def _topics_shown(self, signatures: Signatures | None) -> Sequence[str]:
        """Returns the pub/sub topics that will appear in stamps.

        Topics that occur only in late events are excluded. They would get an id that no stamp shows, so recovery could
        not reproduce it.
        """
        batch = self.batch
        named = {row: _retired_by(value, signatures) for row, value in batch.control.items()}
        retired = {row: topic for row, topic in named.items() if topic is not None}
        if not retired and not self.late_before:
            return batch.topics
        shown = batch.topic >= 0
        for at in np.flatnonzero(np.isin(self.in_pi, list(retired))).tolist():
            code = [source.kafka_topic == retired[int(self.in_pi[at])] for source in batch.sources]
            later_rows = self.in_pi[at:]
            shown[later_rows] &= ~np.array(code)[batch.source[later_rows]]
        return [batch.topics[code] for code in np.unique(batch.topic[shown]).tolist()]

    def _in_pi(self) -> Ints:
        batch = self.batch
        code, partitions = batch.source_table
        ranks, precedences = _ranks(self.working, batch)[code], _precedences(self.working, batch)[code]
        if batch.is_presorted and batch.by_slice:
            least = int(batch.timestamp_ms.min())
            span = int(batch.timestamp_ms.max()) - least + 1
            if (int(batch.slice.max()) + 1) * span * len(ranks) < 1 << 63:  # Absurd timestamps need the full sort.
                return self._merged(np.argsort(np.lexsort((partitions, ranks, precedences))), least, span)
        try:
            return pi_order(
                slice_=batch.slice,
                rank=ranks[batch.source],
                precedence=precedences[batch.source],
                partition=partitions[batch.source],
                offset=batch.offset,
                timestamp_ms=batch.timestamp_ms,
                time_ms=None if batch.by_slice else batch.time_ms,
            )
        except SliceFalls as fall:
            topic, partition, offset = self._coordinates(fall.row)
            raise StateError(
                f"Slices are out of order: offset {offset} of {topic}[{partition}] is in slice "
                f"{batch.slice[fall.row]} of cut {batch.cut}, but an earlier offset is in a later slice",
                remedy="This is a bug in totalorder. Please report it and include that cut's record from the cuts "
                "topic",
            ) from None

    def _merged(self, tie: Ints, least_ms: int, span: int) -> Ints:
        """Returns the order of presorted rows. NumPy's stable sort finds the sorted runs, and only merges them."""
        batch, keys = self.batch, np.empty_like(self.source)
        row = order_keys(batch.source, tie, batch.slice, batch.offset, batch.timestamp_ms - least_ms, span, keys)
        if row != NONE:
            topic, partition, offset = self._coordinates(row)
            raise StateError(
                f"Batch is out of order: a reading task misplaced {topic}[{partition}]@{offset} in cut {batch.cut}",
                remedy="Check that all executors run the same release, and start the job again",
            )
        return np.argsort(keys, kind="stable")

    def _events(self, rows: Ints) -> None:
        if self._retires:
            rows = self._without_late(rows)
        if len(rows) == 0:
            return
        batch = self.batch
        self.stamper.stamp(rows=rows, topic=self.topic, source=self.source, offset=batch.offset, crc=batch.crc)
        advance(self.next_offsets, rows, self.source, batch.offset)

    def _without_late(self, rows: Ints) -> Ints:
        is_late = self._retired_sources()[self.source[rows]]
        self.late += int(is_late.sum())
        return rows[~is_late]

    def finish(self) -> tuple[State, Effects]:
        """Returns the state after the batch and the records to write."""
        batch, stamper = self.batch, self.stamper
        cold, renewed = self.working.finish()
        events = self.source >= 0
        lost = np.flatnonzero(events & (self.topic < 0))
        if self._retires:
            lost = self._without_late(lost)
        np.maximum.at(self.next_offsets, self.source[lost], batch.offset[lost] + 1)
        advanced = np.flatnonzero(self.next_offsets != self.begins)
        rises = self.next_offsets[advanced] > self.begins[advanced]
        assert rises.all(), f"the next offset of {self.working.source(int(advanced[np.argmin(rises)]))} decreased"
        frontier = StampedBatch(
            domain=cold.config.domain,
            partition=0,
            partitions=cold.config.stamps_partitions,
            incarnation=cold.config.incarnation,
            batch=self.before.hot.batch + 1,
            time_ms=batch.time_ms,
            cut=batch.cut,
            min_subscriptions=cold.config.min_subscriptions,
            g=stamper.g,
            control_g=self.registry.control_g,
            sources=tuple(self.working.source(index) for index in advanced.tolist()),
            ends=tuple(self.next_offsets[advanced].tolist()),
            names={},
            rows=StampRows.empty(),
            previous_digest="",
        )
        rows = stamper.rows()
        stamps = tuple(
            self._stamped(frontier, advanced, partition, rows.get(partition, frontier.rows), cold)
            for partition in cold.config.own_partitions()
        )
        next_offsets = self.next_offsets
        if self._retires:
            kept = np.flatnonzero(~self._retired_sources())
            next_offsets = next_offsets[kept]
            cold = replace(cold, sources=tuple(cold.sources[index] for index in kept.tolist()))
        hot = Hot(
            batch=frontier.batch,
            g=stamper.g,
            control_g=self.registry.control_g,
            clocks=stamper.clocks,
            last_g=stamper.last_g,
            next_offsets=next_offsets,
            digests={stamped.partition: stamped.digest for stamped in stamps},
            owed=stamper.owed(),
            rekey=frozenset(stamper.rekey),
            opening=frozenset(stamper.opening),
            renewed=renewed,
        )
        effects = Effects(
            stamps=stamps,
            answers=tuple(self.registry.answers) if cold.config.shard == 0 else (),
            all_answers=tuple(self.registry.answers),
            unroutable=tuple(sorted(self._coordinates(int(row)) for row in lost)),
            cold_changed=cold is not self.before.cold,
            events=int(np.count_nonzero(events)) - len(lost) - self.late,
            late=self.late_before + self.late,
            controls=len(batch.control),
            unsigned=self.registry.unsigned,
        )
        self._check_counts(hot, cold, effects.events)
        return State(hot=hot, cold=cold), effects

    def _check_counts(self, hot: Hot, cold: Cold, events: int) -> None:
        """Checks that each position belongs to an event or a response, and that each name has a counter."""
        former, answers = self.before.hot, len(self.registry.answers)
        assert hot.g == former.g + events + answers, f"g {former.g} to {hot.g} for {events} events, {answers} answers"
        assert former.control_g <= hot.control_g <= hot.g, f"control_g {hot.control_g} decreased or exceeds g {hot.g}"
        assert len(hot.clocks) == len(hot.last_g) == len(cold.topics), "a topic has no clock"
        assert len(hot.next_offsets) == len(cold.sources), "an event partition has no next offset"

    @property
    def _retires(self) -> bool:
        """Whether a topic is retired in this batch."""
        return self.working.retired is not self.before.cold.retired

    def _retired_sources(self) -> npt.NDArray[np.bool_]:
        """Returns a flag for each source: whether its topic has been retired so far."""
        ranks = np.array([rank for rank, _ in self.working.sources], dtype=np.int64)
        return np.isin(ranks, list(self.working.retired))

    def _stamped(
        self, frontier: StampedBatch, advanced: Ints, partition: int, rows: StampRows, cold: Cold
    ) -> StampedBatch:
        ids = present(rows.topic, rows.entry_topic, size=len(cold.topics)).tolist()
        return replace(
            frontier,
            partition=partition,
            names={topic: cold.topics[topic] for topic in ids},
            rows=replace(rows, source=np.searchsorted(advanced, rows.source)),
            previous_digest=self.before.hot.digests[partition],
        ).sealed()

    def _coordinates(self, row: int) -> tuple[str, int, int]:
        topic, _, partition = self.batch.sources[int(self.batch.source[row])]
        return topic, partition, int(self.batch.offset[row])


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


def _retired_by(value: bytes, signatures: Signatures | None) -> KafkaTopic | None:
    """Returns the Kafka topic that a control record retires, or None if it is not a valid retire request."""
    if not may_be_kind(b"retire", value):
        return None
    try:
        request = parse_request(value, signatures)
    except BadRequest:
        return None
    return KafkaTopic(request.topic, request.topic_id) if isinstance(request, Retire) else None


def _late(cold: Cold, batch: Batch) -> list[int]:
    """Returns the rows whose Kafka topic was retired before the batch."""
    if not cold.retired:
        return []
    is_late = np.array([cold.ranks.get(topic, -1) in cold.retired for topic in batch.kafka_topics])
    return np.flatnonzero(is_late[batch.source_table[0]][batch.source]).tolist() if is_late.any() else []


def _ranks(working: WorkingCopy, batch: Batch) -> Ints:
    """Returns the rank of each Kafka topic: by name, or in a version 1 cut by when the domain first saw it."""
    if batch.by_slice:
        return ranks_by_name(batch.kafka_topics)
    return np.array([working.ranks.get(topic, -1) for topic in batch.kafka_topics], dtype=np.int64)


def _precedences(working: WorkingCopy, batch: Batch) -> Ints:
    """Returns each Kafka topic's index in `topic_order`: the list's length if it is unlisted, and -1 for control."""
    rank_of = {name: at for at, name in enumerate(batch.topic_order)}
    of_topic = [rank_of.get(topic.name, len(rank_of)) if topic in working.ranks else -1 for topic in batch.kafka_topics]
    return np.array(of_topic, dtype=np.int64)


def _passed_over(working: WorkingCopy, batch: Batch, signatures: Signatures | None) -> list[Source]:
    """Returns the event partitions named by the batch's skip requests, even if the batch has no records from them."""
    skips = skips_in(batch.control.values(), signatures)
    sources = [Source(skip.topic, skip.topic_id, skip.partition) for skip in skips]
    found = [source for source in sources if working.ranks.get(source.kafka_topic, -1) not in working.retired]
    room = MAX_KAFKA_TOPICS - len(working.kafka_topics)
    return found if len({source.kafka_topic for source in found} - working.ranks.keys()) <= room else []


def _number_sources(working: WorkingCopy, batch: Batch, more: Sequence[Source]) -> Ints:
    """Returns the index of each row's event partition, or -1 for control records.

    Also assigns indexes to new partitions, including those in `more`.
    """
    control = DomainTopics(domain=working.config.domain).control
    seen = [*batch.kafka_topics, *(source.kafka_topic for source in more)]
    working.number_kafka_topics(topic for topic in seen if topic.name != control)
    used = present(batch.source, size=len(batch.sources))
    ranks = [working.ranks.get(topic, -1) for topic in batch.kafka_topics]
    sources = [(ranks[code], partition) for code, partition in zip(*batch.source_table[:, used].tolist(), strict=True)]
    passed = [(working.ranks.get(source.kafka_topic, -1), source.partition) for source in more]
    working.number_sources(source for source in [*sources, *passed] if source[0] >= 0)
    index = np.full(len(batch.sources), -1, dtype=np.int64)
    index[used] = [working.source_ids.get(source, -1) for source in sources]
    return index[batch.source]


def _first_offsets(known: Ints, working: WorkingCopy, starts: Mapping[Source, int]) -> Ints:
    """Returns each event partition's next offset before the batch. A new partition uses its recorded start offset."""
    fresh = [starts.get(working.source(index), 0) for index in range(len(known), len(working.sources))]
    return np.concatenate([known, np.array(fresh, dtype=np.int64)])
