"""What Subscribers and Readers deliver from a truncated or corrupt partition, on the in-memory Kafka."""

import pytest
from sim.damage import DamagedDomain
from sim.receipts import receipts_of
from sim.samplers import sample_as_standby

from totalorder.errors import Contradiction, EventsLost
from totalorder.subscriber import Lost

BOTH_MODES = pytest.mark.parametrize("live", [False, True], ids=["stamps", "live"])
REPAIR = "totalorder topics repair a --partition 0"


@pytest.fixture
def domain():
    made = DamagedDomain()
    made.subscriber("c", "first").close()
    return made


def subscribe(domain, topics="a", **settings):
    return domain.subscriber(topics, live_transport=domain.transport(), **settings)


def write(domain, count, value="equal", topic="a", time_ms=0):
    for _ in range(count):
        domain.write(topic, value, time_ms=time_ms)
    domain.tick(0)


def drain(stream, *, ack=False):
    items = list(iter(lambda: stream.poll(5), None))
    if ack:
        stream.ack(items[-1])
    return items


def shown(items):
    return [(item.first_offset, item.last_offset) if isinstance(item, Lost) else item.offset for item in items]


def lost(begin, end):
    return [(offset, offset) for offset in range(begin, end)]


@pytest.mark.slow
@BOTH_MODES
@pytest.mark.parametrize("policy", ["delete", "compact"])
@pytest.mark.parametrize("new", [2, 8])
@pytest.mark.parametrize("pauses", [1, 2])
def test_a_paused_subscriber_gets_no_equal_record_under_an_old_stamp(domain, live, policy, new, pauses):
    domain.kafka.policies["a"] = policy
    with subscribe(domain, live=live, on_lost="skip") as subscriber:
        assert drain(subscriber) == []
        write(domain, 10)
        if pauses == 2:  # The second pause starts while the subscriber catches up on the grants after the first.
            domain.subscriber("c", "early").close()
            domain.now += 60
            assert subscriber.poll(0) is None
        for number in range(20):  # The repair comes several polls into the grants.
            domain.subscriber("c", f"other{number}").close()
        damage = domain.truncate(domain.at("a"), 5)
        write(domain, new)
        domain.repair(damage)
        domain.now += 60
        assert shown(drain(subscriber, ack=True)) == [*range(5), *lost(5, 10), (5, 10), *range(11, 5 + new)]

    assert [one.offset for one in receipts_of(domain.kafka, "s")][:11] == [*range(11)]


@BOTH_MODES
@pytest.mark.parametrize("on_lost", ["skip", "fail"])
def test_markers_that_look_like_compaction_are_reported_when_the_job_starts(domain, live, on_lost):
    domain.kafka.policies["a"] = "compact"
    with subscribe(domain, live=live, on_lost=on_lost) as subscriber:
        assert drain(subscriber) == []
        write(domain, 10)
        damage = domain.truncate(domain.at("a"), 5)
        domain.pad(damage)
        assert shown(drain(subscriber, ack=True)) == [*range(5)]

        domain.repair(damage)
        if on_lost == "skip":
            assert shown(drain(subscriber)) == [(5, 10)]
        else:
            with pytest.raises(EventsLost, match=r"a\[0\]@5 to 10 .*the log was truncated"):
                drain(subscriber)


@BOTH_MODES
def test_a_subscriber_that_has_everything_waits_for_the_repair(domain, live, caplog):
    with subscribe(domain, live=live, on_lost="skip") as subscriber:
        write(domain, 10)
        assert len(drain(subscriber, ack=True)) == 10
        damage = domain.truncate(domain.at("a"), 5)
        write(domain, 8)
        assert drain(subscriber) == []
        domain.now += 600
        assert drain(subscriber) == []
        assert caplog.text.count(REPAIR) == 1

        domain.repair(damage)
        assert shown(drain(subscriber)) == [(5, 10), 11, 12]
        domain.running = False
        write(domain, 1)
        assert shown(drain(subscriber)) == [13] * live


