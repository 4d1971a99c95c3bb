"""An export writes the domain's order, unchanged and once, across restarts, takeovers and changes of its topics."""

import json
import time

import pytest
from kafka import TopicPartition
from ordered_topics.shop import values

from totalorder import EventsLost, Fenced, SettingsError, parse_position
from totalorder.export import records
from totalorder.export.loop import Export
from totalorder.export.topic import OrderedTopic
from totalorder.export.verify import Verdict

pytestmark = pytest.mark.broker


def test_records_are_unchanged_and_a_restart_continues_the_order(shop):
    now_ms = round(time.time() * 1000)
    odd = [("a", b"1"), ("null", None), ("a", b""), (records.TOPIC, b"its own")]
    shop.send(shop.orders, None, key=b"tombstone", timestamp=now_ms - 5_000)
    shop.send(shop.payments, b"", key=b"", headers=odd)
    shop.send(shop.payments, bytes(range(256)))
    shop.publish(97)
    with shop.exporting() as running:
        running.wait_for(100)
        shop.sequencer.stamping.clear()
        shop.publish(100)
        running.wait_for(200)  # without stamps
        shop.sequencer.stamping.set()
    shop.publish(100)
    shop.export(100)  # with start="earliest" again
    order, (written,) = shop.order(300), shop.partitions()

    def unchanged(one, added=0):
        return one.key, one.value, one.timestamp_ms, one.headers[: len(one.headers) - added]

    assert [unchanged(record, 5) for record in written] == [unchanged(event) for event in order]
    for number, (record, event) in enumerate(zip(written, order, strict=True), 1):
        added = {name.removeprefix("totalorder."): value.decode() for name, value in record.headers[-5:]}
        added.pop("position")
        source = {"topic": event.topic, "partition": str(event.partition), "offset": str(event.offset)}
        assert added == {**source, "sequence": str(number)}
    position = parse_position(records.header(written[149].headers, records.POSITION).decode())
    assert values(shop.order(150, start=position)) == values(order[150:])
    assert shop.verify() == Verdict(equal=300)


def test_an_export_has_started_when_it_says_so(shop, caplog):
    """A signal interrupts a starting export, with exit code 130."""
    export, states = Export(shop.settings(), "earliest"), []

    def stop_at_message(record):
        if record.getMessage().startswith("exporting to"):
            states.append(export.state)
            export.stop()

    with caplog.at_level("INFO", "totalorder.export"), caplog.filtering(stop_at_message):
        export.run()

    assert states == ["ok"]


def test_each_partition_is_the_filtered_order_of_its_header_values(shop):
    for n in range(60):
        headers = [("tenant", b"first"), ("tenant", b"t%d" % (n % 9))] if n % 10 else []
        shop.producer.produce(shop.topics[n % 2], json.dumps({"n": n}).encode(), b"k", headers=headers)
    shop.producer.flush(30)
    shop.export(50, partitions=4, partition_by="header:tenant", where="n >= 10", live=False)
    order = shop.order(50, where="n >= 10")
    expected = [[], [], [], []]
    for event in order:
        by_key = event._replace(key=event.headers[-1][1] if event.headers else None)
        expected[records.Placement("key", 4)(by_key)].append(event.value)
    assert [values(partition) for partition in shop.partitions()] == expected
    assert sum(map(bool, expected)) > 2
    assert shop.verify() == Verdict(equal=50)


