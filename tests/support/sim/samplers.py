"""Samplers of the slice log on a SimKafka: the job's own, and rivals that race it with late and stale records."""

import random

import numpy as np

from totalorder.kafka.transport import Partition
from totalorder.streaming.source.sampling.division import SampleDivider
from totalorder.testing.kafka import SimKafka
from totalorder.testing.sampler import SimSampler

YEAR_MS = 365 * 86_400_000


class SimTimeClient:
    """Stands in for KafkaTimeClient on a SimKafka."""

    def __init__(self, kafka: SimKafka) -> None:
        self.kafka, self.offsets_at = kafka, kafka.offsets_at

    def timestamps(self, ranges):
        """Yield each range's records at once."""
        for index, (source, offsets) in enumerate(ranges):
            records = self.kafka.records(Partition.of(source), offsets.start, len(offsets))
            if rows := [(one.offset, one.timestamp_ms) for one in records if one.offset in offsets]:
                yield index, *np.array(rows, np.int64).T

    def release(self) -> None:
        """There is nothing to free."""


def new_sampler(kafka: SimKafka, topic: str, *, is_standby: bool = False, divides: bool = False) -> SimSampler:
    """Without `divides`, it writes backlogs, as release 0.6.0 does."""
    divide = SampleDivider(SimTimeClient(kafka)) if divides else None
    return SimSampler(kafka, topic, is_standby=is_standby, divide=divide)


def sample_as_standby(sequencer) -> None:
    """Take one offset sample for a stopped SimSequencer, as `totalorder sample` does."""
    kafka = sequencer.kafka
    if (sampler := sequencer.standby) is None:
        sampler = new_sampler(kafka, sequencer.names.slices, is_standby=True, divides=sequencer.divides)
        sequencer.standby = sampler
    sampler.catch_up()
    if (key := sampler.author.key(sampler.log)) is not None:
        sampler.append([key])
    author, log = sampler.author, sampler.log
    author.keep_up(log.time_ms, sequencer.time_ms)
    ends = [kafka.end(Partition.of(source)) for source in log.layout.sources]
    sampler.append(sampler.samples(log.layout.sources, ends, sequencer.time_ms))


class Rivals:
    """Standby samplers that never yield, with clocks up to a year wrong. Their records are late, repeated or lost."""

    def __init__(self, kafka: SimKafka, topic: str, rng: random.Random, *, divide: bool = False) -> None:
        self.kafka, self.topic, self.rng, self._divide = kafka, topic, rng, divide
        self._samplers: list[tuple[SimSampler, int]] = []
        self._in_flight: list[bytes] = []

    def move(self, clock_ms: int) -> None:
        """Start a sampler, let one sample, or let some of their records arrive."""
        rng = self.rng
        if not self._samplers or rng.random() < 0.05:
            wrong_ms = rng.choice([0, 0, 30, -YEAR_MS, YEAR_MS])
            started = new_sampler(self.kafka, self.topic, is_standby=True, divides=self._divide)
            self._samplers = [*self._samplers[-1:], (started, wrong_ms)]
        sampler, wrong_ms = rng.choice(self._samplers)
        if sampler.log.next_offset < self.kafka.begin(sampler.at):
            self._samplers.clear()  # Retention has overtaken it, so it starts again.
            return
        if rng.random() < 0.7:
            sampler.catch_up()
        self._in_flight += self._records(sampler, clock_ms + wrong_ms)
        while self._in_flight and rng.random() < 0.7:
            value = self._in_flight.pop(rng.randrange(len(self._in_flight)))
            for _ in range(rng.choice([0, 1, 1, 1, 1, 2])):
                self.kafka.append(sampler.at, value=value)
        if rng.random() < 0.03:
            self.kafka.append(sampler.at, value=rng.choice([None, b"", b"\x01\x01junk" * 4, rng.randbytes(29)]))

    def _records(self, sampler: SimSampler, clock_ms: int) -> list[bytes]:
        author, log = sampler.author, sampler.log
        if log.layout is None:
            return []
        author.keep_up(log.time_ms, clock_ms)
        # A sampler asks by name, so it may give a deleted topic the offsets of its successor.
        ends = [self.kafka.end(Partition(source.topic, source.partition)) for source in log.layout.sources]
        records = sampler.samples(log.layout.sources, ends, clock_ms)
        key = author.key(log)
        return [*([] if key is None else [key]), *(records or [author.heartbeat(clock_ms)])]
