"""A position from a history that a restore has lost is refused, and no other."""

import dataclasses
import pickle
import sqlite3
from contextlib import closing

import pytest
from live_delivery.domain import drain, values
from sim.recovery import recover
from sim.restores import Consumer, RestorableDomain

from totalorder.cdc import Cursor
from totalorder.errors import HistoryLost, SettingsError
from totalorder.kafka.transport import Partition
from totalorder.subscriber import Position, SqlitePositions, parse_position
from totalorder.subscriber.positions.kafka import KafkaPositions

pytestmark = pytest.mark.slow

both_modes = pytest.mark.parametrize("live", [False, True], ids=["stamps", "live"])


@pytest.fixture
def domain():
    return RestorableDomain()


def backed_up(domain, consumer):
    """Let a consumer apply 20 events, and return a backup from then."""
    consumer.run()
    assert domain.stamp(20) == consumer.run()
    return domain.back_up()


def refusal(call):
    with pytest.raises(HistoryLost, match="restored from a backup") as caught:
        call()
    assert f"--start {caught.value.start}" in caught.value.remedy
    return caught.value


def execute(consumer, statement):
    with closing(sqlite3.connect(consumer.path)) as connection, connection:
        return connection.execute(statement).fetchall()


@both_modes
@pytest.mark.parametrize("kind", ["store", "bookmark"])
@pytest.mark.parametrize(("recovers", "count"), [(False, 100), (True, 31), (False, 3)])
def test_every_start_is_refused_and_the_remedy_misses_nothing(domain, tmp_path, kind, live, recovers, count):
    consumer = Consumer(domain, tmp_path, kind, live=live)
    backup = backed_up(domain, consumer)
    for _ in range(3):
        assert domain.stamp(10) == consumer.run()
    domain.restore(backup, recovers=recovers)
    new = domain.stamp(count)

    (start,) = {refusal(consumer.run).start for _ in range(5)}
    assert consumer.run(start) == new
    assert domain.stamp(2) == consumer.run()


@both_modes
@pytest.mark.parametrize("kind", ["store", "kafka", "bookmark"])
@pytest.mark.parametrize("count", [3, 200])
def test_a_process_that_runs_through_a_restore_names_it(domain, tmp_path, kind, live, count):
    consumer = Consumer(domain, tmp_path, kind, live=live)
    backup = backed_up(domain, consumer)
    consumer.open()
    domain.stamp(30)
    consumer.apply()
    domain.restore(backup)
    new = domain.stamp(count)

    start = refusal(consumer.apply).start
    consumer.close()
    assert consumer.run(start) == new


def test_a_reader_that_has_had_no_batch_since_its_start_notices_the_restore(domain, tmp_path):
    consumer = Consumer(domain, tmp_path, "bookmark")
    backup = backed_up(domain, consumer)
    assert domain.stamp(5) == consumer.run()
    consumer.open()
    consumer.apply()
    domain.restore(backup)
    assert domain.stamp(10) == consumer.run(refusal(consumer.apply).start)


@pytest.mark.parametrize("discards", [False, True])
def test_a_position_that_is_saved_into_the_restored_kafka_fences_nobody(domain, tmp_path, discards):
    consumer = Consumer(domain, tmp_path, "kafka")
    backup = backed_up(domain, consumer)
    for _ in range(6):
        consumer.run()
    consumer.open()
    domain.stamp(30)
    events = drain(consumer.stream)
    domain.restore(backup)
    consumer.stream.ack(events[-1])
    new = domain.stamp(100)

    (start,) = {refusal(consumer.run).start for _ in range(2)}
    assert consumer.run("now" if discards else start) == ([] if discards else new)
    consumer.open()
    domain.suspended += 1_000  # it now searches the positions topic for a successor
    assert domain.stamp(2) == values(drain(consumer.stream))


def test_a_store_that_lagged_the_backup_continues_despite_its_later_generation(domain, tmp_path):
    consumer = Consumer(domain, tmp_path, "store")
    consumer.run()
    published = domain.stamp(20)
    backup = domain.back_up()
    for _ in range(3):
        consumer.run(most=4)
    domain.restore(backup)
    published += domain.stamp(40)
    consumer.run()
    assert consumer.applied == published


@pytest.mark.parametrize("count", [3, 100])
def test_a_row_of_an_earlier_release_is_checked_against_the_reservations(domain, tmp_path, count):
    consumer = Consumer(domain, tmp_path, "store")
    backup = backed_up(domain, consumer)
    assert domain.stamp(30) == consumer.run()
    execute(consumer, "UPDATE totalorder_positions SET nonce = 'earlier'")
    domain.restore(backup)
    new = domain.stamp(count)

    (start,) = {refusal(consumer.run).start for _ in range(3)}
    assert consumer.run(start) == new