@pytest.mark.parametrize("live", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_pattern_exports_new_topics_from_their_first_events_whether_running_or_stopped(shop, live):
    pattern = {"pattern": f"{shop.domain}-.*"}

    def add_topic(stem, events):
        shop.create(topic := f"{shop.domain}-{stem}")
        for number in range(events):
            shop.producer.produce(topic, f"{stem} {number}".encode())
        shop.publish(2)
        shop.sequencer.add(topic)

    with shop.exporting(commit_interval_ms=10_000, live=live, **pattern) as running:  # a transaction stays open
        shop.publish(2)
        running.wait(lambda: running.export.topic.state.sequence == 2, "the events are written")
        add_topic("refunds", 5)
        running.wait(lambda: running.export.topic.state.sequence == 9, "the new topic is written")
    add_topic("returns", 100)
    order = shop.order(111, topics=None, **pattern)
    assert shop.verify(**pattern).unseen == [f"{shop.domain}-returns"]
    shop.export(102, live=live, **pattern)
    assert values(shop.exported()) == values(order)
    assert shop.verify(**pattern) == Verdict(equal=111)


def join(shop, stem, events, before_stamps=lambda: None):
    """Create a topic with events, and wait for their stamps."""
    shop.create(topic := f"{shop.domain}-{stem}")
    shop.sequencer.stamping.clear()
    for number in range(events):
        shop.send(topic, f"{stem} {number}".encode())
    shop.sequencer.add(topic)
    before_stamps()
    shop.sequencer.stamping.set()
    shop.order(events, topics=[topic])


@pytest.mark.long
@pytest.mark.parametrize(("live", "resets"), [(True, False), (False, True)])
def test_a_pattern_export_is_verified_from_its_first_record_if_only_new_topics_follow_its_backlog(shop, live, resets):
    pattern = {"pattern": f"{shop.domain}-.*"}
    shop.order(len(shop.publish(4)))
    if resets:
        shop.run(resets=True, **pattern)
    with shop.exporting(live=live, **pattern) as running:
        running.wait_for(4)
        join(shop, "refunds", 3, lambda: running.wait_for(7 if live else 4))
        running.wait_for(7)
    join(shop, "returns", 2)
    shop.export(2, live=live, **pattern)
    assert values(shop.exported()) == values(shop.order(9, topics=None, **pattern))
    assert shop.verify(**pattern) == Verdict(equal=9)


@pytest.mark.long
def test_a_wider_pattern_applies_from_the_restart(shop):
    shop.publish(4)
    shop.export(2, pattern=shop.orders)
    with pytest.raises(SettingsError, match=r"Added topic has earlier events.*`--reset --start saved`"):
        shop.run(pattern=f"{shop.domain}-.*")
    shop.run("saved", resets=True, pattern=f"{shop.domain}-.*")
    with shop.exporting(pattern=f"{shop.domain}-.*") as running:
        shop.publish(4)
        running.wait_for(4)
    assert shop.verify(pattern=f"{shop.domain}-.*") == Verdict(equal=4, earlier=2)


@pytest.mark.long
def test_a_topic_that_joins_right_after_a_change_of_pattern_is_verified(shop):
    pattern = {"pattern": f"{shop.domain}-.*"}
    shop.send(shop.orders, b"first")
    shop.send(shop.orders, b"second")
    shop.order(2)
    shop.export(2, pattern=shop.orders)
    with shop.exporting(**pattern) as running:
        join(shop, "refunds", 3, lambda: running.wait_for(3))
    join(shop, "returns", 2)
    shop.export(2, **pattern)
    assert shop.verify(**pattern) == Verdict(equal=5, earlier=2)


@pytest.mark.long
def test_an_old_event_extends_only_a_default_retention(shop, caplog):
    out, day_ms = f"{shop.domain}.out", 86_400_000
    shop.create(archive := f"{shop.domain}-archive", retention_ms="-1")
    shop.sequencer.add(archive)
    for days, flags in ((8, {}), (30, {"to_configs": {"retention.ms": "1000", "typo": "1"}, "replication_factor": 2})):
        shop.send(archive, timestamp=round(time.time() * 1000) - days * day_ms)
        shop.export(1, topics=[archive], **flags)
        assert int(shop.inspector.describe(out).configs["retention.ms"]) // day_ms == days + 7
    assert shop.verify(topics=[archive]) == Verdict(equal=2)
    for flag in ("--to-config retention.ms=1000", "--to-config 'typo'", "--replication-factor 2", "--start"):
        assert f"{flag} has no effect" in caplog.text


def test_a_second_process_fences_the_first_and_repeats_its_open_transaction(shop):
    with shop.exporting(commit_interval_ms=10_000) as first:
        shop.publish(40)
        first.wait(lambda: first.export.topic.state.sequence == 40, "the events are written")
        with shop.exporting() as second:
            with pytest.raises(Fenced):
                first.join()
            shop.publish(10)
            second.wait(lambda: second.export.topic.saved["export"]["sequence"] == 50, "all are committed")
    assert values(shop.exported()) == values(shop.order(50))


def test_a_writer_that_was_replaced_between_transactions_reports_it(shop):
    shop.publish(8)
    old, new = OrderedTopic(shop.settings(partitions=4)), OrderedTopic(shop.settings())
    for topic in (old, new):
        shop.callback(topic.close)
        topic.prepare()
        topic.take_over()
        topic.commit({})
    events = shop.order(8)
    with pytest.raises(Fenced, match="another process has taken over"):  # noqa: PT012
        old.write(events)
        old.commit({})
    assert shop.exported() == []


@pytest.mark.long
def test_a_start_that_another_process_has_overtaken_repeats_nothing(shop, monkeypatch):
    shop.publish(20)
    shop.export(20)
    shop.publish(20)
    late = Export(shop.settings(), "earliest")
    prepare = late.topic.prepare
    monkeypatch.setattr(late.topic, "prepare", lambda: prepare() and None)  # as if it had looked before that export
    monkeypatch.setattr("ordered_topics.shop.Export", lambda *_: late)
    shop.export(20)
    assert values(shop.exported()) == values(shop.order(40))


def test_a_standby_takes_over(shop):
    shop.publish(10)
    with shop.exporting(standby=True) as first:
        first.wait_for(10)
        with shop.exporting(standby=True) as second:
            second.wait(lambda: second.export.state == "standby", "the second process waits")
            first.export.stop()
            first.join()
            shop.publish(10)
            second.wait_for(10)
    assert values(shop.exported()) == values(shop.order(20))


def test_deleted_events_stop_the_export_or_leave_a_marker_in_each_partition(shop):
    shop.publish(4)
    shop.export(4, partitions=2)
    shop.send(shop.orders, b"kept", partition=1)
    shop.order(5)
    shop.send(shop.orders, b"deleted", partition=0)
    shop.order(6)
    shop.send(shop.payments, b"last", partition=0)
    shop.admin.delete_records({TopicPartition(shop.orders, 0): 2})
    with pytest.raises(EventsLost, match=r"add `--on-lost skip`$"):
        shop.run()
    assert values(shop.exported())[4:] == [b"kept"]
    shop.export(2, on_lost="skip")
    *_, one, other, last = shop.exported()
    assert (one.partition, other.partition, last.value) == (0, 1, b"last")
    assert (one.key, one.value, one.headers) == (None, None, other.headers)
    facts = {"topic": shop.orders, "partition": 0, "first_offset": 1, "last_offset": 1}
    assert json.loads(records.header(one.headers, records.LOST)) == {"v": 1, "kind": "events", "site": None, **facts}
    assert shop.verify() == Verdict(equal=5, markers=1, unverifiable=1)
