"""No sample has an effect without its cause, through elections and new partitions, and every wait is bounded."""

from collections.abc import Iterator
from contextlib import contextmanager
from threading import Event
from uuid import UUID

import pytest
from fakes.brokers import LIST_OFFSETS, FakeBrokers
from structlog.testing import capture_logs
from typer.testing import CliRunner
from waiting import wait_until

from totalorder.cli.app import build_app
from totalorder.config import Settings
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming import standby
from totalorder.streaming.source.sampling.policy import MOMENT_S, OffsetSample
from totalorder.streaming.source.sampling.sampler import OffsetSampler
from totalorder.streaming.source.sampling.settings import SamplerSettings

IDS = {"c": UUID(int=1), "e": UUID(int=2)}
CAUSE, EFFECT = ("c", 0), ("e", 0)
SOURCES = [Source(topic, str(IDS[topic]), 0) for topic in IDS]
FOR_EVER_S = 3_600
pytestmark = pytest.mark.slow


@pytest.fixture
def brokers() -> Iterator[FakeBrokers]:
    """Broker 1 leads the causes, broker 0 the effects, and broker 2 nothing."""
    made = FakeBrokers(3)
    made.ids |= IDS
    made.leaders |= {CAUSE: 1, EFFECT: 0}
    made.ends |= {CAUSE: 1, EFFECT: 1}
    yield made
    made.close()


@contextmanager
def sampling(brokers: FakeBrokers, expected=None, **settings) -> Iterator[tuple[OffsetSampler, list[OffsetSample]]]:
    samples: list[OffsetSample] = []
    sampler = OffsetSampler(brokers.bootstrap_servers, {}, SamplerSettings(**settings), on_look=samples.append)
    sampler.watch(SOURCES)
    if expected is not None:
        sampler.expect(expected)
    sampler.start()
    try:
        wait_until(lambda: samples and not samples[-1].silent, "a complete sample")
        del samples[:-1]
        yield sampler, samples
        assert sampler.failure is None
    finally:
        sampler.stop()


def first_with_effect(samples: list[OffsetSample]) -> list[int]:
    wait_until(lambda: samples[-1].ends[1] == 2, "a sample with the effect")
    return next(sample.ends.tolist() for sample in samples if sample.ends[1] == 2)


def requests_follow(brokers: FakeBrokers) -> None:
    """Waits until the effects' leader has had several more requests."""
    seen = len(brokers.asked)
    wait_until(lambda: brokers.asked[seen:].count((0, LIST_OFFSETS)) >= 3, "more attempts")


def logged(logs, event: str) -> list:
    return [line for line in logs if line["event"] == event]


# --- elections --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("successor", [0, 2])
def test_an_election_ends_the_wait_for_a_frozen_leader(brokers: FakeBrokers, successor: int) -> None:
    with sampling(brokers, look_patience_ms=1000 * FOR_EVER_S) as (_, samples):
        brokers.freeze(1)
        brokers.unlisted.add(1)
        brokers.elect(CAUSE, successor, end=2)
        brokers.ends[EFFECT] = 2
        assert first_with_effect(samples) == [2, 2]


@pytest.mark.parametrize("fault", ["freeze", "kill"])
@pytest.mark.parametrize("successor", [0, 2])
def test_an_election_after_the_timeout_holds_the_next_sample(brokers: FakeBrokers, fault: str, successor: int) -> None:
    with sampling(brokers, look_patience_ms=700, broker_timeout_s=FOR_EVER_S) as (_, samples):
        brokers.replica_ends[2, *CAUSE] = 1
        getattr(brokers, fault)(1)
        wait_until(lambda: samples[-1].silent == {0}, "samples without the leader, since its replica has nothing new")
        brokers.elect(CAUSE, successor, end=2)
        brokers.ends[EFFECT] = 2
        assert first_with_effect(samples) == [2, 2]


def test_a_partition_without_replicas_holds_samples_when_its_leader_returns(brokers: FakeBrokers) -> None:
    with sampling(brokers, look_patience_ms=1_500) as (_, samples):
        brokers.kill(1)
        brokers.elect(CAUSE, -1)
        wait_until(lambda: samples[-1].silent == {0}, "samples without the partition")
        brokers.revive(1)
        brokers.elect(CAUSE, 1, end=2)
        brokers.ends[EFFECT] = 2
        assert first_with_effect(samples) == [2, 2]


def test_a_cause_from_the_leaders_last_moment_is_awaited_beyond_the_timeout(brokers: FakeBrokers) -> None:
    with capture_logs() as logs, sampling(brokers, look_patience_ms=1_000, broker_timeout_s=FOR_EVER_S) as (_, samples):
        brokers.freeze(1)
        brokers.ends[CAUSE] = brokers.replica_ends[2, *CAUSE] = 2
        brokers.ends[EFFECT] = 2
        wait_until(lambda: logged(logs, "waiting for a leader election") or samples[-1].silent, "the timeout")
        requests_follow(brokers)
        brokers.elect(CAUSE, 2)
        assert first_with_effect(samples) == [2, 2]
    assert logged(logs, "waiting for a leader election")[0]["partitions"] == "c[0]"


def test_the_wait_for_an_election_is_bounded(brokers: FakeBrokers) -> None:
    with sampling(brokers, look_patience_ms=300, broker_timeout_s=0.5) as (_, samples):
        brokers.freeze(1)
        brokers.ends[CAUSE] = brokers.replica_ends[0, *CAUSE] = 2
        brokers.ends[EFFECT] = 2
        assert first_with_effect(samples) == [1, 2]
        first = next(index for index, sample in enumerate(samples) if sample.silent)
        assert samples[first].ended_s - samples[first - 1].began_s >= 0.8


