"""Positions of live events on in-memory Kafka: their order, resuming from them, and position stores."""

import pickle
import sqlite3
from contextlib import closing
from dataclasses import replace
from itertools import combinations

import pytest
from live_delivery.domain import LiveSimulation, drain, values

from totalorder.errors import (
    AlreadyDone,
    Contradiction,
    Error,
    EventsLost,
    NotCommitted,
    SequencerUnavailable,
    SettingsError,
    StateError,
)
from totalorder.kafka.transport import Partition
from totalorder.subscriber import LivePosition, Lost, Position, SqlitePositions, parse_position
from totalorder.subscriber.fetch.shared import FetchedEvents

DIFFERS = "Live delivery differs from the stamps"


@pytest.fixture
def sim():
    return LiveSimulation()


def publish(sim, slices=3):
    """Write slices of six events, whose timestamps fall and tie within and across partitions."""
    for _ in range(slices):
        for topic, partition, time_ms in zip("abcaba", (0, 0, 1, 0, 1, 1), (7, 3, 5, 2, 7, 5), strict=True):
            sim.count += 1
            sim.write(topic, f"{topic}{sim.count}", partition=partition, time_ms=time_ms, key=topic.encode())
        sim.sequencer.look()


def ahead(sim, *topic_sets):
    """Return live Readers that have found their place, with the job stopped."""
    sim.write("c", "first", key=b"c")
    sim.tick(0.1)
    readers = [sim.reader(topics, start="now") for topics in topic_sets]
    assert not any(map(drain, readers))
    sim.running = False
    return readers


def delivered_live(sim, topics="ab"):
    (reader,) = ahead(sim, topics)
    publish(sim)
    return drain(reader)


def after(order, value, topics):
    return [each for each in order[order.index(value) + 1 :] if each[0] in topics]


def replace_log(sim):
    sim.kafka.delete("d.slices")
    sim.kafka.create("d.slices", 1)
    sim.sequencer.restart()
    sim.running = True


# --- order ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("topic_order", [(), ("c", "b")])
def test_positions_compare_in_stamped_order_whatever_the_topics_and_however_delivered(sim, topic_order):
    sim.sequencer.topic_order = topic_order
    readers = ahead(sim, "ab", "bc")
    publish(sim)
    events = [event for reader in readers for event in drain(reader)]
    order = sim.stamped_values("abc")
    events += drain(sim.reader("abc"))
    assert {event.position.kind for event in events} == {"e", "k"}
    placed = [(order.index(event.value.decode()), parse_position(str(event.position))) for event in events]
    for (number, position), (other_number, other) in combinations(placed, 2):
        assert (position < other, position == other) == (number < other_number, number == other_number)


def test_positions_of_one_reader_rise_through_a_backlog_and_a_new_log(sim):
    sim.sequencer.backlog_above = 7
    (reader,) = ahead(sim, "abc")
    publish(sim, 1)
    events = drain(reader)
    for _ in range(9):
        sim.publish("a")
    sim.running = True
    events += drain(reader)
    sim.write("b", "only the old log has its slice")
    sim.tick(0.1)
    replace_log(sim)
    events += drain(reader) + drain(reader)
    assert {event.position.kind for event in events} == {"e", "s", "b"}
    assert all(one.position < other.position for one, other in combinations(events, 2))


def test_comparison_with_stamped_positions_is_exact_or_undecided(sim):
    events = delivered_live(sim)
    publish(sim)
    sim.stamped_values()
    stamped = {event.value: event.position for event in sim.reader("abc", live=False, until="now")}
    results = set()
    for event in events:
        for other in stamped.values():
            results.add(result := event.position.compare(other))
            assert result in (None, (stamped[event.value] > other) - (stamped[event.value] < other))
    assert results == {-1, None, 1}