@pytest.mark.broker
def test_a_position_topic_on_another_cluster_is_refused_and_reset(domain, broker, unique_name):
    topic = unique_name("position")

    def run(start="saved"):
        with (
            KafkaPositions(topic, bootstrap_servers=broker.bootstrap_servers) as store,
            domain.subscriber("ab", positions=store, start=start, initial="earliest") as subscriber,
        ):
            events = drain(subscriber)
            with store.transaction() as transaction:
                subscriber.ack(events[-1], within=transaction)
        return values(events)

    assert domain.stamp(20) == run()
    backup = domain.back_up()
    assert domain.stamp(30) == run()
    domain.restore(backup)
    assert domain.stamp(100) == run(refusal(run).start)


def test_a_row_that_repair_has_advanced_needs_no_reservation(domain, tmp_path):
    consumer = Consumer(domain, tmp_path, "store")
    backed_up(domain, consumer)
    before = Position.parse(execute(consumer, "SELECT place FROM totalorder_positions")[0][0])
    new = domain.stamp(5)
    with closing(sqlite3.connect(consumer.path)) as connection, connection:
        SqlitePositions(consumer.path).repair(connection, id=consumer.id, before=before, position=before.at(before + 2))
    assert consumer.run() == new[2:]


def test_marks_from_the_lost_history_hide_no_new_record(domain, tmp_path):
    consumer = Consumer(domain, tmp_path, "store")
    consumer.run()
    unfinished, _ = domain.stamp(2)
    backup = domain.back_up()
    consumer.open()
    domain.stamp(10)
    marks = consumer.stream._source.marks
    marks.set_workers(1)
    events = drain(consumer.stream)
    with closing(sqlite3.connect(consumer.path)) as connection, connection:
        for event in events[1:]:
            marks.write_all(connection, [event], 0)
    domain.restore(backup)
    new = domain.stamp(20)

    assert consumer.run(refusal(consumer.run).start) == [unfinished, *new]


@pytest.mark.parametrize(
    ("live", "kept"),
    [
        (False, lambda position: position),
        (False, lambda position: pickle.loads(pickle.dumps(position))),
        (False, lambda position: Cursor.parse(str(Cursor(position=position))).position),
        (True, lambda position: parse_position(str(position))),
    ],
    ids=["object", "pickle", "cursor", "live text"],
)
def test_a_start_is_refused_in_each_form(domain, live, kept):
    domain.stamp(20)
    backup = domain.back_up()
    with domain.reader(live=live) as reader:
        for _ in range(3):
            domain.stamp(10)
            position = kept(drain(reader)[-1].position)
    domain.restore(backup)
    new = domain.stamp(100)

    refusal(lambda: domain.subscriber("ab", start=position))
    refusal(lambda: domain.subscriber("ab", initial=position))
    refusal(lambda: domain.reader(live=False, until=position))
    start = refusal(lambda: domain.reader(start=position)).start
    assert values(drain(domain.reader(start=start))) == new


def test_valid_bookmarks_survive_stale_duplicates_a_recovery_with_a_split_and_retention(domain):
    published = domain.stamp(40)
    bookmarks = [event.position.bookmark for event in drain(domain.reader(live=False))]
    assert recover(domain.sequencer, split_by=2)
    published += domain.stamp(10)
    for number in range(2):
        at = Partition("d.stamps", number)
        for record in domain.kafka.logs[at][2:4] * 5:
            domain.kafka.append(at, value=record.value, headers=record.headers)
        domain.kafka.trim(at, 2)
    published += domain.stamp(1)

    for index in range(9, 40, 3):
        with domain.reader(live=False, start=parse_position(bookmarks[index]), until="now") as reader:
            assert values(reader) == published[index + 1 :]


def test_a_witness_changes_neither_the_text_nor_the_value_of_a_position(domain):
    domain.stamp(1)
    position = domain.reader(live=False).poll(5).position
    plain, stored = Position("d", position.log, 1), parse_position(position.bookmark)
    assert position.bookmark == stored.bookmark != plain.bookmark
    assert {position, stored} == {plain}
    for form in (str, repr, dataclasses.astuple):
        assert form(position) == form(stored) == form(plain)


@pytest.mark.parametrize("witness", ["", "1", "0.1", "1.", "1.g", "1.1.1", "1." + "f" * 17])
def test_a_damaged_bookmark_is_invalid(witness):
    with pytest.raises(SettingsError, match="Invalid position"):
        parse_position(f"d/log/1_{witness}")
