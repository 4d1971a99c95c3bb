"""Converts the first release's stored domain in memory, as it was and as other stops would have left it."""

import json
from dataclasses import replace

import pytest
from hypothesis import given, strategies as st
from kafka import TopicPartition
from releases.stored import FIRST, MemoryLogs, StoredDomain, last_commit, saved_state_values

from totalorder.errors import Error, StateError, UpgradeNeeded, WireError
from totalorder.sequencer.recovery import ControlLog, Recovery, StampsLog, Verdicts
from totalorder.sequencer.wire.control import Grant, decode_answer
from totalorder.sequencer.wire.position import decode_saved
from totalorder.sequencer.wire.receipts_decoder import decode_receipts
from totalorder.sequencer.wire.stamps_codec import StampsAssembler, decode_part
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.upgrade.checkpoint import Checkpoint
from totalorder.upgrade.conversion import OffsetMap
from totalorder.upgrade.copying import Copy
from totalorder.upgrade.journal import Journal

STAMPS = [TopicPartition("shop.stamps", partition) for partition in range(4)]
GRANTS, CONTROL = TopicPartition("shop.grants", 0), TopicPartition("shop.control", 0)


class Domain(StoredDomain):
    def __init__(self, root):
        super().__init__(FIRST, root)
        self.logs = MemoryLogs(self.broker)

    def convert(self):
        checkpoint, settings = Checkpoint(str(self.checkpoint), None), self.settings()
        self.record = checkpoint.old_record()
        self.final = checkpoint.final_state(settings, self.record, self.logs)
        self.journal = Copy(settings, self.record, self.final, self.logs, lambda *_: None, check=False).convert()
        return self

    def new(self, topic):
        """Return the converted records of a topic."""
        starts = enumerate(self.journal.starts[f"shop.{topic}"])
        return list(self.logs.read({TopicPartition(f"shop.{topic}", at): (start, 1 << 62) for at, start in starts}))

    def batches(self):
        """Return each converted batch, by partition and number, with its offset."""
        parts = [(decode_part(record.value), record.offset) for record in self.new("stamps")]
        return {(part.partition, part.batch): (part, offset) for part, offset in parts}

    def keep(self, at, condition):
        self.logs.records[at] = list(filter(condition, self.logs.records[at]))


@pytest.fixture(autouse=True, scope="module")
def _without_spark():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Checkpoint, "state_values", saved_state_values)
        yield


@pytest.fixture
def domain(tmp_path):
    return Domain(tmp_path / "domain")


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    return Domain(tmp_path_factory.mktemp("whole")).convert()


def batch_of(record):
    return int(dict(record.headers)["batch"]) if record.headers else json.loads(record.value)["batch"]


def digests(domain):
    return {key: batch.digest for key, (batch, _) in domain.batches().items()}


def test_the_order_is_the_one_that_the_old_subscriber_received(whole):
    found = [
        [row.g, batch.names[row.topic], row.n, batch.sources[row.source].partition, row.offset]
        for batch, _ in whole.batches().values()
        for row in batch.rows.plain(batch.rows.g.argsort())
    ]
    assert sorted(found) == [row[:-1] for row in whole.story["order"]]
    assert Journal.decode(whole.journal.encode(), "here") == whole.journal
    assert (whole.journal.subscriptions, whole.journal.discarded_requests) == (4, 1)


def test_the_current_engine_reproduces_the_converted_stamps_and_state(whole, monkeypatch):
    requests = ((record.offset, record.value) for record in whole.logs.records[CONTROL])
    answers = [decode_answer(record.value) for record in whole.new("grants")]
    replay = Recovery.from_the_first(
        whole.record.config, whole.record.starts, ControlLog(requests, Verdicts.of(answers))
    )
    log, replayed = StampsLog("shop", 4), []

    def advance(after, effects):
        replayed.extend(effects.answers)
        Recovery.advance(replay, after, effects)

    monkeypatch.setattr(replay, "advance", advance)
    for record in whole.new("stamps"):
        log.add(record.partition, record.value, dict(record.headers), record.offset)
    while batch := log.take():
        replay.absorb(batch)  # This compares the digests.
    assert list(replay.state.hot.digests.values()) == whole.journal.digests
    assert replay.state.cold == whole.final.state.cold
    assert replay.state.hot.next_offsets.tolist() == whole.final.state.hot.next_offsets.tolist()

    def without_offsets(answer):
        return replace(answer, stamps_ends={}, next_offsets={}) if isinstance(answer, Grant) else answer

    assert list(map(without_offsets, replayed)) == list(map(without_offsets, answers))


def test_positions_and_grants_point_to_the_batches_that_they_did(whole):
    batches, end = whole.batches(), whole.journal.batch + 1
    offsets = {key: offset for key, (_, offset) in batches.items()} | {
        (at.partition, end): whole.logs.end(at) for at in STAMPS
    }
    saved = {each.id: each for each in (decode_saved(record.value) for record in whole.new("positions"))}
    assert saved.keys() == {"audit", "billing", "gone", "idle", "witness"}
    for id_, pending in whole.story["pending"].items():
        for partition, mark in saved[id_].position.stamps.items():
            assert mark.offset == offsets[partition, mark.batch + 1]
            skipped = {int(g) for batch in range(1, mark.batch + 1) for g in batches[partition, batch][0].rows.g}
            assert not skipped & set(pending)
    assert saved["billing"].delivered_through == whole.journal.g  # It was killed, so it may have delivered anything.
    grants = [answer for record in whole.new("grants") if isinstance(answer := decode_answer(record.value), Grant)]
    for grant in grants:
        assert all(offsets[at, 1] <= offset <= offsets[at, grant.batch] for at, offset in grant.stamps_ends.items())


