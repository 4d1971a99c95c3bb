"""How `totalorder bench shards` compares stamps and summarises its runs."""

from dataclasses import replace

import pytest
from builders.engine_input import configs, run as run_engine

from totalorder.bench.harness.stamps import Stamps, combined
from totalorder.bench.shards.command import ShardRun, summary, table
from totalorder.errors import Error
from totalorder.sequencer.batch import Row
from totalorder.sequencer.wire.control import Subscribe, encode_request
from totalorder.sequencer.wire.names import DomainTopics


def stamps_of(shards: int, topics: str = "abcdefab") -> Stamps:
    """Returns the engine's stamps for two batches: a subscription to all topics, then one event per `topics` item."""
    names = tuple(sorted(set(topics)))
    request = Subscribe(id="s", generation=1, nonce="n", topics=names, lease_s=0, stamps_ends={})
    control = Row(DomainTopics(domain="d").control, 0, 0, control=encode_request(request))
    events = [Row("k", 0, offset, timestamp_ms=offset, topic=name) for offset, name in enumerate(topics)]
    _, effects = run_engine([[control, *events[:3]], events[3:]], configs(shards=shards))
    return combined([batch for effect in effects for batch in effect.stamps])


def test_stamps_are_equal_however_many_shards_made_them() -> None:
    one, two = stamps_of(1), stamps_of(2)
    assert len(one.g) == 8
    assert len(one.entry_g) > 0
    assert one.equals(two)


@pytest.mark.parametrize("column", ["g", "n", "topic", "source", "offset", "entry_g", "entry_topic", "entry_n"])
def test_one_other_number_makes_stamps_unequal(column: str) -> None:
    one = stamps_of(1)
    changed = getattr(one, column).copy()
    changed[-1] += 1
    assert not one.equals(replace(one, **{column: changed}))


def test_another_name_makes_stamps_unequal() -> None:
    one = stamps_of(1)
    assert not one.equals(replace(one, topics=("x", *one.topics[1:])))


def test_speedups_are_over_one_shard() -> None:
    stamps = stamps_of(1)
    data = summary({k: ShardRun(events_per_s=1_000.0 * k, stamps=stamps) for k in (1, 2, 4)})
    assert data["identical"] is True
    assert data["events"] == 8
    assert data["shards"]["4"]["speedup"] == pytest.approx(4)
    assert table(data).rows[-1] == ("4", "4,000", "4.00")


def test_other_timestamps_are_an_error() -> None:
    one, other = stamps_of(1), stamps_of(1, "abcdefaa")
    with pytest.raises(Error, match="Stamps differ between shard counts: 2 and 1"):
        summary({1: ShardRun(events_per_s=1.0, stamps=one), 2: ShardRun(events_per_s=1.0, stamps=other)})
