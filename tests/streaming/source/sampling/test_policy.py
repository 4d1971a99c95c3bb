"""Tests the pure sampling rules (routing, completeness and intervals), partly against a simple reference."""

import math
import random
from uuid import UUID

import numpy as np
import pytest
from hypothesis import given, strategies as st

from totalorder.errors import Error, StateError
from totalorder.kafka.connection.protocol import Address, Cluster, EpochEnd, Offsets, TopicMetadata
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.sampling.interval import (
    BUSY_SHARE,
    IDLE_S,
    IDLE_SHARE,
    IDLE_WALL_SHARE,
    QUIET_S,
    WALL_SHARE,
    Minute,
    SampleInterval,
)
from totalorder.streaming.source.sampling.policy import FALL_S, MOMENT_S, Ends, Mark, OffsetSample, routes

SEEDS = st.integers(0, 1 << 32)
TIMEOUT_S = 1.0
LEADERS = {1: Address("a", 1), 2: Address("b", 2)}


def sources(count: int, name: str = "orders") -> list[Source]:
    return [Source(name, str(UUID(int=1)), partition) for partition in range(count)]


def told(ends: list[int], errors: list[int] | None = None, epochs: list[int] | None = None) -> Offsets:
    count = len(ends)
    return Offsets(
        offset=np.array(ends, np.int64),
        error=np.array(errors or [0] * count, np.int64),
        epoch=np.array(epochs or [0] * count, np.int64),
        throttle_ms=0,
    )


def looked(ends: Ends, now_s: float, *answers: tuple[list[int], Offsets]) -> OffsetSample | None:
    ends.begin(now_s)
    for places, offsets in answers:
        ends.take(np.array(places, np.int64), offsets)
    return ends.judge(now_s + 0.001)


# --- routing ----------------------------------------------------------------------------------------------------------


def test_partitions_go_to_their_leaders() -> None:
    cluster = Cluster(
        brokers=LEADERS,
        topics={
            "orders": TopicMetadata(str(UUID(int=1)), (1, 2, 1, -1, 9)),
            "other": TopicMetadata(str(UUID(int=2)), (2,)),
        },
        errors={"torn": 5},
    )
    asked = [*sources(6), *sources(1, "other"), *sources(1, "absent"), *sources(1, "torn")]
    found = routes(asked, cluster)
    # 3 has no leader, 4 an unknown one. 5 is not known yet, 6 has another id, 7 is missing, and 8 has an error.
    assert found.led == {LEADERS[1]: [0, 2], LEADERS[2]: [1]}
    assert found.gone == [6, 7]


@given(SEEDS)
def test_each_partition_is_requested_from_at_most_one_broker(seed: int) -> None:
    chance = random.Random(seed)
    topics = {
        f"t{number}": TopicMetadata(
            str(UUID(int=chance.randrange(2))), tuple(chance.choices([1, 2, 3, -1], k=1 + number))
        )
        for number in range(4)
    }
    asked = [
        Source(f"t{chance.randrange(5)}", str(UUID(int=chance.randrange(2))), chance.randrange(6)) for _ in range(20)
    ]
    found = routes(asked, Cluster(brokers=LEADERS, topics=topics, errors={}))
    for place, (name, topic_id, partition) in enumerate(asked):
        topic = topics.get(name)
        is_there = topic is not None and topic.topic_id == topic_id
        assert (place in found.gone) == (not is_there)
        leader = topic.leaders[partition] if topic is not None and partition < len(topic.leaders) else -1
        leading = [address for address, places in found.led.items() if place in places]
        assert leading == ([LEADERS[leader]] if is_there and leader in LEADERS else [])


# --- complete samples -------------------------------------------------------------------------------------------------