@pytest.mark.parametrize("backlog_above", [4, 1_000])
def test_stamped_events_have_the_same_positions_in_batches_as_one_by_one(sim, backlog_above):
    sim.sequencer.backlog_above = backlog_above
    sim.running = False
    publish(sim)
    order = sim.stamped_values()
    single, reader = drain(sim.reader("ab")), sim.reader("ab")
    events = [event for batch in iter(lambda: list(reader.poll_batch(7, 1)), []) for event in batch]
    assert values(events) == order
    assert [(each.sequence, str(each.position)) for each in events] == [(e.sequence, str(e.position)) for e in single]


def test_live_delivery_and_acknowledgements_continue_after_a_batch_of_stamped_events(sim):
    sim.sequencer.backlog_above = 4
    subscriber = sim.live()
    publish(sim)
    order = sim.stamped_values()
    events = [event for batch in iter(lambda: list(subscriber.poll_batch(100, 1)), []) for event in batch]
    assert values(events) == order
    sim.running = False
    sim.write("a", "live")
    assert values(drain(subscriber)) == ["live"]
    sim.running = True
    subscriber.ack(events[3])
    subscriber.close()
    assert values(drain(sim.subscriber("ab", "s"))) == [*order[4:], "live"]


def test_batch_and_pickled_event_have_the_position(sim):
    (reader,) = ahead(sim, "ab")
    publish(sim, 1)
    batch = reader.poll_batch(3, 1)
    last = list(batch)[-1]
    assert str(batch.position) == str(last.position) == str(pickle.loads(pickle.dumps(last)).position)


def test_events_that_may_overtake_others_have_no_position(sim, tmp_path):
    subscriber = sim.live(max_wait_ms=100)
    sim.write("a", "x")
    with pytest.raises(Error, match="resuming here would skip it"):
        _ = subscriber.poll(1).position
    with pytest.raises(SettingsError, match="positions="):
        sim.live(max_wait_ms=100, positions=SqlitePositions(tmp_path / "db"))


# --- resuming ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("topic_by", ["topic", "key"])
@pytest.mark.parametrize(("topics", "live"), [("ab", True), ("ab", False), ("bc", True), ("c", False)])
def test_reader_resumes_exactly_after_each_event(topic_by, topics, live):
    sim = LiveSimulation(topic_by=topic_by)
    events = delivered_live(sim)
    order = sim.stamped_values("abc")
    for event in events[::2]:
        resumed = drain(sim.reader(topics, live=live, start=parse_position(str(event.position))))
        assert values(resumed) == after(order, event.value.decode(), topics)
        assert not live or all(event.position < later.position for later in resumed)


@pytest.mark.parametrize("live", [False, True])
def test_reader_waits_for_the_stamps_of_start_and_until(sim, live):
    events = delivered_live(sim)
    sim.running = True
    assert values(sim.reader(live=live, start=events[2].position, until=events[8].position)) == values(events[3:9])
    with pytest.raises(SettingsError, match="is before start"):
        sim.reader(live=live, start=events[8].position, until=events[2].position)


@pytest.mark.parametrize(("topics", "live"), [("ab", True), ("bc", False)])
def test_subscriber_starts_at_a_live_position(sim, topics, live):
    event = delivered_live(sim)[6]
    sim.running = True
    settings = {"live": True, "live_transport": sim.transport()} if live else {}
    resumed = drain(sim.subscriber(topics, start=event.position, **settings))
    assert values(resumed) == after(sim.stamped_values("abc"), event.value.decode(), topics)


def test_frontier_advances_between_events_and_resumes_for_any_topics(sim):
    quiet, busy = ahead(sim, "b", "a")
    frontiers, counts = [quiet.live_frontier], [0]
    for topic in "aba":
        sim.write(topic, f"{topic}{len(counts)}")
        events = drain(quiet) + drain(busy)
        assert frontiers[-1] < events[0].position < quiet.live_frontier
        frontiers.append(quiet.live_frontier)
        counts.append(len(counts))
    order = sim.stamped_values("ab")
    for frontier, count in zip(frontiers, counts, strict=True):
        for topics in ("b", "ab"):
            resumed = sim.reader(topics, start=parse_position(str(frontier)), until="now")
            assert values(resumed) == [value for value in order[count:] if value[0] in topics]
    drain(quiet)
    assert quiet.live_frontier > frontiers[-1]
    assert quiet.live_frontier.compare(quiet.frontier) == 0


