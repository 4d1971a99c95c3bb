"""A group has one offset for each partition, so two ids can share it only if their topics are disjoint."""

import re

import pytest
from consumer_groups.simulated import GROUP
from live_delivery.domain import drain, values

from totalorder import SettingsError, Subscriber
from totalorder.kafka.transport import Partition

IN_A, IN_B = "_topic = 'a'", "_topic = 'b'"
SHARED = "Consumer group 'billing' is in use: subscriber 'x' of domain 'd'"


def received(sim, **settings):
    with sim.service(**settings) as service:
        found = values(drain(service, ack=True))
        assert service.poll(3) is None
        return found


def hand_over(sim, error):
    """Do what the error's `--to-current` command does."""
    for topic, numbers in re.findall(r"--topic (\w+):([\d,]+)", error.remedy):
        for place in ((topic, int(number)) for number in numbers.split(",")):
            sim.groups.commits[GROUP][place] = sim.groups.commits[GROUP][place]._replace(metadata="")


@pytest.fixture(autouse=True)
def _committed(sim):
    sim.commit(a0=9, a1=9, b0=9, b1=9)


def test_a_second_id_is_refused_before_it_subscribes(sim):
    assert received(sim, id="x", where=IN_A) == ["a0@9", "a1@9"]
    requests = sim.kafka.end(Partition("d.control", 0))
    with pytest.raises(SettingsError, match=SHARED):
        sim.service(id="y:1", where=IN_B)
    assert sim.kafka.end(Partition("d.control", 0)) == requests

    sim.commit("billing-1", a0=9, a1=9, b0=9, b1=9)
    assert received(sim, id="y:1", where=IN_B, group_id="billing-1") == ["b0@9", "b1@9"]
    with pytest.raises(SettingsError, match="subscriber 'y:1' of"):
        sim.service(id="x", group_id="billing-1")


@pytest.mark.parametrize("group_id", [None, "other"])
def test_a_restart_does_not_take_another_ids_commits_for_a_rollback(sim, group_id):
    y = {"id": "y", "where": IN_B}
    received(sim, **y)
    sim.groups.commits[GROUP].clear()
    sim.commit(a0=9, a1=9, b0=9, b1=9)  # as both ids find them if they start together
    sim.fill(1)
    received(sim, id="x", where=IN_A)

    with pytest.raises(SettingsError, match=SHARED):
        sim.service(**y)
    assert received(sim, **y, group_id=group_id) == ["b0@10", "b1@10"]
    assert received(sim, id="x", where=IN_A) == []


def test_of_two_ids_that_start_together_the_later_one_is_refused(sim, monkeypatch):
    search = sim.groups.first_events

    def start_the_other(ranges):
        monkeypatch.setattr(sim.groups, "first_events", search)
        received(sim, id="x")
        return search(ranges)

    monkeypatch.setattr(sim.groups, "first_events", start_the_other)
    with pytest.raises(SettingsError, match=SHARED):
        sim.service(id="y")
    assert len(received(sim, id="y", group_id=None)) == 4


def test_a_renamed_id_continues_once_the_offsets_are_handed_over(sim):
    received(sim, id="x")
    sim.fill(1)
    sim.commit(a0=11)
    with pytest.raises(SettingsError, match=SHARED) as refused:
        sim.service(id="y")

    hand_over(sim, refused.value)
    assert received(sim, id="y") == ["a1@10", "b0@10", "b1@10"]


def test_ids_with_disjoint_topics_share_a_group(sim):
    for offset in (9, 10):
        for name, topic in ("xa", "yb"):
            with sim.service(topic, id=name) as service:
                assert values(drain(service, ack=True)) == [f"{topic}0@{offset}", f"{topic}1@{offset}"]
        sim.fill(1)
    assert set(sim.offsets().values()) == {11}


def test_a_pattern_that_matches_another_ids_topic_is_refused(sim):
    sim.service("a", id="x").close()
    with pytest.raises(SettingsError, match=SHARED):
        Subscriber(pattern="a|b", group_id=GROUP, **sim.settings("y", None))


def test_a_running_id_that_gains_another_ids_topic_leaves_its_offsets_alone(sim, caplog):
    sim.service("a", id="x").close()
    with sim.service("b", id="y") as service:
        drain(service, ack=True)
        service.subscribe(["a", "b"])
        sim.fill(1)
        drain(service, ack=True)

    assert sim.offsets() == {"a0": 9, "a1": 9, "b0": 11, "b1": 11}
    assert SHARED in caplog.text
    with sim.service("a", id="x") as service:
        assert len(drain(service)) == 4