def test_unchanged_sample_reuses_the_end_offsets_array() -> None:
    ends = Ends(timeout_s=TIMEOUT_S)
    ends.watch(sources(2))
    places, answer = np.array([0, 1]), told([5, 6])
    seen = []
    for now_s, offsets in ((1, answer), (2, answer), (3, told([5, 6])), (4, told([5, 7])), (5, answer)):
        ends.begin(now_s)
        ends.take(places, offsets)
        look = ends.judge(now_s)
        seen.append(None if look is None else look.ends)
    assert seen[0] is not None
    assert seen[0].tolist() == [5, 6]
    assert seen[0] is seen[1] is seen[2]
    assert seen[3] is not None
    assert seen[3].tolist() == [5, 7]
    assert seen[4] is None  # The end offset fell from 7 to 6.
    with pytest.raises(ValueError, match="read-only"):
        seen[0][0] = 1


def test_changing_the_sources_keeps_known_end_offsets() -> None:
    ends = Ends(timeout_s=0.0)
    one, two, three = sources(3)
    ends.watch([one, two], [4, -1])
    look = looked(ends, 1.0)
    assert look is not None
    assert look.ends.tolist() == [4, -1]
    assert look.silent == {0, 1}
    look = looked(ends, 2.0, ([0, 1], told([5, 6])))
    assert look is not None
    assert look.ends.tolist() == [5, 6]
    assert not look.silent
    ends.watch([three, two, one], [1, 7, 2])
    look = looked(ends, 3.0)
    assert look is not None
    assert look.ends.tolist() == [1, 7, 5]
    assert look.sources == (three, two, one)


def test_unresponsive_broker_gets_a_short_wait_until_it_responds_quickly_again() -> None:
    ends = Ends(timeout_s=TIMEOUT_S)
    ends.watch(sources(2))
    places = np.array([1])
    ends.begin(10.0)
    assert ends.waits_until_s(places, 0.001) == 10.0 + TIMEOUT_S
    ends.take(np.array([0]), told([1]))
    assert ends.judge(10.0 + TIMEOUT_S / 2) is None
    ends.begin(10.6)
    assert ends.waits_until_s(places, 0.001) == 10.0 + TIMEOUT_S
    ends.take(np.array([0]), told([2]))
    look = ends.judge(10.0 + TIMEOUT_S)
    assert look is not None
    assert look.silent == {1}
    ends.begin(12.0)
    assert ends.waits_until_s(places, math.inf) == 12.0 + MOMENT_S
    assert ends.waits_until_s(places, TIMEOUT_S * 1.01) == 12.0 + MOMENT_S
    assert ends.waits_until_s(places, TIMEOUT_S / 2) == 12.0 + TIMEOUT_S


def test_deleted_partitions_do_not_delay_a_sample() -> None:
    ends = Ends(timeout_s=TIMEOUT_S)
    ends.watch(sources(2))
    ends.confirm([1], 0.0)
    look = looked(ends, 1.0, ([0], told([3])))
    assert look is not None
    assert look.silent == {1}
    ends.confirm([], 2.0)  # One broker did not know about the topic yet.
    assert looked(ends, 1.0 + TIMEOUT_S / 2, ([0], told([3]))) is None


def test_lower_end_offset_is_an_error_only_if_it_persists_with_the_same_topic_id() -> None:
    ends = Ends(timeout_s=TIMEOUT_S)
    ends.watch(sources(1))
    assert looked(ends, 1.0, ([0], told([5]))) is not None
    assert looked(ends, 2.0, ([0], told([4]))) is None
    ends.confirm([], 2.0 + FALL_S - 0.1)
    ends.confirm([0], 2.0 + FALL_S)
    assert looked(ends, 3.0, ([0], told([5]))) is not None  # The end offset has risen again.
    ends.confirm([], 9.0)
    looked(ends, 10.0, ([0], told([4])))
    looked(ends, 11.0, ([0], told([3])))
    with pytest.raises(StateError, match=r"truncated: .* ends before offset 5,"):
        ends.confirm([], 10.0 + FALL_S)


