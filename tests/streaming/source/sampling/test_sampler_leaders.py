"""Tests sampling with several leaders: routing, an unreachable leader, and leadership that moves."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from threading import Event
from typing import Any
from uuid import UUID

import pytest
from fakes.brokers import API_VERSIONS, EPOCH_END, LIST_OFFSETS, METADATA, FakeBrokers
from structlog.testing import capture_logs
from waiting import wait_until

from totalorder.errors import EnvironmentProblem, Error, StateError
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.sampling.policy import MOMENT_S, OffsetSample
from totalorder.streaming.source.sampling.sampler import OffsetSampler
from totalorder.streaming.source.sampling.settings import SamplerSettings

ID = UUID(int=5)
PATIENCE_MS = 300
SOURCES = [Source("orders", str(ID), partition) for partition in range(4)]


@pytest.fixture
def brokers() -> Iterator[FakeBrokers]:
    """Two brokers. One leads the even partitions of `orders`, and the other leads the odd ones."""
    made = FakeBrokers(2)
    made.ids["orders"] = ID
    for source in SOURCES:
        made.leaders["orders", source.partition] = source.partition % 2
    yield made
    made.close()


@contextmanager
def looking(brokers: FakeBrokers, **settings: Any) -> Iterator[tuple[OffsetSampler, list[OffsetSample]]]:
    looks: list[OffsetSample] = []
    options: dict[str, Any] = {"look_patience_ms": PATIENCE_MS} | settings
    kafka = options.pop("kafka", {})
    looker = OffsetSampler(brokers.bootstrap_servers, kafka, SamplerSettings(**options), on_look=looks.append)
    looker.watch(SOURCES)
    looker.start()
    try:
        yield looker, looks
    finally:
        looker.stop()
        assert not looker._thread.is_alive()


def comes(looks: list[OffsetSample], ends: list[int], silent: set[int] | None = None) -> None:
    def is_so() -> bool:
        return bool(looks) and looks[-1].ends.tolist() == ends and looks[-1].silent == (silent or set())

    wait_until(is_so, f"a look with ends {ends}, without {silent}")


def advance(brokers: FakeBrokers, *ends: int) -> None:
    for partition, end in enumerate(ends):
        brokers.ends["orders", partition] = end


def test_each_leader_is_sampled_for_its_own_partitions(brokers: FakeBrokers) -> None:
    with looking(brokers, look_patience_ms=30_000) as (_, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        assert not any(look.silent for look in looks)
    assert {(0, LIST_OFFSETS), (1, LIST_OFFSETS)} <= set(brokers.asked)


@pytest.mark.slow
def test_an_idle_sampler_slows_to_idle_look_ms_and_still_sees_new_records(brokers: FakeBrokers) -> None:
    with looking(brokers, look_ms=200, idle_look_ms=500) as (sampler, looks):
        wait_until(lambda: sampler._interval.requested_s == 0.5, "the interval has grown")
        count = len(looks)
        wait_until(lambda: len(looks) > count + 1, "two more samples")
        assert looks[count + 1].began_s - looks[count].began_s >= 0.49
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])


@pytest.mark.slow
def test_unresponsive_leader_delays_samples_only_until_the_timeout(brokers: FakeBrokers) -> None:
    patience_s = 4.0
    with looking(brokers, look_patience_ms=1000 * patience_s) as (looker, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        brokers.freeze(1)
        advance(brokers, 5, 6, 7, 8)
        comes(looks, [5, 2, 7, 4], {1, 3})
        assert all(look.silent for look in looks if look.ends.tolist() == [5, 2, 7, 4])
        first = next(index for index, look in enumerate(looks) if look.silent)
        assert looks[first].ended_s - looks[first - 1].began_s >= patience_s
        seen = len(looks)
        advance(brokers, 9, 6, 7, 8)
        comes(looks, [9, 2, 7, 4], {1, 3})
        # The sampler stops waiting for a broker that it knows is down. Otherwise this would take a minute.
        wait_until(lambda: len(looks) > seen + 15, "more samples without it")
        brokers.thaw(1)
        comes(looks, [9, 6, 7, 8])
    assert looker.figures().silent_looks == sum(1 for look in looks if look.silent)


def test_slow_samples_incomplete_samples_and_recovery_are_logged(brokers: FakeBrokers) -> None:
    slowed, warn_ms = Event(), 150

    def slowly_once(number: int, key: int, answer: bytes) -> bytes:
        if number == 1 and key == LIST_OFFSETS and not slowed.is_set():
            slowed.wait(2 * warn_ms / 1000)
            slowed.set()
        return answer

    with capture_logs() as logs, looking(brokers, look_patience_ms=2_000, look_warn_ms=warn_ms) as (_, looks):

        def told(what: str) -> list[dict[str, Any]]:
            return [dict(line) for line in logs if line["event"] == what]

        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        brokers.mangle = slowly_once
        wait_until(lambda: bool(told("offset samples are far apart")), "a slow sample warning")
        brokers.freeze(1)
        advance(brokers, 5, 6, 7, 8)
        comes(looks, [5, 2, 7, 4], {1, 3})
        brokers.thaw(1)
        comes(looks, [5, 6, 7, 8])
        wait_until(lambda: bool(told("offset samples are complete again")), "the recovery is logged")
    far, without = told("offset samples are far apart")[0], told("offset samples omit unresponsive partitions")[0]
    assert (far["log_level"], far["longest_ms"] > warn_ms) == ("warning", True)
    assert (without["log_level"], without["partitions"]) == ("warning", 2)


@pytest.mark.slow
def test_slow_leader_is_awaited_again_after_an_outage(brokers: FakeBrokers) -> None:
    """Each response takes longer than `MOMENT_S`, but less than `look_patience_ms`."""
    never = Event()

    def slowly(number: int, key: int, answer: bytes) -> bytes:
        if number == 1 and key == LIST_OFFSETS:
            never.wait(3 * MOMENT_S)
        return answer

    brokers.mangle = slowly
    with looking(brokers, look_patience_ms=2_000) as (_, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        brokers.freeze(1)
        advance(brokers, 5, 6, 7, 8)
        comes(looks, [5, 2, 7, 4], {1, 3})
        brokers.thaw(1)
        comes(looks, [5, 6, 7, 8])


def test_connection_is_replaced_before_its_login_expires(brokers: FakeBrokers) -> None:
    with looking(brokers, look_patience_ms=30_000) as (looker, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        before = dict(looker._connections.wires)
        first, old = min(before.items())
        old.expires_s = looker._connections.expires_s = 0.0
        wait_until(
            lambda: looker._connections.wires.get(first, old) is not old, "another connection"
        )  # Briefly there is none.
        assert looker._connections.wires[max(before)] is before[max(before)]
        advance(brokers, 5, 6, 7, 8)
        comes(looks, [5, 6, 7, 8])
        assert old.fileno() < 0
        assert not any(look.silent for look in looks)


def test_an_answer_that_came_too_late_is_dropped(brokers: FakeBrokers) -> None:
    """A late response has the end offset from the time of its request, which may predate the current sample."""
    with looking(brokers) as (_, looks):
        advance(brokers, 1, 1, 1, 1)
        comes(looks, [1, 1, 1, 1])
        old: list[bytes] = []
        may_come = Event()

        def late(number: int, key: int, answer: bytes) -> bytes:
            if number == 1 and key == LIST_OFFSETS and not old and (2).to_bytes(8, "big") in answer:
                old.append(answer)
                may_come.wait(30)
            return answer

        brokers.mangle = late
        advance(brokers, 5, 2, 5, 2)
        comes(looks, [5, 1, 5, 1], {1, 3})
        advance(brokers, 5, 6, 5, 6)
        may_come.set()
        comes(looks, [5, 6, 5, 6])
        assert old
        assert all(look.ends[1] != 2 for look in looks)


def test_a_leader_that_moved_is_found(brokers: FakeBrokers) -> None:
    with looking(brokers, look_patience_ms=30_000) as (_, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        brokers.leaders["orders", 3] = 0
        brokers.epochs["orders", 3] = 1
        advance(brokers, 1, 2, 3, 5)
        comes(looks, [1, 2, 3, 5])
        assert not any(look.silent for look in looks)


def test_response_with_an_old_leader_epoch_is_ignored(brokers: FakeBrokers) -> None:
    """The former leader reports a lower end offset than the new one, although no records were lost."""
    brokers.epochs |= dict.fromkeys(brokers.leaders, 7)
    with looking(brokers) as (looker, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        brokers.epochs["orders", 2] = 6
        brokers.ends["orders", 2] = 1
        comes(looks, [1, 2, 3, 4], {2})
        brokers.epochs["orders", 2] = 8
        brokers.ends["orders", 2] = 5
        comes(looks, [1, 2, 5, 4])
        assert looker.failure is None


@pytest.mark.slow
def test_persistently_lower_end_offset_is_an_error(brokers: FakeBrokers) -> None:
    with looking(brokers) as (looker, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        brokers.epochs["orders", 2] = 1
        brokers.ends["orders", 2] = 2
        wait_until(lambda: looker.failure is not None, "an error")
        with pytest.raises(StateError, match=r"truncated: orders\[2\]"):
            looker.newest()
        assert all(look.ends[2] in (-1, 0, 3) for look in looks)


@pytest.mark.slow
def test_a_log_that_is_truncated_and_refilled_between_samples_is_an_error(brokers: FakeBrokers) -> None:
    with looking(brokers) as (looker, looks):
        advance(brokers, 1, 2, 100, 4)
        comes(looks, [1, 2, 100, 4])
        brokers.elect(("orders", 2), 1, keeps=60, end=130)
        wait_until(lambda: looker.failure is not None or looks[-1].ends[2] == 130, "a reaction")
        with pytest.raises(StateError, match=r"truncated: orders\[2\] lost offsets 60 to 99"):
            looker.newest()
        assert looks[-1].ends[2] == 100


def test_clean_elections_are_validated_and_are_no_error(brokers: FakeBrokers) -> None:
    with looking(brokers, look_patience_ms=30_000, kafka={"client.id": "shop-job"}) as (looker, looks):
        for end in (100, 110, 120):
            brokers.elect(("orders", 2), end // 10 % 2, end=end)
            comes(looks, [0, 0, end, 0])
        assert looker.failure is None
        assert not any(look.silent for look in looks)
    assert {key for key, _ in brokers.client_ids} >= {LIST_OFFSETS, METADATA, EPOCH_END}
    assert {client_id for _, client_id in brokers.client_ids} == {"shop-job"}


@pytest.mark.slow
def test_a_deposed_leader_that_still_responds_is_replaced(brokers: FakeBrokers) -> None:
    with looking(brokers, look_patience_ms=30_000) as (_, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        brokers.isolate(0)
        brokers.elect(("orders", 0), 1, end=7)
        brokers.elect(("orders", 2), 1, end=8)
        comes(looks, [7, 2, 8, 4])
        # Its stale metadata must not make it the leader again.
        seen = len(brokers.asked)
        wait_until(lambda: brokers.asked[seen:].count((0, METADATA)) >= 1, "it is asked for metadata again")
        count = len(looks)
        wait_until(lambda: len(looks) > count + 20, "more samples")
        assert (0, LIST_OFFSETS) not in brokers.asked[seen:]


def test_the_metadata_client_replaces_a_deposed_leader_too(brokers: FakeBrokers) -> None:
    asked = MetadataClient(brokers.bootstrap_servers, {}, timeout_s=30)
    advance(brokers, 1)
    assert asked.ends([("orders", 0)]).tolist() == [1]
    brokers.isolate(0)
    brokers.elect(("orders", 0), 1, end=7)
    wait_until(lambda: asked.ends([("orders", 0)]).tolist() == [7], "the new leader is asked")
    asked.close()


def test_lower_end_offset_of_a_recreated_topic_is_not_an_error(brokers: FakeBrokers) -> None:
    with looking(brokers) as (looker, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        brokers.ids["orders"] = UUID(int=6)
        advance(brokers, 0, 0, 0, 0)
        comes(looks, [1, 2, 3, 4], {0, 1, 2, 3})
        looker.watch([Source("orders", str(UUID(int=6)), partition) for partition in range(4)])
        comes(looks, [0, 0, 0, 0])
        assert looker.failure is None


def test_partition_without_a_leader_is_omitted(brokers: FakeBrokers) -> None:
    brokers.leaders["orders", 1] = -1
    with looking(brokers) as (_, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, -1, 3, 4], {1})
        brokers.leaders["orders", 1] = 0
        comes(looks, [1, 2, 3, 4])


def test_an_offset_that_is_not_known_yet_is_waited_for(brokers: FakeBrokers) -> None:
    with looking(brokers) as (_, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        brokers.errors["orders", 2] = 78
        advance(brokers, 5, 6, 7, 8)
        comes(looks, [5, 6, 3, 8], {2})
        del brokers.errors["orders", 2]
        comes(looks, [5, 6, 7, 8])


def test_authorization_failure_is_an_error(brokers: FakeBrokers) -> None:
    brokers.errors["orders", 2] = 29
    with looking(brokers) as (looker, _):
        wait_until(lambda: looker.failure is not None, "an error")
        with pytest.raises(Error, match="refused to return the offsets of topic orders: TopicAuthorizationFailedError"):
            looker.newest()


@pytest.mark.parametrize("broken", [b"", b"\0\0\0\2", b"\0\0\0\2\0" + bytes(5), bytes(40), None])
def test_an_answer_that_cannot_be_read_is_no_answer(brokers: FakeBrokers, broken: bytes | None) -> None:
    with looking(brokers) as (looker, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        brokers.mangle = lambda number, key, answer: broken if number and key == LIST_OFFSETS else answer
        advance(brokers, 5, 6, 7, 8)
        comes(looks, [5, 2, 7, 4], {1, 3})
        brokers.mangle = lambda _number, _key, answer: answer
        comes(looks, [5, 6, 7, 8])
        assert looker.failure is None


def test_malformed_metadata_is_requested_from_another_broker(brokers: FakeBrokers) -> None:
    brokers.mangle = lambda number, key, answer: b"\0" * 9 if not number and key == METADATA else answer
    with looking(brokers) as (_, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])


def test_brokers_that_are_too_old_are_an_error(brokers: FakeBrokers) -> None:
    brokers.versions[LIST_OFFSETS] = (0, 1)
    with looking(brokers) as (looker, _):
        wait_until(lambda: looker.failure is not None, "an error")
        with pytest.raises(EnvironmentProblem, match=r"does not support ListOffsets 2 to 6 \(it supports 0 to 1\)"):
            looker.newest()
    assert (0, API_VERSIONS) in brokers.asked or (1, API_VERSIONS) in brokers.asked


def test_a_throttling_broker_is_sampled_less_often(brokers: FakeBrokers) -> None:
    with looking(brokers) as (_, looks):
        advance(brokers, 1, 2, 3, 4)
        comes(looks, [1, 2, 3, 4])
        brokers.throttle_ms = 200
        seen = len(looks) + 1
        wait_until(lambda: len(looks) >= seen + 4, "more samples")
        begins = [look.began_s for look in looks[seen:]]
        assert min(after - before for before, after in pairwise(begins)) >= 0.2


def test_requests_go_to_leaders_and_responsive_brokers(brokers: FakeBrokers) -> None:
    asked = MetadataClient(brokers.bootstrap_servers, {}, timeout_s=3)
    advance(brokers, 1, 2, 3, 4)
    wanted = [("orders", partition) for partition in (3, 0, 2, 1)]
    assert asked.ends(wanted).tolist() == [4, 1, 3, 2]
    brokers.leaders["orders", 3] = 0
    assert asked.ends(wanted).tolist() == [4, 1, 3, 2]
    brokers.frozen.add(0)
    begun_s = time.monotonic()
    assert set(asked.topics(["orders"])) == {"orders"}
    assert time.monotonic() - begun_s < 10
    brokers.thaw(0)
    brokers.errors["orders", 0] = 29
    with pytest.raises(Error, match="topic orders: TopicAuthorizationFailed"):
        asked.ends(wanted)
    asked.close()
