"""Tests planning while a broker's metadata lags: it may lack a new topic, or still list a deleted one."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from uuid import UUID

import pytest
from builders.slices import MemoryLog
from fakes.brokers import FakeBrokers
from harness.spark_shared import settings_for
from waiting import wait_until

from totalorder.config import Settings
from totalorder.errors import BrokerUnavailable, StateError
from totalorder.streaming.checkpoint.domain_record import DomainRecord, EventTopic
from totalorder.streaming.checkpoint.mailbox import SourceMailbox
from totalorder.streaming.checkpoint.offset_log import BatchEnd
from totalorder.streaming.source.coordinator import SourceCoordinator
from totalorder.streaming.source.settings import SourceSettings

FORMER, NOW, CONTROL, SLICES = (UUID(int=number) for number in (4, 5, 6, 7))
WAIT_S = 30.0


@pytest.fixture
def settings(tmp_path: Path, unique_name: Callable[[str], str], brokers: FakeBrokers) -> Settings:
    return settings_for(unique_name("lag"), brokers.bootstrap_servers, tmp_path, topics=("orders",))


@pytest.fixture
def brokers() -> Iterator[FakeBrokers]:
    """Two brokers that each lead one partition of `orders`, with three events."""
    made = FakeBrokers(2)
    made.ids["orders"] = NOW
    made.leaders = {("orders", 0): 0, ("orders", 1): 1}
    made.ends = {("orders", 0): 1, ("orders", 1): 2}
    yield made
    made.close()


class Nowhere:
    """A publisher that discards cuts. The fake brokers accept no records, and only their metadata matters here."""

    def __init__(self, *_: object) -> None: ...

    def send(self, *_: object) -> None: ...

    def close(self) -> None: ...


@pytest.fixture
def handover() -> Iterator[SourceMailbox]:
    made = SourceMailbox.make()
    yield made
    made.remove()


@pytest.fixture
def cutter(
    settings: Settings, brokers: FakeBrokers, handover: SourceMailbox, monkeypatch: pytest.MonkeyPatch
) -> Iterator[SourceCoordinator]:
    monkeypatch.setattr("totalorder.streaming.source.coordinator.LogWriter", Nowhere)
    monkeypatch.setattr("totalorder.streaming.source.cut_publisher.LogWriter", Nowhere)
    slice_log = MemoryLog([])
    monkeypatch.setattr("totalorder.streaming.source.slice_feed.SharedLog", lambda *_, **__: slice_log)
    control, slices = settings.own_topics.control, settings.own_topics.slices
    brokers.ids[control], brokers.leaders[control, 0] = CONTROL, 0
    brokers.ids[slices], brokers.leaders[slices, 0] = SLICES, 0
    topics = [EventTopic(name="orders", topic_id=str(NOW))]
    handover.give_record(DomainRecord.begin(settings, topics=topics, own_ids={control: str(CONTROL)}))
    made = SourceCoordinator(SourceSettings.of(settings, str(handover.folder)))
    yield made
    made.close()


def orders(end: BatchEnd) -> tuple[int, ...]:
    """Returns the batch's end offsets in the partitions of `orders`."""
    return end.ends[1]


def told(brokers: FakeBrokers, **ids: UUID) -> dict[str, UUID]:
    """Returns the topic ids that a broker reports. `orders` is absent unless it is given."""
    return {name: id_ for name, id_ in brokers.ids.items() if name != "orders"} | ids


