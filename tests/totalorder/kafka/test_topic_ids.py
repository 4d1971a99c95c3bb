"""Reading by topic id while brokers briefly disagree. A topic counts as deleted only once that is certain."""

import pytest

from totalorder.kafka.fetching.buffers import Buffers
from totalorder.kafka.topic_ids import CERTAIN_S, RECHECK_S, NamedPartition, TopicIdGuard
from totalorder.kafka.transport import Partition

OLD, NEW, OTHER = Partition("a", 0, "1"), Partition("a", 0, "2"), Partition("b", 0, "1")
PLACE = NamedPartition("a", 0)


class Asked:
    """A TopicIdGuard with a fake clock and scripted topic ids."""

    def __init__(self) -> None:
        self.now = 0.0
        self.reader = Buffers(lambda topic: self.by_id.id_of(topic))
        self.by_id = TopicIdGuard(self.reader, lambda: self.now)

    def told(self, after_s: float = 0.0, /, **present: str) -> list[Partition]:
        """Reports that Kafka has exactly these topic ids, and returns the partitions that vanished."""
        self.now += after_s
        self.by_id.compare({"a", "b"}, present)
        return self.by_id.vanished()


@pytest.fixture
def asked() -> Asked:
    """Reads the topic with id 1 from offset 5."""
    made = Asked()
    made.by_id.read(OLD, 5)
    made.told(a="1")
    assert made.reader.next == {PLACE: 5}
    return made


def test_nothing_is_read_before_its_id_is_known() -> None:
    asked = Asked()
    asked.by_id.read(OLD, 5)
    assert asked.by_id.due == {"a"}
    assert asked.reader.next == {}
    asked.told()
    assert asked.by_id.due == set()
    asked.now += RECHECK_S
    assert asked.by_id.due == {"a"}
    asked.told(a="1")
    assert (asked.reader.next, asked.by_id.id_of("a")) == ({PLACE: 5}, "1")
    asked.now += RECHECK_S
    assert asked.by_id.due == set()


def test_pending_topic_id_check_is_not_starved_by_other_topics(asked: Asked) -> None:
    """Continuous id checks for other topics must not postpone the check for a waiting topic."""
    asked.by_id.read(OTHER, 0)
    for _ in range(2):
        assert asked.by_id.due == {"b"}
        for _ in range(5):
            asked.by_id.compare({"a"}, {"a": "1"})
            assert asked.by_id.due == {"b"}
        assert asked.told(a="1") == []
        assert asked.by_id.due == set(), "the next check comes after a pause"
        for _ in range(3):
            asked.now += RECHECK_S / 2
            asked.by_id.compare({"a"}, {"a": "1"})
    assert asked.by_id.due == {"b"}


def test_a_topic_that_one_broker_does_not_know_is_read_on_when_another_one_does(asked: Asked) -> None:
    asked.reader.next[PLACE] = 8
    asked.by_id.pause(OLD)
    for present in ({}, {"a": "0"}):
        assert asked.told(**present) == []
        assert (asked.reader.next, asked.by_id.id_of("a")) == ({}, "")
        assert asked.told(CERTAIN_S - 0.1) == []
        assert asked.told(a="1") == []
        assert asked.reader.next == {PLACE: 8}
        assert asked.reader.is_paused(PLACE)


def test_long_missing_topic_is_reported_as_deleted_once(asked: Asked) -> None:
    asked.by_id.read(OTHER, 0)
    assert asked.told(b="1") == []
    assert asked.told(CERTAIN_S - 0.1, b="1") == []
    assert asked.told(0.1, b="1") == [OLD]
    assert asked.told(CERTAIN_S, b="1") == []
    assert asked.reader.next == {NamedPartition("b", 0): 0}


def test_a_short_miss_does_not_count_for_a_later_one(asked: Asked) -> None:
    asked.told()
    asked.told(CERTAIN_S - 0.1, a="1")
    asked.told()
    assert asked.told(CERTAIN_S - 0.1) == []
    assert asked.told(0.2) == [OLD]


def test_a_topic_that_comes_after_another_of_its_name_starts_afresh(asked: Asked) -> None:
    asked.by_id.read(NEW, 5)
    assert asked.told(a="2") == []
    assert (asked.reader.next, asked.by_id.id_of("a")) == ({PLACE: 5}, "2")
    assert asked.reader.flows[PLACE].partition == NEW
    assert asked.told(CERTAIN_S, a="2") == [OLD]
    assert asked.reader.next == {PLACE: 5}


def test_reading_a_former_topic_id_does_not_replace_the_current_one(asked: Asked) -> None:
    asked.by_id.read(NEW, 0)
    asked.told(a="2")
    asked.by_id.read(OLD, 3)
    asked.by_id.pause(OLD)
    asked.by_id.stop(OLD)
    for change in (asked.by_id.pause, asked.by_id.resume, asked.by_id.stop):
        change(OLD)
    assert asked.told(a="2") == []
    assert asked.reader.next == {PLACE: 0}
    assert not asked.reader.is_paused(PLACE)
    assert asked.told(CERTAIN_S, a="2") == []


def test_stopped_partition_is_not_reported_as_deleted(asked: Asked) -> None:
    asked.told()
    asked.by_id.stop(OLD)
    assert asked.told(CERTAIN_S) == []
    asked.by_id.read(OLD, 1)
    asked.by_id.stop(OLD)
    assert asked.told(a="1") == []
    assert asked.reader.next == {}
