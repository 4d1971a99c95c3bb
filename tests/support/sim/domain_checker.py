"""Checks what the job wrote to the domain's topics in a finished run against the records of its batches."""

from collections.abc import Mapping, Sequence

import numpy as np
from models.order_check import BatchRecords, misplaced, ranked
from sim.cuts import read_cuts, taken
from sim.sequencer import SimSequencer
from sim.truth import Item, Response, Truth, skipped_by

from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.control import (
    Answer,
    Ended,
    Grant,
    Rejection,
    Renewed,
    Repeated,
    Retired,
    Skipped,
    claim_in,
    decode_answer,
)
from totalorder.sequencer.wire.cuts import Cut as PublicCut
from totalorder.sequencer.wire.stamps import KafkaTopic, StampedBatch
from totalorder.sequencer.wire.stamps_codec import StampsAssembler


class DomainChecker:
    """`check` raises AssertionError if the job wrote something incorrect."""

    def __init__(self, sequencer: SimSequencer, truth: Truth) -> None:
        self.sequencer, self.truth = sequencer, truth
        self.kafka, self.names, self.domain = sequencer.kafka, sequencer.names, sequencer.domain
        self.stamped: dict[int, dict[int, StampedBatch]] = {}
        """The contents of the stamps topic, by batch and partition."""
        self._digests: dict[tuple[int, int], str] = {}
        """Keyed by stamps partition and batch."""
        self._numbers: dict[str, int] = {}
        self._names: dict[int, str] = {}
        """The pub/sub topic for each topic number used in stamps and grants."""

    def check(self) -> None:
        """Check grants, stamps, cuts and the order."""
        self._check_answers()
        self._check_stamps()
        self._check_cuts()
        self._check_looks()

    def _check_answers(self) -> None:
        """Check that the grants topic has exactly the expected responses."""
        expected_by_g = {each.g: each for each in self.truth.responses}
        found = [_as_response(answer) for answer in self.sequencer.answered]
        assert found == self.truth.responses, _first_difference(found, self.truth.responses)
        for record in self.kafka.ever(Partition(self.names.grants, 0)):
            assert record.value is not None
            answer = decode_answer(record.value)
            assert _as_response(answer) == expected_by_g[answer.g], f"{answer} is not {expected_by_g[answer.g]}"
            if isinstance(answer, Grant):
                self._check_bounds(answer)
                self._check_settings(answer)

    def _check_bounds(self, grant: Grant) -> None:
        """Check that an event comes after the grant if and only if its offset is at least the grant's bound."""
        for item in self.truth.items:
            least = grant.next_offsets.get(item.partition.source)
            if item.topic in grant.topics and item.g > grant.g:
                assert (least or 0) <= item.offset, f"{grant} begins after {item}"
            elif item.topic and item.g < grant.g and least is not None:
                assert item.offset < least, f"{grant} begins before {item}"

    def _check_settings(self, grant: Grant) -> None:
        """Check the domain settings and topic numbers in a grant, which is where subscribers learn them."""
        domain, reported = self.domain, (grant.stamps_partitions, grant.min_subscriptions, grant.topic_by)
        assert reported == (domain.partitions_at(grant.batch), domain.min_subscriptions, domain.topic_by), (
            f"{grant}: {domain}"
        )
        assert grant.ids.keys() == {*grant.topics, *grant.former}, f"{grant} lacks a topic number"
        self._check_numbers(grant.ids)

    def _check_numbers(self, numbers: Mapping[str, int]) -> None:
        """Check that a topic number always refers to the same topic."""
        for name, number in numbers.items():
            found = self._numbers.setdefault(name, number), self._names.setdefault(number, name)
            assert found == (number, name), f"{name} is number {number}, but another record has {found}"

    def _check_stamps(self) -> None:
        """Check that all attempts of a batch wrote the same, correct stamps to each partition."""
        rows: dict[tuple[int, int], list[Item]] = {}
        for item in self.truth.items:
            if item.topic:
                rows.setdefault((item.batch, self.truth.partition_of(item.topic, item.batch)), []).append(item)
        for number in range(self.domain.stamps_partitions):
            assembler = StampsAssembler(domain=self.domain.name, partition=number)
            through = self.domain.created_after(number)
            for record in self.kafka.ever(Partition(self.names.stamps, number)):
                headers = {name: value for name, value in record.headers if value is not None}
                batch = assembler.add(record.value, headers, offset=record.offset)
                if batch is not None:
                    assert batch.batch <= through + 1, f"batch {through + 1} is missing from stamps[{number}]"
                    through = max(through, batch.batch)
                    self.stamped.setdefault(batch.batch, {})[number] = batch
                    self._check_batch(batch, rows.get((batch.batch, number), []))
            assert through == len(self.truth.batches), f"stamps[{number}] ends with batch {through}"

    def _check_batch(self, batch: StampedBatch, items: Sequence[Item]) -> None:
        true = self.truth.batches[batch.batch - 1]
        assert (batch.cut, batch.time_ms, batch.g) == (true.cut, true.time_ms, true.g), f"{batch} is not {true}"
        assert batch.control_g == true.control_g, f"{batch} has a different grants frontier than {true}"
        digest = self._digests.setdefault((batch.partition, batch.batch), batch.digest)
        parent = batch.partition % self.domain.partitions_at(batch.batch - 1)
        before = self._digests.get((parent, batch.batch - 1), batch.previous_digest)
        assert (batch.previous_digest, batch.digest) == (before, digest), f"the chain of digests breaks at {batch}"
        self._check_numbers({name: number for number, name in batch.names.items()})
        assert batch.next_offsets.keys() == true.ends.keys(), f"{batch} is not {true}"
        for source, end in batch.next_offsets.items():
            assert true.stamped_ends.get(source, 0) <= end <= true.ends[source], f"{source} ends at {end}"
        names, by_g = batch.names, {item.g: item for item in items}
        assert sorted(batch.rows.g.tolist()) == sorted(by_g), f"batch {batch.batch} stamps other events"
        for row, g in enumerate(batch.rows.g.tolist()):
            item, source = by_g[g], batch.sources[int(batch.rows.source[row])]
            found = (names[int(batch.rows.topic[row])], int(batch.rows.n[row]), source, int(batch.rows.offset[row]))
            assert found == (item.topic, item.n, *item.place), f"g {g} is stamped as {found}, and is {item}"
            entries = {names[topic]: n for topic, n in batch.rows.entries(row).items()}
            assert item.must.items() <= entries.items() <= item.may.items(), f"{item} has entries {entries}"

    def _check_cuts(self) -> None:
        """Check that cuts, events and stamps are enough to reconstruct each batch and the total order."""
        log = self.kafka.ever(Partition(self.names.cuts, 0))
        cuts, _ = read_cuts(log, self.domain.name)
        for batch in self.sequencer.batches:
            found = _places(self._taken(cuts[batch.number]))
            assert found == _places(batch.slices), f"cut {batch.number} does not match its batch"
        later, _ = read_cuts(log[len(log) // 2 :], self.domain.name)
        # The cut at which reading starts, or restarts after stale duplicates, may be one that never ran.
        for number in (one for one in later if one - 1 in later):
            assert later[number].same_as(cuts[number]), f"cut {number} differs for a reader that starts mid-log"
        self._check_order(cuts)

    def _check_order(self, cuts: Mapping[int, PublicCut]) -> None:
        ranks: Mapping[KafkaTopic, int] = {}
        retired = self.truth.retired
        for number, parts in sorted(self.stamped.items()):
            batch = list(parts.values())
            ranks = ranked(ranks, batch[0])
            cut = cuts[batch[0].cut]
            # Events of a retired topic are ignored, except those before the retirement in the same batch.
            gone = {topic for topic, at in retired.items() if at < number or (at == number and topic not in ranks)}
            wrong = misplaced(cut, self._records(cut, gone), batch, ranks)
            assert wrong is None, f"stamps of batch {number} put {wrong} in this order, but the total order does not"

    def _taken(self, cut: PublicCut) -> list[list[Record]]:
        """Return the records of a cut, without those that the cut's own requests skip."""
        slices = taken(cut, self.kafka.ever)
        control = (record for records in slices for record in records if record.topic == self.names.control)
        passed = skipped_by(control, self.sequencer.batches[cut.cut - 1].keys, self.domain.name)
        return [
            [record for record in records if record.offset >= passed.get(record.at.source, 0)] for records in slices
        ]

    def _records(self, cut: PublicCut, gone: set[KafkaTopic]) -> BatchRecords:
        place = {source: at for at, source in enumerate(cut.sources)}
        columns = [
            (place[record.at.source], record.offset, record.timestamp_ms)
            for records in self._taken(cut)
            for record in records
            if record.topic != self.names.control and KafkaTopic(record.topic, record.topic_id) not in gone
        ]
        source, offset, timestamp_ms = np.array(columns, dtype=np.int64).reshape(-1, 3).T
        return BatchRecords(source=source, offset=offset, timestamp_ms=timestamp_ms)

    def _check_looks(self) -> None:
        """Check that a record written after an offset sample follows all records in that sample, whatever the
        timestamps.
        """
        items = [(item.g, item.partition, self.kafka.written[item.partition, item.offset]) for item in self.truth.items]
        for look in self.sequencer.remembered:
            had = (g for g, partition, at in items if at <= look.asked.get(partition, -1))
            after = (g for g, _, at in items if at > look.end)
            assert max(had, default=0) < min(after, default=10**9), (
                f"the total order inverts records that an offset sample separated: {look}"
            )


def _places(slices: Sequence[Sequence[Record]]) -> list[list[tuple[Partition, int]]]:
    """Return record locations by slice, without empty slices and claims.

    A slice is empty if its records were deleted after the sample, so one of two equal cuts may lack it. One may also
    lack a claim, which has no position. Recovery then continues from the shorter cut, and the next cut includes the
    claim.
    """
    found = [[(one.at, one.offset) for one in records if not _is_claim(one)] for records in slices]
    return [sorted(places) for places in found if places]


def _is_claim(record: Record) -> bool:
    return record.topic.endswith(".control") and claim_in(record.value or b"") is not None


def _as_response(answer: Answer) -> Response:
    """Convert a response to the form that sim/truth.py uses."""
    detail: object = None
    if isinstance(answer, Grant):
        clock = tuple(sorted(answer.clock.items()))
        return Response(
            "Grant",
            answer.id,
            answer.generation,
            answer.nonce,
            answer.g,
            answer.offset,
            answer.batch,
            answer.topics,
            answer.former,
            clock,
            (answer.continuous, answer.lease_s, tuple(sorted(answer.stamps_ends.items()))),
        )
    if isinstance(answer, Retired):
        detail = (KafkaTopic(answer.topic, answer.topic_id), tuple(sorted(answer.lost.items())))
        return Response("Retired", answer.id, 0, answer.nonce, answer.g, answer.offset, answer.batch, detail=detail)
    if isinstance(answer, Skipped):
        detail = (answer.topic, answer.topic_id, tuple(sorted(answer.lost.items())))
        return Response("Skipped", answer.id, 0, answer.nonce, answer.g, answer.offset, answer.batch, detail=detail)
    if isinstance(answer, Renewed):
        detail = answer.expires_ms
    elif isinstance(answer, Repeated):
        detail = answer.answered_g
    elif isinstance(answer, Ended):
        detail = answer.reason
    assert isinstance(answer, Renewed | Repeated | Ended | Rejection)
    clock = tuple(sorted(answer.clock.items())) if isinstance(answer, Ended) else ()
    kind = type(answer).__name__
    return Response(
        kind,
        answer.id,
        answer.generation,
        answer.nonce,
        answer.g,
        answer.offset,
        answer.batch,
        clock=clock,
        detail=detail,
    )


def _first_difference(found: Sequence[object], true: Sequence[object]) -> str:
    for one, other in zip(found, true, strict=False):
        if one != other:
            return f"the response is {one}, expected {other}"
    return f"{len(found)} responses, expected {len(true)}"