# --- bad input --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["start", "until"])
@pytest.mark.parametrize(
    ("domain", "log", "message"), [("e", "", "another domain"), ("d", "old", "another incarnation")]
)
def test_position_of_another_order_is_refused(sim, name, domain, log, message):
    position = delivered_live(sim)[0].position
    foreign = replace(position, confirmed=Position(domain, log or position.log, 1))
    with pytest.raises(SettingsError, match=message):
        sim.reader(**{name: foreign})
    with pytest.raises(SettingsError, match=message):
        sim.subscriber("ab", start=foreign)


def test_position_from_the_future_is_refused(sim):
    position = delivered_live(sim)[-1].position
    sim.stamped_values()
    with pytest.raises(SettingsError, match="in the future: the latest stamp"):
        sim.reader(start=replace(position, confirmed=position.confirmed.at(1_000)))
    with pytest.raises(SettingsError, match="in the future: the slice log ends"):
        sim.reader("c", start=replace(position, key=(position.key[0] + 10**9, *position.key[1:])))


def test_position_that_the_job_does_not_stamp_in_time(sim):
    position = delivered_live(sim)[0].position
    with pytest.raises(SequencerUnavailable, match="is not stamped yet"):
        sim.reader("a", start=position, outage_timeout_s=5)


@pytest.mark.parametrize("how", ["trimmed", "replaced"])
def test_position_outlives_the_slice_log_only_for_its_own_topics(sim, how):
    events = delivered_live(sim)
    sim.stamped_values()
    if how == "trimmed":
        sim.kafka.trim(sim.slices, sim.kafka.end(sim.slices))
        sim.sequencer.restart()
    else:
        replace_log(sim)
    assert values(drain(sim.reader(start=events[6].position))) == values(events[7:])
    with pytest.raises(EventsLost, match="Slice deleted"):
        sim.reader("bc", start=events[6].position)


def test_position_whose_slices_the_job_never_read(sim):
    events = delivered_live(sim)
    replace_log(sim)
    with pytest.raises(Contradiction, match=DIFFERS):
        sim.reader(start=events[-1].position)
    with pytest.raises(EventsLost, match="has other slices"):
        sim.reader("bc", start=events[-1].position)


def test_position_whose_stamps_were_deleted(sim):
    position = delivered_live(sim)[0].position
    sim.stamped_values()
    publish(sim, 1)
    sim.stamped_values()
    for at in (Partition("d.stamps", 0), Partition("d.stamps", 1)):
        sim.kafka.trim(at, sim.kafka.end(at) - 1)
    with pytest.raises(EventsLost, match="Stamps deleted"):
        sim.reader(start=position)


@pytest.mark.parametrize("topics", ["a", "b"])
@pytest.mark.parametrize("how", ["retention", "compaction"])
def test_position_of_an_event_that_was_deleted_before_its_stamp(sim, how, topics):
    sim.subscriber("c")  # its grant shows that topics are Kafka topics
    (reader,) = ahead(sim, "a")
    sim.write("a", "deleted", key=b"k")
    (event,) = drain(reader)
    if how == "retention":
        sim.kafka.trim(Partition("a", 0), 1)
    else:
        sim.write("a", "replaces it", key=b"k")
        sim.kafka.compact(Partition("a", 0))
    sim.running = True
    with pytest.raises(Contradiction, match=DIFFERS):
        sim.reader(topics, start=event.position, on_lost="skip")


def delete_topic(sim, topic):
    sim.sequencer.ids[topic] = sim.transport().topic_id(topic)
    sim.kafka.delete(topic)
    sim.sequencer.retire()
    sim.running = True


@pytest.mark.parametrize(("deleted", "topics"), [("a", "abc"), ("b", "abc"), ("a", "bc")])
def test_every_position_resumes_exactly_after_a_topic_was_deleted_before_its_stamps(sim, deleted, topics):
    (reader,) = ahead(sim, "abc")
    publish(sim)
    events = drain(reader)
    progress, left = reader.live_frontier, topics.replace(deleted, "")
    delete_topic(sim, deleted)
    for event in events[6:12]:  # the middle slice
        assert values(drain(sim.reader(topics, start=event.position))) == after(values(events), *values([event]), left)
    assert drain(sim.reader(topics, start=progress)) == []


