"""Measures the CPU time per advance, one partition growing in one offset sample, without a broker or Spark."""

import json
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from totalorder.errors import Error
from totalorder.kafka.block import RecordBlock
from totalorder.kafka.transport import Record
from totalorder.sequencer.slice_author import Sample, SliceAuthor
from totalorder.sequencer.wire.cuts import Cut, CutEncoder
from totalorder.sequencer.wire.slices.log import SliceLog
from totalorder.sequencer.wire.slices.records import Ints, Layout
from totalorder.sequencer.wire.stamps import KafkaTopic
from totalorder.streaming.checkpoint.offset_log import BatchEnd, advances_of, slices_of
from totalorder.streaming.source.planner import plan
from totalorder.streaming.source.slice_queue import SliceQueue
from totalorder.subscriber.live.ordering.machine import LiveMachine

PARTITIONS = (10_000, 100_000)
LIMITS = (100_000, 1_000_000)
"""The smallest and the largest default limit of a batch."""
_TOPIC_PARTITIONS, _ADVANCING_SHARE = 100, 10


class _Trial:
    """A domain in which a random tenth of the partitions gets one event in each sample. The reader's topic is idle."""

    def __init__(self, partitions: int) -> None:
        sizes = {"d.control": 1, "own": _TOPIC_PARTITIONS - 1}
        sizes |= {f"t{number}": _TOPIC_PARTITIONS for number in range(1, partitions // _TOPIC_PARTITIONS)}
        topics = tuple((KafkaTopic(name, f"{name}-id"), size) for name, size in sizes.items())
        self.layout = Layout(topics=topics, backlog_above=LIMITS[0], heartbeat_ms=200, incarnation=1)
        self.zeros, self.each = np.zeros(partitions, np.int64), partitions // _ADVANCING_SHARE
        self.values: list[bytes] = []
        self.cpu_ns = Counter[str]()

    @contextmanager
    def timed(self, stage: str) -> Iterator[None]:
        began_ns = time.process_time_ns()
        yield
        self.cpu_ns[stage] += time.process_time_ns() - began_ns

    def write(self, samples: int) -> None:
        author, log, ends, rng = SliceAuthor(), SliceLog(), self.zeros.copy(), np.random.default_rng(0)
        author.want(self.layout, self.zeros)
        for number in range(samples + 1):  # The first round writes the key record.
            ends[_TOPIC_PARTITIONS + rng.choice(len(ends) - _TOPIC_PARTITIONS, self.each, replace=False)] += number > 0
            with self.timed("writer" if number else "start"):
                key, sample = author.key(log), Sample(self.layout.sources, ends, 5 * number)
                for value in ([key] if key else []) + author.samples(log, [sample]):
                    log.add(len(self.values), value)
                    self.values.append(value)

    def read(self) -> int:
        machine = LiveMachine(domain="d", subscriber_id=None, orders=True, max_buffered=1_000)
        machine.queue.begin_domain()
        machine.select("own".__eq__)
        for offset, value in enumerate(self.values):
            block = RecordBlock.of([Record("d.slices", 0, offset, None, value, (), 0)])
            with self.timed("reader" if offset else "start"):
                machine.log_records(block)
        return machine.queue.offsets

    def offsets_at(self, indexes: Sequence[int], time_ms: int) -> Ints:
        raise AssertionError(f"no slice is a backlog, but {len(indexes)} partitions are searched for {time_ms}")

    def timestamps(self, ranges: Mapping[int, range]) -> list[tuple[int, Ints, Ints]]:
        raise AssertionError(f"no slice is a backlog, but {len(ranges)} partitions are scanned")

    def plan(self, limit: int) -> int:
        shape = {number: size for number, (_, size) in enumerate(self.layout.topics)}
        begin = BatchEnd(cut=0, ends={number: (0,) * size for number, size in shape.items()})
        queue, records, encoder = (
            SliceQueue(shape, self.layout.sources, self.zeros),
            enumerate(self.values),
            CutEncoder(),
        )
        queue.expect(limit)
        queue.add(*next(records))
        self.cpu_ns["planner"] = self.cpu_ns["ranges"] = 0
        while True:
            with self.timed("planner"):
                queue.take(begin.flat)
                while not queue.is_full and (record := next(records, None)):
                    queue.add(*record)
                if (end := plan(begin, queue.pending(), limit=limit, times=self, now_ms=0).end) is begin:
                    return int(end.flat.sum())
                json.dumps(end.encode())
                columns, sources = advances_of(begin, end, {})._asdict(), self.layout.sources
                encoder.encode(Cut(domain="d", incarnation=1, cut=end.cut, sources=sources, times=end.times, **columns))
            with self.timed("ranges"):
                slices_of(begin, end, {})
            begin = end


def measure(partitions: int, advances: int) -> Iterator[dict[str, Any]]:
    """Yields the microseconds per advance of each stage, for each limit of a batch."""
    trial = _Trial(partitions)
    trial.write(samples := advances // trial.each)
    total, read = samples * trial.each, trial.read()
    for limit in LIMITS:
        if not (planned := trial.plan(limit)) == read == total:
            raise Error(f"Advances missing or repeated: {total} were written, {read} read and {planned} planned")
        costs = {f"{name}_us": trial.cpu_ns[name] / 1_000 / total for name in ("writer", "planner", "ranges", "reader")}
        yield {"partitions": partitions, "batch_limit": limit} | costs
