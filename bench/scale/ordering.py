"""Times the ordering layer alone: `engine.fold`, fed with recorded tallies, without Spark or Kafka."""

from statistics import median

import numpy as np

from totalorder.bench.harness.usage import timed
from totalorder.bench.scale.backlog import TOPIC, ScalePlan
from totalorder.bench.workload import topic_name
from totalorder.sequencer import engine
from totalorder.sequencer.batch import Batch, Row
from totalorder.sequencer.tally import Tally
from totalorder.sequencer.wire.control import Subscribe, encode_request
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source

PARTITIONS = (16, 10_000)
_WARM_UP, _CUTS = 4, 16


def events_per_s(plan: ScalePlan, partitions: int) -> float:
    """Returns the events of the paper's workload that one core orders in a second, by the median cut."""
    state = _subscribed(plan)
    size, times = plan.first_cut, []
    for counted in _tallies(plan, state, partitions):
        (state, effects, _), seconds = timed(lambda: engine.fold(state, counted, 0, {}))  # noqa: B023 (called at once)
        assert effects.events == size
        times.append(seconds)
    return size / median(times[_WARM_UP:])


def _subscribed(plan: ScalePlan) -> engine.State:
    state = engine.initial_state(engine.EngineConfig(domain="bench", identity="bench", topic_by="key"))
    rows = []
    for number, names in enumerate(plan.subscriptions("paper")):
        request = Subscribe(id=f"s{number}", generation=1, nonce="n", topics=tuple(names), lease_s=0, stamps_ends={})
        rows.append(Row(DomainTopics(domain="bench").control, 0, number, control=encode_request(request)))
    return engine.step(state, Batch.of(0, rows, by_slice=True), {})[0]


def _tallies(plan: ScalePlan, state: engine.State, partitions: int) -> list[Tally]:
    """Returns the tallies of consecutive cuts, whose events go to the partitions in rotation."""
    size, found = plan.first_cut, []
    zeros = np.zeros(size, dtype=np.int64)
    for cut, topics in enumerate(plan.workload.events((_WARM_UP + _CUTS) * size).reshape(-1, size)):
        offset, source = np.divmod(np.arange(cut * size, (cut + 1) * size), partitions)
        batch = Batch(
            time_ms=0,
            cut=cut + 2,
            topic_order=(),
            sources=tuple(Source(TOPIC, "", partition) for partition in range(partitions)),
            topics=tuple(map(topic_name, range(plan.topics))),
            source=source,
            offset=offset,
            timestamp_ms=zeros,
            topic=topics,
            crc=zeros,
            slice=zeros,
            control={},
            by_slice=True,
        )
        found.append(engine.tally_in(state, batch, None)[0])
    return found