def test_frontier_passes_a_lost_event(sim):
    sim.write("c", "first")
    sim.tick(0.1)
    reader = sim.reader("ab", start="now", on_lost="skip")
    assert drain(reader) == []
    sim.running = False
    sim.write("b", "live")
    assert values(drain(reader)) == ["live"]
    before = reader.live_frontier
    sim.write("a", "lost")
    sim.write("a", "also lost")
    sim.stamped_values()
    sim.kafka.trim(Partition("a", 0), sim.kafka.end(Partition("a", 0)))
    lost = reader.poll(5)
    assert isinstance(lost, Lost)
    assert before.confirmed.g < lost.g <= reader.live_frontier.confirmed.g


def test_loss_notice_is_neither_skipped_nor_a_way_back(sim):
    subscriber = sim.live(on_lost="skip")
    sim.running = False
    sim.write("a", "stays")
    (event,) = drain(subscriber)
    sim.write("b", "expires")
    sim.kafka.trim(Partition("b", 0), 1)
    sim.running = True
    (notice,) = drain(subscriber)
    assert isinstance(notice, Lost)
    assert notice.position == event.position
    with pytest.raises(Contradiction, match="removed records of 'b'"):
        sim.reader(start=event.position)


# --- position stores --------------------------------------------------------------------------------------------------


class Shop:
    """An application that stores the value of each event, with its position."""

    def __init__(self, sim, path):
        self.sim, self.store, self.connection = sim, SqlitePositions(path), sqlite3.connect(path)
        self.connection.execute("CREATE TABLE effects (value)")

    def start(self, topics="ab", *, live=True, **settings):
        self.sim.running = True
        settings |= {"live": True, "live_transport": self.sim.transport()} if live else {}
        return self.sim.subscriber(topics, positions=self.store, **settings)

    def ahead(self):
        subscriber = self.start()
        assert drain(subscriber) == []
        self.sim.running = False
        return subscriber

    def commit(self, subscriber, events):
        for event in events:
            with self.connection:
                self.connection.execute("INSERT INTO effects VALUES (?)", (event.value.decode(),))
                subscriber.ack(event, within=self.connection)

    @property
    def effects(self):
        return [value for (value,) in self.connection.execute("SELECT value FROM effects ORDER BY rowid")]

    @property
    def row(self):
        return parse_position(self.connection.execute("SELECT place FROM totalorder_positions").fetchone()[0])


@pytest.fixture
def shop(sim, tmp_path):
    made = Shop(sim, tmp_path / "shop.db")
    with closing(made.connection):
        yield made


@pytest.mark.parametrize(("topics", "live"), [("ab", True), ("ab", False), ("c", True)])
def test_next_process_resumes_from_an_unconfirmed_commit(sim, shop, topics, live):
    first = shop.ahead()
    publish(sim)
    shop.commit(first, drain(first)[:7])
    assert first.poll(5) is None  # the position in Kafka is saved meanwhile
    assert isinstance(shop.row, LivePosition)
    second = shop.start(topics, live=live, initial="now")
    assert isinstance(shop.row, Position)
    shop.commit(second, drain(second))
    assert shop.effects == sim.stamped_values()


def test_row_becomes_a_stamped_position_and_kafka_follows(sim, shop):
    subscriber = shop.ahead()
    publish(sim)
    events = drain(subscriber)
    shop.commit(subscriber, events[:7])
    sim.stamped_values()
    assert subscriber.poll(5) is None
    stamped = list(sim.reader(live=False, until="now"))
    assert stamped[6].position <= subscriber.position == shop.row < stamped[7].position
    shop.commit(subscriber, events[7:])
    subscriber.close()
    assert isinstance(shop.row, Position)
    assert drain(shop.start(live=False)) == []