def test_stale_leader_responses_and_errors_do_not_count_as_truncation() -> None:
    ends = Ends(timeout_s=TIMEOUT_S)
    ends.watch(sources(2))
    assert looked(ends, 1.0, ([0, 1], told([5, 5], epochs=[7, 7]))) is not None
    for now_s in (2.0, 4.0, 6.0):
        look = looked(ends, now_s, ([0, 1], told([4, -1], [0, 6], [6, -1])))
        assert look is None or look.silent == {0, 1}
        ends.confirm([], now_s + FALL_S)
    look = looked(ends, 7.0, ([0, 1], told([6, 6], epochs=[7, -1])))
    assert look is not None
    assert not look.silent
    look = looked(ends, 7.0 + TIMEOUT_S, ([0, 1], told([6, 7], epochs=[7, 6])))
    assert look is None  # A response without an epoch has not lowered the known epoch.


def test_only_permanent_error_codes_raise() -> None:
    ends = Ends(timeout_s=TIMEOUT_S)
    ends.watch(sources(2))
    for code in (3, 5, 6, 74, 78):
        assert looked(ends, 1.0, ([0, 1], told([0, -1], [0, code]))) is None
    with pytest.raises(Error, match="TopicAuthorizationFailed"):
        looked(ends, 1.0, ([0, 1], told([0, -1], [0, 29])))


@given(SEEDS)
def test_samples_match_the_reference(seed: int) -> None:
    """Runs attempts with responses, errors, falling offsets, stale leaders and timeouts against a simple model."""
    chance = random.Random(seed)
    count = chance.randrange(1, 7)
    cut = chance.randrange(count + 1)
    groups = [group for group in (list(range(cut)), list(range(cut, count))) if group]
    places = [np.array(group) for group in groups]
    ends = Ends(timeout_s=TIMEOUT_S)
    ends.watch(sources(count))
    known, epochs, since = [-1] * count, [-1] * count, [None] * count  # type: list[int], list[int], list[float | None]
    repeated: dict[int, Offsets] = {}
    now_s = 0.0
    for _ in range(40):
        now_s += chance.choice([0.1, 0.1, 0.6])
        ends.begin(now_s)
        good: dict[int, tuple[int, int]] = {}
        for number, group in enumerate(groups):
            if chance.random() < 0.2:
                continue
            if number in repeated and chance.random() < 0.4:
                offsets = repeated[number]
            else:
                offsets = told(
                    [known[place] + chance.choice([0, 0, 1, 1, 1, 3, -1]) for place in group],
                    [chance.choice([0] * 9 + [6]) for _ in group],
                    [epochs[place] + chance.choice([0] * 8 + [1, -1]) for place in group],
                )
            repeated[number] = offsets
            ends.take(places[number], offsets)
            rows = zip(group, offsets.offset.tolist(), offsets.error.tolist(), offsets.epoch.tolist(), strict=True)
            for place, end, error, epoch in rows:
                if epoch > epochs[place] >= 0 and known[place] > 0:
                    continue  # The new leader must be validated first.
                if not error and end >= max(0, known[place]) and (epoch < 0 or epoch >= epochs[place]):
                    good[place] = (end, max(epoch, epochs[place]))
            for doubt in ends.take_doubts(places[number]):
                assert doubt.current > doubt.epoch == epochs[doubt.source_index]
                if doubt.source_index not in good and chance.random() < 0.5:
                    ends.validate(doubt, EpochEnd(0, doubt.epoch, known[doubt.source_index]))
                    epochs[doubt.source_index] = doubt.current
        look = ends.judge(now_s)
        for place in range(count):
            if place in good:
                since[place] = None
            elif since[place] is None:
                since[place] = now_s
        held = [start is not None and now_s < start + TIMEOUT_S for start in since]
        assert (look is None) == any(held)
        if look is not None:
            for place, (end, epoch) in good.items():
                known[place], epochs[place] = end, epoch
            assert look.ends.tolist() == known
            assert look.silent == set(range(count)) - good.keys()


# --- leader epochs ----------------------------------------------------------------------------------------------------

ONLY = np.array([0])