@pytest.mark.parametrize("on_lost", ["fail", "skip"])
def test_records_that_vanished_before_the_job_saw_them_are_never_delivered(domain, on_lost):
    with subscribe(domain, on_lost=on_lost, outage_timeout_s=2) as subscriber:
        write(domain, 1)
        domain.running = domain.sampling = False
        write(domain, 2, time_ms=1)
        assert shown(drain(subscriber, ack=True)) == [0]
        domain.truncate(domain.at("a"), 1)
        domain.running = True
        write(domain, 2, time_ms=2)
        with pytest.raises(EventsLost, match=REPAIR):
            subscriber.poll(10)

    with subscribe(domain, on_lost=on_lost) as subscriber:
        assert [event.timestamp_ms for event in drain(subscriber)] == [2, 2]


@pytest.mark.parametrize("has_standby", [False, True], ids=["a pause in the slice log", "a standby"])
def test_a_live_reader_discards_what_it_had_read_ahead_of_a_truncation(domain, has_standby):
    with domain.reader("a", max_buffered=1, on_lost="skip") as reader:
        assert drain(reader) == []
        domain.running = domain.sampling = False
        if has_standby:
            domain.write("c", "sampled by the standby")
            sample_as_standby(domain.sequencer)

        # The full buffer pauses the partition, so no fetch reports the truncation.
        domain.write("a", "vanished")
        assert reader.poll(0.2 if has_standby else 3) is None
        domain.truncate(domain.at("a"), 0)
        domain.write("a", "new")
        domain.sampling = True
        assert reader.poll(5).value == b"new"


@BOTH_MODES
def test_padding_that_is_read_before_the_repair_is_recorded_is_not_blamed_on_retention(domain, live):
    write(domain, 3)
    damage = domain.truncate(domain.at("a"), 1)
    domain.kafka.skip(domain.at("a")._replace(topic_id=""), damage.end - 1)
    with domain.reader("a", live=live) as reader:
        assert reader.poll(5).offset == 0
        with pytest.raises(EventsLost, match=r"a\[0\]@1 .* missing from within") as caught:
            reader.poll(5)

    assert "truncated" in caught.value.remedy
    assert 'on_lost="skip"' in caught.value.remedy
    assert "start=" not in caught.value.remedy


def test_a_repair_applies_to_a_range_that_ends_before_it(domain):
    write(domain, 10)
    with domain.reader("a", live=False, until="now") as reader:
        bounds = {"start": reader.position, "until": list(reader)[6].position, "live": False, "on_lost": "skip"}
    damage = domain.truncate(domain.at("a"), 5)
    write(domain, 8, "other")
    with domain.reader("a", **bounds) as reader, pytest.raises(EventsLost, match=REPAIR) as caught:
        list(reader)
    assert isinstance(caught.value, Contradiction)

    domain.repair(damage)
    with domain.reader("a", **bounds) as reader:
        assert shown(reader) == [*range(5), *lost(5, 7)]


@BOTH_MODES
def test_corruption_that_is_fixed_before_stamping_loses_nothing(domain, live):
    with subscribe(domain, live=live) as subscriber:
        domain.running = False
        write(domain, 6)
        domain.corrupt(domain.at("a"), 2, 4)
        assert drain(subscriber) == []
        domain.faults.clear()
        domain.running = True
        assert shown(drain(subscriber)) == [*range(6)]


def test_draining_does_not_wait_for_corrupt_records_without_stamps(domain):
    with subscribe(domain) as subscriber:
        write(domain, 2)
        domain.running = False
        write(domain, 2)
        domain.corrupt(domain.at("a"), 2, 4)
        subscriber.stop(drain=True)
        assert shown(subscriber) == [0, 1]


@pytest.mark.parametrize("topics", ["b", "bc"], ids=["same topics", "other topics"])
@pytest.mark.parametrize("begin", [0, 1])
def test_a_live_position_of_another_topic_survives_the_split_of_its_slice(domain, topics, begin):
    with domain.reader("b") as reader:
        assert drain(reader) == []
        domain.running = False
        for time_ms, topic in enumerate("babab"):
            domain.write(topic, "value", time_ms=time_ms)
        assert shown(drain(reader)) == [0, 1, 2]
        position = reader.live_frontier

    domain.repair(domain.corrupt(domain.at("a"), begin, 2))
    write(domain, 1, topic="b")
    with domain.reader(topics, start=position) as reader:
        assert shown(drain(reader)) == [3]