def test_repeated_and_rolled_back_acknowledgements_are_detected(sim, shop):
    subscriber = shop.ahead()
    publish(sim)
    events = drain(subscriber)
    shop.commit(subscriber, events[:2])
    for is_stamped in (False, True):
        with pytest.raises(AlreadyDone):
            shop.commit(subscriber, events[1:2])
        sim.running = not is_stamped
        subscriber.poll(5)
    subscriber.ack(events[2], within=shop.connection)
    shop.connection.rollback()
    with pytest.raises(NotCommitted):
        shop.commit(subscriber, events[3:])
    shop.commit(subscriber, events[2:])
    assert shop.effects == sim.stamped_values()


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("fault", ["log replaced", "event removed"])
def test_after_a_contradiction_every_next_process_stops_until_it_is_given_a_start(sim, shop, fault, is_killed):
    first = shop.ahead()
    publish(sim)
    shop.commit(first, drain(first))
    if fault == "log replaced":
        replace_log(sim)
    else:
        sim.kafka.trim(Partition("b", 0), 1)
        sim.running = True
    if not is_killed:
        with pytest.raises(Contradiction, match=DIFFERS), first:
            drain(first)
    for live in (True, False):
        with pytest.raises(Contradiction, match=DIFFERS) as raised:
            shop.start(live=live, on_lost="skip")
    assert f"--start {shop.row.confirmed}" in str(raised.value)
    again = drain(shop.start(start=shop.row.confirmed, on_lost="skip"))
    assert sum(not isinstance(item, Lost) for item in again) == len(shop.effects) - (fault == "event removed")


@pytest.mark.parametrize("killed_after", [None, 7, 8, 9, 15])
def test_a_store_continues_without_repeats_after_a_topic_was_deleted_before_its_stamps(sim, shop, killed_after):
    subscriber = shop.ahead()
    publish(sim)
    events = drain(subscriber)
    shop.commit(subscriber, done := events[:killed_after])
    delete_topic(sim, "b")
    sim.write("a", "a last")
    with shop.start() if killed_after else subscriber as subscriber:
        shop.commit(subscriber, drain(subscriber))
    assert shop.effects == [*values(done), *after(values(events), values(done)[-1], "a"), "a last"]
    assert drain(shop.start()) == []


def test_compaction_after_the_stamp_is_no_contradiction(sim, shop, monkeypatch):
    monkeypatch.setattr(FetchedEvents, "end_from", lambda *_: None)  # as when the live side's copy was evicted
    subscriber = shop.ahead()
    sim.kafka.policies["a"] = "compact"
    sim.write("a", "old", key=b"k")
    subscriber._session._transport.paused.add(Partition("a", 0, sim.kafka.ids["a"]))
    events = drain(subscriber)
    sim.write("a", "new", key=b"k")
    shop.commit(subscriber, events + drain(subscriber))
    sim.stamped_values()
    sim.kafka.compact(Partition("a", 0))
    subscriber._session._transport.paused.clear()
    assert drain(subscriber) == []
    assert (shop.effects, subscriber.metrics().unconfirmed, subscriber.metrics().compacted) == (["old", "new"], 0, 0)


@pytest.mark.parametrize(
    ("log", "g", "message"), [("old", 1, "does not match the domain"), ("", 1_000, "ahead of the domain")]
)
def test_stored_live_position_of_another_order_or_from_the_future(sim, shop, log, g, message):
    first = shop.ahead()
    publish(sim)
    shop.commit(first, drain(first))
    wrong = replace(shop.row, confirmed=Position("d", log or shop.row.log, g))
    with shop.connection:
        shop.connection.execute("UPDATE totalorder_positions SET place = ?", (str(wrong),))
    with pytest.raises(StateError, match=message):
        shop.start()


def test_events_of_two_readers_are_equal_although_their_positions_have_different_texts(sim):
    sim.running = False
    sim.write("a", "one")
    (live,) = drain(sim.reader())
    sim.stamped_values()
    (stamped,) = drain(sim.reader())
    assert str(live.position) != str(stamped.position)
    assert (live == stamped, live != stamped, len({live, stamped})) == (True, False, 1)
