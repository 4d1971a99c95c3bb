"""Tests the coordinator at the real limit of 100,000 partitions, with Kafka replaced by arrays."""

import json
from types import SimpleNamespace

import numpy as np
import pytest
from builders.slices import MemoryLog
from waiting import wait_until

from totalorder.config import make_settings
from totalorder.errors import LimitExceeded
from totalorder.jobs.reading.ranges import SliceEnds
from totalorder.kafka.connection.protocol import TopicMetadata
from totalorder.sequencer.wire.cuts import CutsAssembler
from totalorder.streaming.checkpoint.domain_record import DomainRecord, EventTopic
from totalorder.streaming.checkpoint.mailbox import SourceMailbox
from totalorder.streaming.checkpoint.offset_log import MAX_PLACES, BatchEnd
from totalorder.streaming.source import coordinator, cut_publisher, slice_feed
from totalorder.streaming.source.coordinator import SourceCoordinator
from totalorder.streaming.source.sampling.policy import OffsetSample
from totalorder.streaming.source.settings import SourceSettings

SETTINGS = make_settings(domain="d", topics=("a", "b"), checkpoint_dir="x")


class Domain:
    """Stands in for the metadata client, the sampler and the writer of cuts."""

    def __init__(self, partitions, folder, monkeypatch):
        self.sizes = {"d.control": 1, "a": 60_000, "b": partitions - 60_001, "d.slices": 1}
        self.reached, self.cuts, self.log, self.sample = np.zeros(partitions, np.int64), [], MemoryLog([]), None
        monkeypatch.setattr(coordinator, "MetadataClient", lambda *_, **__: self)
        monkeypatch.setattr(cut_publisher, "LogWriter", lambda *_: self)
        monkeypatch.setattr(slice_feed, "SharedLog", lambda *_, **__: self.log)
        monkeypatch.setattr(slice_feed, "OffsetSampler", self.sampler)
        monkeypatch.setattr(slice_feed, "TopicDiscovery", lambda *_: self)
        topics = [EventTopic(name=name, topic_id=f"{name}-id") for name in SETTINGS.topics]
        SourceMailbox(folder).give_record(
            DomainRecord.begin(SETTINGS, topics=topics, own_ids={"d.control": "d.control-id"})
        )
        self.settings = SourceSettings.of(SETTINGS, folder)

    def topics(self, names):
        return {name: TopicMetadata(f"{name}-id", (0,) * self.sizes[name]) for name in names}

    def earliest(self, asked):
        return np.zeros(len(asked), np.int64)

    def ends(self, asked):
        assert asked == [("d.slices", 0)]
        return np.array([len(self.log.values)])

    def sampler(self, *_, on_look, **__):
        self.on_look = on_look
        return self

    def watch(self, sources, *_):
        self.sources = sources

    def advance(self, indexes, counts):
        self.reached = self.reached.copy()
        self.reached[indexes] += counts
        self.sample = OffsetSample(sources=self.sources, ends=self.reached, began_s=0, ended_s=0, silent=frozenset())
        self.on_look(self.sample)

    def newest(self):
        return self.sample

    def figures(self):
        return SimpleNamespace(longest_period_ms=0, longest_ms=0, silent_partitions=0, processor_share=0)

    def send(self, value, headers):
        self.cuts.append((value, dict(headers)))

    is_growing, covered = False, frozenset()
    start = stop = close = await_acknowledged = expect = follow = lambda *_: None


def advances_in(plans):
    """Returns the slice, partition index and end offset of every advance, sorted."""
    ranges = [part for plan in plans for part in plan.ranges]
    indexes = [{"a": 1, "b": 60_001}[part.topic] + part.partition for part in ranges]
    numbers, ends = SliceEnds(b"".join(SliceEnds.of(part.slices).data for part in ranges)).table.T
    indexes = np.repeat(indexes, [len(part.slices) for part in ranges])
    return np.array((numbers, indexes, ends))[:, np.lexsort((indexes, numbers))]


@pytest.mark.long
def test_a_domain_at_the_limit_is_planned_published_and_replayed(tmp_path, monkeypatch):
    domain, rng, written = Domain(MAX_PLACES, str(tmp_path), monkeypatch), np.random.default_rng(0), []
    job, again, cuts = SourceCoordinator(domain.settings), None, CutsAssembler(domain="d")
    try:
        begin = job.beginning()
        assert job.end_after(begin, 10**7, 0.0) is begin
        for _ in range(200):
            indexes = np.sort(1 + rng.choice(MAX_PLACES - 1, 3_500, replace=False))
            domain.advance(indexes, rng.integers(1, 20, len(indexes)))
            written.append((indexes, domain.reached[indexes]))
        wait_until(lambda: job._feed.writer._log.ends.sum() == domain.reached.sum(), "the samples are in the log")
        sizes = []
        while written:
            end = job.end_after(begin, 10**7, 0.0)
            plans = job.plans(begin, end)
            taken, written = written[: len(end.times)], written[len(end.times) :]
            expected = np.hstack([(np.full(len(at), number), at, ends) for number, (at, ends) in enumerate(taken)])
            assert np.array_equal(advances_in(plans), expected)
            (cut,) = cuts.add(*domain.cuts[-1])
            assert np.array_equal((cut.slice_of, cut.source_index, cut.begin + cut.count), expected)
            assert len(domain.cuts[-1][0]) < 1_000_000
            sizes.append(len(cut.count))
            before, begin = begin, end
        assert (len(sizes), len(domain.cuts)) == (2, 2), "one cut for all advances would exceed a megabyte"
        assert sizes[0] > 400_000
        domain.log.values.clear()  # Spark's log alone must suffice.
        again = SourceCoordinator(domain.settings)
        logged = [BatchEnd.decode(json.loads(json.dumps(one.encode())), "the log") for one in (before, end)]
        assert again.plans(*logged) == plans
    finally:
        job.close()
        if again is not None:
            again.close()


def test_one_more_partition_is_refused(tmp_path, monkeypatch):
    job = SourceCoordinator(Domain(MAX_PLACES + 1, str(tmp_path), monkeypatch).settings)
    with pytest.raises(LimitExceeded, match="have 100,001, and the limit is 100,000"):
        job.beginning()
    job.close()