def test_a_sample_that_spans_a_suspension_is_repeated(brokers: FakeBrokers) -> None:
    """The causes' leader responds before the cause arrives, and the effects' leader after the effect."""
    with sampling(brokers, look_patience_ms=1000 * FOR_EVER_S) as (_, samples):
        wait_until(lambda: samples[-1].ended_s - samples[-1].began_s < MOMENT_S, "a fast sample")
        brokers.freeze(0)
        Event().wait(2 * MOMENT_S)
        brokers.ends |= {CAUSE: 2, EFFECT: 2}
        brokers.thaw(0)
        assert first_with_effect(samples) == [2, 2]


# --- new partitions ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("topic", "partition"), [("c", 1), ("named", 0)])
def test_a_new_partition_holds_samples_until_it_is_watched(brokers: FakeBrokers, topic: str, partition: int) -> None:
    with sampling(brokers, ["named"], broker_timeout_s=FOR_EVER_S) as (sampler, samples):
        assert not sampler.is_growing
        brokers.ids.setdefault(topic, UUID(int=3))
        brokers.ends[topic, partition] = 7
        brokers.leaders[topic, partition] = 2
        wait_until(lambda: sampler.is_growing, "the sampler has noticed it")
        brokers.ends[EFFECT] = 2
        requests_follow(brokers)
        assert topic in sampler.covered

        sampler.watch([*SOURCES, Source(topic, str(brokers.ids[topic]), partition)])
        assert first_with_effect(samples) == [1, 2, 7]
        assert not sampler.is_growing


@pytest.mark.parametrize(("topic", "partition"), [("c", 1), ("named", 0)])
def test_on_redpanda_a_new_partition_of_another_broker_holds_samples(
    brokers: FakeBrokers, topic: str, partition: int
) -> None:
    brokers.imitate_redpanda()
    with sampling(brokers, ["named"], broker_timeout_s=FOR_EVER_S) as (sampler, samples):
        brokers.ends[topic, partition] = 7
        brokers.leaders[topic, partition] = 2
        brokers.ids.setdefault(topic, UUID(int=3))
        brokers.ends[EFFECT] = 2
        requests_follow(brokers)
        assert samples[-1].ends.tolist() == [1, 1]
        assert sampler.is_growing

        sampler.watch([*SOURCES, Source(topic, str(brokers.ids[topic]), partition)])
        assert first_with_effect(samples) == [1, 2, 7]


def test_a_recreated_topic_holds_samples_while_its_predecessor_is_watched(brokers: FakeBrokers) -> None:
    with sampling(brokers, ["c", "e"], broker_timeout_s=FOR_EVER_S) as (sampler, samples):
        del brokers.ids["c"], brokers.leaders[CAUSE]
        wait_until(lambda: samples[-1].silent == {0}, "samples without the deleted topic")
        brokers.ids["c"], brokers.leaders[CAUSE] = UUID(int=3), 1
        brokers.ends[EFFECT] = 2
        wait_until(lambda: sampler.is_growing, "the sampler has noticed it")
        requests_follow(brokers)
        assert samples[-1].ends.tolist() == [1, 1]


@pytest.mark.parametrize("is_redpanda", [False, True])
def test_the_wait_for_a_new_partition_is_bounded_and_logged(brokers: FakeBrokers, is_redpanda: bool) -> None:
    if is_redpanda:
        brokers.imitate_redpanda()
    with (
        capture_logs() as logs,
        sampling(brokers, [], look_patience_ms=300, broker_timeout_s=0.1) as (sampler, samples),
    ):
        brokers.leaders["c", 1] = 0
        wait_until(lambda: logged(logs, "offset samples omit new partitions"), "the warning")
        brokers.ends[EFFECT] = 2
        assert first_with_effect(samples) == [1, 2]
        assert (sampler.is_growing, sampler.covered) == (False, {"e"})
    assert [line["partitions"] for line in logged(logs, "offset samples omit new partitions")] == ["c[1]"]


def test_an_expected_topic_that_may_not_be_described_holds_nothing(brokers: FakeBrokers) -> None:
    brokers.leaders["denied", 0], brokers.errors["denied", 0] = 0, 29
    brokers.leaders[CAUSE] = 0
    with sampling(brokers, ["denied"], broker_timeout_s=FOR_EVER_S) as (_, samples):
        brokers.ends[EFFECT] = 2
        assert first_with_effect(samples) == [1, 2]


# --- settings ---------------------------------------------------------------------------------------------------------


def test_a_standby_has_the_jobs_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    given = []
    monkeypatch.setattr(standby.StandbySampler, "run", lambda self, **_: given.append(self._settings))
    monkeypatch.setattr("totalorder.jobs.spark.process_io.listen", lambda _: None)
    monkeypatch.setattr("totalorder.jobs.spark.process_io.configure_logging", lambda _: None)
    for flags in ([], ["--sample-timeout-ms=7", "--broker-timeout-s=2"]):
        assert CliRunner().invoke(build_app(), ["sample", *flags]).exit_code == 0

    defaults = SamplerSettings.of(Settings(topics=("a",), checkpoint_dir="unused"))
    assert given == [defaults, SamplerSettings(look_patience_ms=7, broker_timeout_s=2)]
    assert defaults == SamplerSettings()