def test_receipts_keep_their_deliveries(whole):
    receipts = [decode_receipts(record.value, dict(record.headers)) for record in whole.new("receipts")]
    witnessed = [
        [int(each.g[row]), each.topics[each.topic[row]], int(each.n[row]), source.partition, int(each.offset[row])]
        for each in receipts
        for row in range(len(each))
        if each.id == "witness" and (source := each.sources[each.source[row]]).topic_id
    ]
    assert witnessed == [row[:-1] for row in whole.story["order"]]


@pytest.mark.slow
@pytest.mark.parametrize("written", ["nothing", "responses", "some stamps", "everything"])
@pytest.mark.parametrize("planned", [0, 12, last_commit()])  # the first batch, a change of topics, and only events
def test_a_batch_that_the_job_was_killed_in_is_completed(domain, whole, planned, written):
    domain.stop_at(planned, planned)
    checkpoint = Checkpoint(str(domain.checkpoint), None)
    batch = checkpoint.final_state(domain.settings(), checkpoint.old_record(), domain.logs).state.hot.batch
    domain.stop_at(planned - 1, planned)
    complete = {"nothing": [], "responses": [GRANTS], "some stamps": [GRANTS, *STAMPS[1:3]]}.get(written)
    for at in (GRANTS, *STAMPS):
        last = batch if complete is None or at in complete else batch - 1
        domain.keep(at, lambda record, last=last: batch_of(record) <= last)
    domain.convert()
    assert digests(domain) == {key: digest for key, digest in digests(whole).items() if key[1] <= batch}
    expected = [json.loads(record.value) for record in whole.new("grants") if batch_of(record) <= batch]
    found = [json.loads(record.value) for record in domain.new("grants")]
    assert [each | {"stamps_ends": 0} for each in found] == [each | {"stamps_ends": 0} for each in expected]


def test_a_partly_written_batch_whose_events_changed_is_refused(domain):
    domain.stop_at(last_commit() - 1, last_commit())
    orders = TopicPartition("orders", 1)
    domain.keep(orders, lambda record: record.key != b"k295")
    with pytest.raises(StateError, match="Cannot complete batch"):
        domain.convert()


def test_duplicates_and_the_copies_of_an_earlier_attempt_change_nothing(domain, whole):
    for at in STAMPS:
        domain.logs.append(at, domain.logs.records[at][-2:])
    domain.convert().convert()
    assert digests(domain) == digests(whole)
    assert domain.journal.records == whole.journal.records


def test_partitions_that_retention_cut_at_different_batches_still_agree(domain, whole):
    for at, begin in zip(STAMPS, (12, 9, 25, 14), strict=True):
        domain.logs.expire(at, begin)
    batches, expected = domain.convert().batches(), whole.batches()
    assert min(number for _, number in batches) == 10
    assert {partition for partition, _ in batches} == {0, 1, 3}
    for key, (batch, _) in batches.items():
        if key[1] > 10:
            assert batch.next_offsets == expected[key][0].next_offsets
    saved = {each.id: each for each in (decode_saved(record.value) for record in domain.new("positions"))}
    starts = domain.journal.starts["shop.stamps"]
    # Only the subscriber that needed expired stamps gets a loss notice.
    assert all(mark.offset < starts[at] for at, mark in saved["idle"].position.stamps.items())
    assert all(mark.offset >= starts[at] for at, mark in saved["witness"].position.stamps.items())


def test_an_old_copy_of_the_checkpoint_is_refused(domain):
    domain.stop_at(last_commit() - 2, last_commit() - 2)
    with pytest.raises(StateError, match="Checkpoint does not match the stamps"):
        domain.convert()


@pytest.mark.parametrize(("missing", "message"), [(7, "goes from batch 7 to 9"), (24, "ends at batch 24")])
def test_missing_stamps_are_refused(domain, missing, message):
    domain.keep(STAMPS[1], lambda record: record.offset != missing)
    with pytest.raises(Error, match=message):
        domain.convert()


def test_a_damaged_stamps_record_is_refused(domain):
    records = domain.logs.records[STAMPS[0]]
    records[5] = records[5]._replace(value=records[5].value[:-9])
    with pytest.raises(WireError, match="Cannot read a stamps record"):
        domain.convert()


def test_every_current_decoder_names_the_upgrade_command(domain):
    stamps = domain.logs.records[STAMPS[0]][0]
    position = next(each for each in domain.logs.read(domain.logs.ranges("shop.positions")) if each.value)
    for decode in (
        lambda: decode_part(stamps.value),
        lambda: StampsAssembler(domain="shop", partition=0).add(stamps.value, dict(stamps.headers)),
        lambda: decode_answer(domain.logs.records[GRANTS][0].value),
        lambda: decode_saved(position.value),
        lambda: DomainRecord.decode((domain.checkpoint / "domain.json").read_text(), "here"),
    ):
        with pytest.raises(UpgradeNeeded, match="totalorder upgrade"):
            decode()


@given(st.lists(st.tuples(st.integers(1, 4), st.integers(1, 3)), min_size=1, max_size=12))
def test_an_offset_map_is_exact_for_added_numbers_and_never_skips_a_record(steps):
    offsets, added, number, offset = OffsetMap(), {}, 5, 100
    for gap, records in steps:
        number += gap
        offsets.add(number, offset)
        added[number], offset = offset, offset + records
    assert {number: offsets[number] for number in added} == added
    for absent in set(range(number)) - added.keys():
        assert offsets[absent] < min(offset for number, offset in added.items() if number > absent)