@pytest.mark.slow
@pytest.mark.parametrize("lagging", [0, 1])
@pytest.mark.parametrize("ids", [{}, {"orders": FORMER}])
def test_a_broker_that_lags_ends_nothing(
    cutter: SourceCoordinator, brokers: FakeBrokers, lagging: int, ids: dict[str, UUID], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The driver may be asked to check the topics, because the sampler cannot tell lag from a recreated topic."""
    monkeypatch.setattr(cutter, "_mark_deleted", lambda *_: pytest.fail("the topic counts as deleted"))
    brokers.stale[lagging] = told(brokers, **ids)
    begin = cutter.beginning()
    assert orders(begin) == (0, 0)
    end = cutter.end_after(begin, 100, WAIT_S)
    while orders(end) != (1, 2):
        end = cutter.end_after(end, 100, WAIT_S)
    brokers.stale[1 - lagging], _ = told(brokers, **ids), brokers.stale.pop(lagging)
    brokers.ends["orders", 0] = 9
    wait_until(lambda: orders(cutter.end_after(end, 100, WAIT_S)) == (9, 2), "the new events are planned")


@pytest.mark.parametrize("ids", [{}, {"orders": FORMER}])
def test_a_broker_that_lags_while_a_batch_is_planned(
    cutter: SourceCoordinator, brokers: FakeBrokers, ids: dict[str, UUID], monkeypatch: pytest.MonkeyPatch
) -> None:
    begin, awaited = cutter.beginning(), cutter._awaited

    def lagging(*given: object) -> object:
        waiting = awaited(*given)
        brokers.stale = {0: told(brokers, **ids)}
        return waiting

    monkeypatch.setattr(cutter, "_awaited", lagging)
    for _ in range(3):  # The result must not depend on which broker is queried first.
        end = cutter.end_after(begin, 100, WAIT_S)
        assert end.cut == 1
        brokers.stale = {1: told(brokers, **ids)}


@pytest.mark.slow
@pytest.mark.parametrize("ids", [{}, {"orders": FORMER}])
@pytest.mark.parametrize("stops", [False, True])
def test_topic_change_is_accepted_once_all_brokers_keep_reporting_it(
    cutter: SourceCoordinator, brokers: FakeBrokers, handover: SourceMailbox, ids: dict[str, UUID], stops: bool
) -> None:
    begin = cutter.beginning()
    wait_until(lambda: orders(cutter.end_after(begin, 100, WAIT_S)) == (1, 2), "all that there is")
    cutter._settings = replace(cutter._settings, retires_deleted=not stops)
    brokers.ids = told(brokers, **ids)
    if stops:
        did = "deleted and recreated" if ids else "deleted"
        with pytest.raises(StateError, match=f"Topic was {did} while the job was running: orders"):
            cutter.end_after(begin, 100, WAIT_S)
    else:
        assert cutter.end_after(begin, 100, 0.1) is begin, "the remaining topics have nothing pending"
    assert handover.take_topics_changed() != stops


@pytest.mark.slow
def test_a_topic_presumed_deleted_is_planned_again_when_it_reappears(
    cutter: SourceCoordinator, brokers: FakeBrokers, handover: SourceMailbox
) -> None:
    """None of the topic's records are dropped until the domain record marks it as deleted."""
    begin = cutter.beginning()
    wait_until(lambda: orders(cutter.end_after(begin, 100, WAIT_S)) == (1, 2), "all that there is")
    brokers.ids, there = told(brokers), brokers.ids
    assert cutter.end_after(begin, 100, 0.1) is begin
    assert handover.take_topics_changed()
    brokers.ids = there
    wait_until(lambda: cutter.end_after(begin, 100, 0.1) is not begin, "it is planned again")
    assert orders(cutter.end_after(begin, 100, WAIT_S)) == (1, 2)


class Unheard(Nowhere):
    """A publisher whose broker does not acknowledge a cut in time."""

    def await_acknowledged(self, timeout_s: float) -> None:
        raise BrokerUnavailable("the cut is not acknowledged", remedy="wait")


@pytest.mark.slow
def test_nothing_is_read_before_the_cut_is_acknowledged(cutter: SourceCoordinator) -> None:
    begin = cutter.beginning()
    end = cutter.end_after(begin, 100, WAIT_S)
    cutter._publisher._writer = Unheard()  # type: ignore[assignment]
    with pytest.raises(BrokerUnavailable, match="the cut is not acknowledged"):
        cutter.plans(begin, end)


@pytest.mark.slow
def test_without_control_there_is_no_domain(
    cutter: SourceCoordinator, brokers: FakeBrokers, settings: Settings
) -> None:
    """The job can continue without an event topic, but unread control requests would be lost."""
    begin, control = cutter.beginning(), settings.own_topics.control
    wait_until(lambda: orders(cutter.end_after(begin, 100, WAIT_S)) == (1, 2), "all that there is")
    brokers.ids = {name: id_ for name, id_ in brokers.ids.items() if name != control}
    with pytest.raises(StateError, match=f"Topic was deleted while the job was running: {control}"):
        cutter.end_after(begin, 100, WAIT_S)


def test_a_raised_limit_does_not_change_which_slices_are_backlogs(cutter: SourceCoordinator) -> None:
    begin = cutter.beginning()
    wait_until(lambda: orders(cutter.end_after(begin, 900_000, WAIT_S)) == (1, 2), "all that there is")
    assert cutter._feed.writer.layout.backlog_above == 100_000