def sampled(ends: Ends, now_s: float, log: list[int], epoch: int) -> bool:
    """Samples a leader whose log has these epochs at its offsets. Returns whether its end offset was accepted."""
    for _ in range(2):
        look = looked(ends, now_s, ([0], told([len(log)], epochs=[epoch])))
        for doubt in ends.take_doubts(ONLY):
            kept = [each for each in log if each <= doubt.epoch]
            ends.validate(doubt, EpochEnd(0, max(kept, default=doubt.epoch), len(kept)))
    return look is not None and not look.silent


@given(SEEDS)
def test_a_new_leader_is_accepted_exactly_if_it_has_the_sampled_records(seed: int) -> None:
    """Three replicas copy the leader's log at random times, and any of them may be elected."""
    chance, ends = random.Random(seed), Ends(timeout_s=TIMEOUT_S)
    ends.watch(sources(1))
    replicas, seen = [[0], [0], [0]], []
    for epoch in range(12):
        leader = replicas[chance.randrange(3)] if epoch else replicas[0]
        leader += [epoch] * chance.randrange(4)
        is_whole = leader[: len(seen)] == seen
        assert sampled(ends, epoch, leader, epoch) == is_whole
        if not is_whole:
            with pytest.raises(StateError, match="Partition was truncated"):
                ends.confirm([], epoch + FALL_S)
            return
        ends.confirm([], epoch + FALL_S)
        seen = list(leader)
        for replica in replicas:
            if chance.random() < 0.8:
                replica[:] = seen


def test_records_that_a_returning_leader_never_shared_are_no_substitute() -> None:
    ends = Ends(timeout_s=TIMEOUT_S)
    ends.watch(sources(1))
    assert sampled(ends, 1.0, [1] * 60, 1)
    assert sampled(ends, 2.0, [1] * 60 + [2] * 30, 2)
    assert not sampled(ends, 3.0, [1] * 100, 3)
    with pytest.raises(StateError, match="lost offsets 60 to 89"):
        ends.confirm([], 3.0 + FALL_S)


def test_a_mark_of_an_earlier_run_is_validated() -> None:
    ends = Ends(timeout_s=TIMEOUT_S)
    ends.watch(sources(1), marks={sources(1)[0]: Mark(100, 0)})
    assert not sampled(ends, 1.0, [0] * 60 + [1] * 70, 1)
    ends.confirm([0], 1.0 + FALL_S)  # A topic that was recreated is another matter.
    with pytest.raises(StateError, match="lost offsets 60 to 99"):
        ends.confirm([], 1.0 + FALL_S)


def test_an_end_from_another_process_is_not_attributed_to_our_epoch() -> None:
    ends = Ends(timeout_s=TIMEOUT_S)
    ends.watch(sources(1))
    assert sampled(ends, 1.0, [0] * 60, 0)
    ends.watch(sources(1), [90])
    assert sampled(ends, 2.0, [0] * 60 + [1] * 70, 1)


def test_a_validation_that_fails_is_repeated_and_one_that_is_refused_is_an_error() -> None:
    ends = Ends(timeout_s=TIMEOUT_S)
    ends.watch(sources(1), marks={sources(1)[0]: Mark(5, 0)})
    assert looked(ends, 1.0, ([0], told([6], epochs=[1]))) is None
    (doubt,) = ends.take_doubts(ONLY)
    ends.validate(doubt, EpochEnd(74, -1, -1))
    assert looked(ends, 1.1, ([0], told([6], epochs=[1]))) is None
    assert ends.take_doubts(ONLY) == [doubt]
    with pytest.raises(Error, match="TopicAuthorizationFailed"):
        ends.validate(doubt, EpochEnd(29, -1, -1))


# --- intervals --------------------------------------------------------------------------------------------------------


def test_interval_is_minimal_while_records_arrive_and_grows_when_idle() -> None:
    pace = SampleInterval(0.005)
    now_s = 100.0
    assert pace.after(now_s, moved=True, cost_s=1e-4, took_s=1e-3) == 0.005
    assert pace.after(now_s + QUIET_S / 2, moved=False, cost_s=1e-4, took_s=1e-3) == 0.005
    periods = [pace.after(now_s + QUIET_S + step, moved=False, cost_s=1e-4, took_s=1e-3) for step in range(30)]
    assert periods == sorted(periods)
    assert periods[0] > 0.005
    assert periods[-1] == IDLE_S
    assert pace.after(now_s + 60, moved=True, cost_s=1e-4, took_s=1e-3) == 0.005


