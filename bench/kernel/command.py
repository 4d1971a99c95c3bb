"""`totalorder bench kernel`: stamps per second on one core, compiled and in plain Python, on the paper's workload.

Rates are per second of CPU time, with `min_subscriptions=2`, batches of 10,000 events and a keyframe every 1,024. Plain
Python checks every group member for every event, whereas the kernel walks a list of the topics that advanced most
recently. Group sizes exclude the topic itself.
"""

from collections.abc import Mapping

import numpy as np

from totalorder.bench.harness.outcome import Outcome, Request, Table, cell, progress
from totalorder.bench.harness.usage import median_of
from totalorder.bench.kernel.twin import PlainStamper
from totalorder.bench.workload import SHAPES, Ints, Workload, co_subscriptions, sequencing_groups
from totalorder.sequencer.kernel import Groups, Recency, stamp_run, warm
from totalorder.sequencer.state import EngineConfig

PAPER_STAMPS_PER_S = 4_000
"""Fig. 10: "more than 4k", with 5 servers."""
_TOPICS, _SIZE, _MIN_SUBSCRIPTIONS = 1_000, 10, 2
_KEYFRAME_EVERY = EngineConfig.keyframe_every
"""The job's default."""
_BATCH = 10_000
_REPEATS = 5


def run(request: Request) -> Outcome:
    """Measures CPU time for both shapes, as the median of several repetitions."""
    subscribers, events, twin_events = request.size.pick(
        smoke=(200, 2_000, 500), quick=(10_000, 200_000, 5_000), full=(10_000, 1_000_000, 20_000)
    )
    data, rows = {}, []
    for shape in SHAPES:
        progress(f"shape {shape}: {subscribers:,} subscribers, each with {_SIZE} of {_TOPICS:,} topics")
        workload = Workload(topics=_TOPICS, shape=shape)
        members = groups_of(workload.subscriptions(subscribers, _SIZE), _TOPICS, _MIN_SUBSCRIPTIONS)
        rate, plain_rate, entries = _measured(members, workload.events(events), twin_events)
        to_plain, to_paper = rate / plain_rate, rate / PAPER_STAMPS_PER_S
        group = float(np.mean([len(peers) for peers in members]))
        data[str(shape)] = {
            "stamps_per_s": round(rate),
            "ratio_to_twin": round(to_plain, 1),
            "ratio_to_paper": round(to_paper, 1),
            "mean_group": round(group, 1),
            "entries_per_event": round(entries, 2),
        }
        speeds = (cell(value, 0) for value in (rate, plain_rate, to_plain, to_paper))
        rows.append((str(shape), *speeds, cell(group, 1), cell(entries, 1)))
    columns = ("shape", "kernel", "Python", "kernel : Python", "kernel : paper", "group size", "entries")
    return Outcome(data=data, tables=[Table(title="Stamps per second on one core (m = 2)", columns=columns, rows=rows)])


def groups_of(subscriptions: Ints, topics: int, min_subscriptions: int) -> list[Ints]:
    """Returns, for each topic, the other topics of its sequencing group."""
    groups = sequencing_groups(co_subscriptions(subscriptions, topics), min_subscriptions)
    return [np.flatnonzero(row) for row in groups & ~np.eye(topics, dtype=bool)]


def _measured(members: list[Ints], events: Ints, twin_events: int) -> tuple[float, float, float]:
    """Returns the stamps per second of the kernel and of plain Python, and the entries per event."""
    groups = _as_groups(members)
    warm()
    progress(f"  compiled kernel, {len(events):,} events, {_REPEATS} times")
    entries, seconds = median_of(_REPEATS, lambda: _stamped(groups, events))
    progress(f"  plain Python, {twin_events:,} events, {_REPEATS} times")
    plain = events[:twin_events].tolist()
    by_topic = dict(enumerate(peers.tolist() for peers in members))
    _, twin_seconds = median_of(_REPEATS, lambda: _twin(by_topic, plain))
    return len(events) / seconds, twin_events / twin_seconds, entries / len(events)


def _stamped(groups: Groups, events: Ints) -> int:
    """Stamps the events in batches and returns the number of entries written."""
    clocks, last_g = np.zeros_like(groups.topic), np.zeros_like(groups.topic)
    recency, entries = Recency.of(last_g), 0
    for first in range(0, len(events), _BATCH):
        batch = events[first : first + _BATCH]
        entries += len(stamp_run(batch, groups, _KEYFRAME_EVERY, first, clocks, last_g, recency).entry_topic)
    return entries


def _twin(members: Mapping[int, list[int]], events: list[int]) -> int:
    none = [0] * len(members)
    twin = PlainStamper(members=members, every=_KEYFRAME_EVERY, clocks=none.copy(), last_g=none.copy())
    return sum(1 for _ in twin.stamp(events))


def _as_groups(members: list[Ints]) -> Groups:
    size = len(members)
    return Groups.of(
        np.arange(size, dtype=np.int64),
        rekey=np.zeros(size, dtype=np.bool_),
        members=members,
        forced=[members[0][:0]] * size,
        topics=size,
    )
