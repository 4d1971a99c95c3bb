"""Finds the truncated and corrupt offsets of event partitions. It only reads."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing

from totalorder.config import Settings
from totalorder.errors import BrokerUnavailable, SettingsError
from totalorder.jobs.reading.ranges import Range
from totalorder.jobs.reading.reader import DamagedRecords, RangeReader
from totalorder.kafka.kafka_python.probe import KafkaProbe
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.sequencer.wire.damage import Damage, intact_parts
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.sampling.policy import FALL_S, Mark
from totalorder.streaming.source.sampling.truncation_watch import TruncationWatch
from totalorder.streaming.source.settings import SourceSettings

_POLL_S, _REPORT_EVERY_S = 0.02, 5.0


def high_watermark(settings: Settings, source: Source) -> int:
    """Returns a partition's end offset, including open transactions."""
    at = NamedPartition(source.topic, source.partition)
    probe = KafkaProbe(settings.bootstrap_servers, settings.kafka, settings.broker_timeout_s)
    with closing(probe), probe.session():
        return probe.ends([at], committed=False)[at]


def validated(settings: Settings, marks: Mapping[Source, Mark]) -> TruncationWatch:
    """Returns a closed watch that has compared the marks with the partitions' leaders. Raises BrokerUnavailable."""
    sources = sorted(marks)
    timeout_s = settings.broker_timeout_s + 5 * FALL_S
    with closing(TruncationWatch(settings.bootstrap_servers, settings.kafka, marks)) as watch:
        started_s = time.monotonic()
        while not watch.poll(sources):
            if time.monotonic() > started_s + timeout_s:
                raise BrokerUnavailable(
                    f"Some partitions' leaders did not confirm their end offsets within {timeout_s:g} s",
                    remedy="Make sure that every partition has a leader, and run this command again",
                )
            time.sleep(_POLL_S)
    return watch


def truncation(source: Source, first_lost: int | None, *, start: int, stamped: int, sampled: int) -> Damage:
    """Returns the offsets to abandon after a truncation: all that were ever sampled, from the first lost one on.

    They include at least one without a stamp, because only that gives a loss notice to subscribers that are up to date.
    """
    if first_lost is None:
        raise SettingsError(
            f"Cannot determine where {source.topic}[{source.partition}] was truncated: no saved leader epoch shows it",
            remedy=f"Find the first lost offset in the broker's log, and repair `{source.topic} --partition "
            f"{source.partition} --truncated-at OFFSET`. If in doubt, give a lower offset",
        )
    return Damage(source, max(first_lost, start), max(stamped + 1, sampled), "truncated")


def corruption(
    settings: Settings, source: Source, offsets: range, known: Sequence[Damage], say: Callable[[str], None]
) -> list[Damage]:
    """Reads the offsets, except for known damage, and returns the ranges that cannot be decoded."""
    found: list[Damage] = []

    def note(error: DamagedRecords) -> None:
        begin = found.pop().begin if found and found[-1].end == error.offsets.start else error.offsets.start
        found.append(Damage(source, begin, error.offsets.stop, "corrupt"))

    skipped = [(damage.begin, damage.end) for damage in known if damage.source == source]
    reader = RangeReader(settings.bootstrap_servers, settings.kafka, timeout_s=settings.broker_timeout_s)
    reported_s = time.monotonic()
    try:
        for begin, end in intact_parts((offsets.start, offsets.stop), skipped):
            wanted = Range(**source._asdict(), begin=begin, end=end, slices=())
            plan = SourceSettings.of(settings, "").plan(cut=0, topic_order=(), ranges=[wanted])
            for _, block in reader.read(plan, on_damage=note):
                if time.monotonic() > reported_s + _REPORT_EVERY_S:
                    reported_s = time.monotonic()
                    say(f"Reading {source.topic}[{source.partition}]: offset {block.first_offset} of {offsets.stop}")
    except BrokerUnavailable as error:
        remedy = f"{error.remedy}. If the broker itself cannot read these offsets, name them with --corrupt"
        raise BrokerUnavailable(error.what, remedy=remedy) from error
    finally:
        reader.close()
    return found