@pytest.mark.parametrize("moved", [True, False])
@pytest.mark.parametrize("cost_s", [1e-5, 1e-4, 1e-3, 1e-2])
def test_sampling_stays_within_its_cpu_and_wall_time_shares(moved: bool, cost_s: float) -> None:
    pace, now_s = SampleInterval(0.005), 100.0
    for _ in range(300):
        now_s += pace.after(now_s, moved=moved, cost_s=cost_s, took_s=2 * cost_s)
    share, under_way = cost_s / pace.period_s, 2 * cost_s / pace.period_s
    assert share <= (BUSY_SHARE if moved else IDLE_SHARE) * 1.01
    assert under_way <= (WALL_SHARE if moved else IDLE_WALL_SHARE) * 1.01
    assert pace.period_s >= 0.005


def test_interval_follows_the_sample_duration_and_ignores_slow_outliers() -> None:
    pace = SampleInterval(0.005)
    for number in range(100):
        pace.after(float(number), moved=True, cost_s=1e-5, took_s=0.5 if number % 7 else 0.004)
    assert 0.004 / WALL_SHARE <= pace.period_s <= 0.0055 / WALL_SHARE
    for number in range(100, 300):
        pace.after(float(number), moved=True, cost_s=1e-5, took_s=0.010)
    assert pace.period_s == pytest.approx(0.010 / WALL_SHARE)


def test_figures_are_of_the_last_minute() -> None:
    minute = Minute()
    assert minute.figures(0.0).looks == 0
    minute.add_sample(100.0, 100.2, 0)
    assert minute.add_sample(103.0, 103.1, 2) == 3.0
    minute.add_cost(103.1, 0.5)
    figures = minute.figures(104.0)
    assert (figures.looks, figures.silent_looks, figures.silent_partitions) == (2, 1, 2)
    assert figures.longest_period_ms == pytest.approx(3000)
    assert figures.longest_ms == pytest.approx(200)
    assert figures.processor_share == pytest.approx(0.5 / 4)
    assert minute.figures(110.0).longest_period_ms == pytest.approx(7000)  # There has been no sample since.
    for second in range(104, 200):
        minute.add_sample(float(second), second + 0.01, 0)
    figures = minute.figures(199.5)
    assert figures.longest_period_ms == pytest.approx(1000)
    assert figures.longest_ms == pytest.approx(10)
    assert (figures.looks, figures.silent_looks, figures.silent_partitions) == (98, 1, 0)


def test_a_long_idle_interval_applies_only_while_nothing_arrives() -> None:
    pace, now_s = SampleInterval(0.005, 1.0), 100.0
    pace.after(now_s, moved=True, cost_s=1e-4, took_s=1e-3)
    while now_s < 108:
        now_s += pace.after(now_s, moved=False, cost_s=1e-4, took_s=1e-3)
    assert pace.period_s == pace.requested_s == 1.0
    assert pace.after(now_s, moved=True, cost_s=1e-4, took_s=1e-3) == pace.requested_s == 0.005


def test_an_interval_that_slow_brokers_cause_does_not_count_as_requested() -> None:
    pace = SampleInterval(0.005)
    assert pace.after(100.0, moved=True, cost_s=1e-4, took_s=0.2) > 0.5
    assert pace.requested_s == IDLE_S


def test_a_sample_that_waited_for_a_silent_broker_does_not_change_the_interval() -> None:
    pace = SampleInterval(0.005)
    assert pace.after(1.0, moved=True, cost_s=1e-4, took_s=1e-3) == 0.005
    assert pace.after(1.1, moved=True, cost_s=1e-4, took_s=None) == 0.005
    assert pace.after(1.2, moved=True, cost_s=1e-4, took_s=0.5) == 0.005
