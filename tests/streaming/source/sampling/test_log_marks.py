"""The slice log's leader epochs, through writers that take turns on a log in memory."""

import random
from dataclasses import replace

import numpy as np
import pytest

from totalorder.sequencer.slice_author import Sample
from totalorder.sequencer.wire.damage import Damage
from totalorder.sequencer.wire.slices.records import KeyRecord, Layout, decode_record, encode_record, is_key
from totalorder.sequencer.wire.stamps import KafkaTopic
from totalorder.streaming.source.by_time.lookups import KafkaTimeClient
from totalorder.streaming.source.sampling import slice_writer
from totalorder.streaming.source.sampling.log_marks import combined, unrepaired
from totalorder.streaming.source.sampling.policy import Mark, OffsetSample
from totalorder.streaming.source.sampling.slice_writer import SliceWriter

LAYOUT = Layout(topics=((KafkaTopic("orders", "id"), 2),), backlog_above=1_000, heartbeat_ms=200, incarnation=1)
FIRST, SECOND = LAYOUT.sources
TAKEOVER_MS = 450


class Log(list):
    now_ms = 1_000

    def read(self, begin, end):
        return list(enumerate(self))[begin:end]

    def append(self, values):
        self.extend(values)
        return len(self)

    def writer(self, layout=None):
        """Returns a new process's writer. With a layout, it is the job's."""
        writer = SliceWriter(self, "slices", KafkaTimeClient("unused:1", {}, timeout_s=1))
        writer.open(0, len(self))
        if layout is not None:
            writer.want(layout, np.zeros(2, np.int64), self.now_ms)
            writer._append(writer._with_key([]))
        return writer

    def sample(self, writer, ends, epochs, sources=LAYOUT.sources):
        """Without epochs, the writer behaves like one of release 0.6.0."""
        self.now_ms += 5
        ends, epochs = np.array(ends), None if epochs is None else np.array(epochs)
        writer.on_sample(
            OffsetSample(sources=sources, ends=ends, began_s=0, ended_s=0, silent=frozenset(), epochs=epochs)
        )
        records = writer._sample_records([Sample(sources, ends, self.now_ms)], is_heartbeat_due=True)
        writer._append(writer._with_key(records))


@pytest.fixture
def log(monkeypatch):
    made = Log()
    monkeypatch.setattr(slice_writer, "clock_ms", lambda: made.now_ms)
    return made


def test_a_new_process_finds_the_newest_ends_and_only_an_election_costs_a_key(log):
    job = log.writer(LAYOUT)
    for end in range(1, 51):
        log.sample(job, [end, 3], [0, 0] if end < 20 else [4, 0])
    assert log.writer().marks() == {FIRST: Mark(50, 4), SECOND: Mark(3, 0)}
    assert sum(map(is_key, log)) == 3


def test_a_partition_that_is_left_out_keeps_its_mark_through_keys_and_takeovers(log):
    log.sample(log.writer(LAYOUT), [10, 3], [0, 0])
    for first in (4, 400):
        log.now_ms += TAKEOVER_MS
        standby = log.writer()
        for end in range(first, first + 300):
            log.sample(standby, [end], [1], (SECOND,))
    assert log.writer().marks() == {FIRST: Mark(10, 0), SECOND: Mark(699, 1)}


def test_an_epoch_does_not_confirm_offsets_that_the_sampler_has_not_seen(log):
    job = log.writer(LAYOUT)
    log.sample(job, [10, 3], [0, 0])
    log.sample(job, [7, 3], [1, 1])
    assert log.writer().marks() == {FIRST: Mark(10, 0), SECOND: Mark(3, 1)}


def test_a_recovered_job_neither_uses_nor_keeps_the_earlier_marks(log):
    log.sample(log.writer(LAYOUT), [10, 3], [0, 0])
    assert log.writer().marks(2) == {}
    assert log.writer(replace(LAYOUT, incarnation=2)).marks(2) == {}


@pytest.mark.parametrize("seed", range(8))
def test_no_mark_has_an_end_from_a_later_epoch_although_old_samplers_take_turns(log, seed):
    chance, ends, epochs = random.Random(seed), [0, 0], [0, 0]
    reached = {}
    log.writer(LAYOUT)
    for _ in range(30):
        writer, is_old = log.writer(), chance.random() < 0.4
        for _ in range(chance.randrange(2, 12)):
            for index, source in enumerate(LAYOUT.sources):
                epochs[index] += chance.random() < 0.1
                ends[index] += chance.randrange(3)
                reached[source, epochs[index]] = ends[index]
            log.sample(writer, ends, None if is_old else epochs)
            assert all(mark.end <= reached[source, mark.epoch] for source, mark in log.writer().marks().items())
        if not is_old:
            assert list(log.writer().marks().values()) == list(map(Mark, ends, epochs))
        log.now_ms += TAKEOVER_MS


@pytest.mark.parametrize("epochs", [[1], [1, -2], [1, 2**31], [1, 0.5], [True, False], 7])
def test_invalid_epochs_leave_the_key_record_valid(epochs):
    key = KeyRecord(at=0, time_ms=0, layout=LAYOUT, ends=np.array([5, 6]), epochs=np.array(epochs))
    decoded = decode_record(encode_record(key))
    assert (decoded.ends.tolist(), decoded.epochs) == ([5, 6], None)


def test_a_repair_cancels_only_the_marks_within_its_range():
    marks = {FIRST: Mark(10, 0), SECOND: Mark(12, 1)}
    assert unrepaired(marks, [Damage(source, 5, 11, "truncated") for source in marks]) == {SECOND: Mark(12, 1)}
    assert unrepaired(marks, [Damage(FIRST, 5, 11, "corrupt")]) == marks


def test_a_writers_own_mark_counts_only_if_it_is_higher_in_the_same_epoch():
    logged = {FIRST: Mark(10, 0), SECOND: Mark(10, 0)}
    assert combined({FIRST: Mark(20, 1), SECOND: Mark(12, 0)}, logged) == {FIRST: Mark(10, 0), SECOND: Mark(12, 0)}
