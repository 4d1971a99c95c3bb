"""An export refuses what would lose, repeat or reorder events, and its remedies work."""

import re
import time

import pytest
from kafka import TopicPartition
from kafka.admin import ConfigResource, ConfigResourceType
from ordered_topics.shop import Shop, advice, values
from waiting import wait_until

from totalorder import Contradiction, SettingsError, StateError
from totalorder.export import records
from totalorder.export.topic import OrderedTopic, Unwritable
from totalorder.export.verify import Verdict

pytestmark = pytest.mark.broker


def alter(shop, topic, name, value):
    shop.admin.alter_configs([ConfigResource(ConfigResourceType.TOPIC, topic, {name: value})])
    wait_until(lambda: shop.inspector.describe(topic).configs[name] == value, "the broker has the config")


def test_unsuitable_targets_are_refused_before_anything_is_written(shop):
    shop.create(compacted := f"{shop.domain}.compacted", cleanup_policy="compact,delete")
    shop.create(used := f"{shop.domain}.used", 2)
    shop.send(used)
    for given, message in (
        ({"pattern": f"{shop.domain}.*"}, "its pattern matches"),
        ({"pattern": r".*\.position", "to_bootstrap_servers": shop.servers}, "its pattern matches"),
        ({"to": shop.orders}, "its topics include"),
        ({"to": f"{shop.domain}.stamps"}, "is a topic of the domain"),
        ({"to": "a b"}, "Invalid topic name"),
        ({"to": compacted}, "Target is compacted"),
        ({"to": used, "partitions": 3}, "has 2, not 3"),
        ({"to": used}, "records that no export wrote"),
    ):
        with pytest.raises((SettingsError, StateError), match=message) as error:
            shop.run(**given)
    assert not [name for name in shop.admin.list_topics() if re.match(rf"{shop.domain}\.(out|.*position$)", name)]
    shop.publish(2)
    alter(shop, compacted, "cleanup.policy", "delete")
    shop.export(2, id="uncompacted", to=compacted)
    assert values(shop.exported(compacted)) == values(shop.order(2))
    assert shop.call("--to", used, *advice(error, "--reset")) == 0
    shop.export(2, to=used)
    assert values(shop.exported(used)) == [b"v", *values(shop.order(2))]


def test_another_partition_count_is_left_out_or_given_to_a_new_topic(shop):
    shop.create(out := f"{shop.domain}.out", 2)
    shop.publish(6)
    with pytest.raises(SettingsError, match="Leave out --partitions, or export to a new topic"):
        shop.run(partitions=3)
    shop.export(6)
    shop.export(6, partitions=3, to=f"{out}3")
    assert values(shop.exported()) == values(shop.exported(f"{out}3")) == values(shop.order(6))
    assert [len(shop.partitions(name)) for name in (out, f"{out}3")] == [2, 3]


def test_a_reset_without_a_saved_position_needs_another_start(shop):
    shop.publish(2)
    with pytest.raises(SettingsError, match="Give another --start"):
        shop.run("saved", resets=True)
    assert shop.call("--reset", "--start", "earliest") == 0
    shop.export(2, None)
    assert values(shop.exported()) == values(shop.order(2))


@pytest.mark.long
def test_a_changed_target_is_refused_until_it_is_reset(shop):
    out = f"{shop.domain}.out"
    shop.publish(10)
    shop.export(10, partitions=2)
    with pytest.raises(SettingsError, match="belongs to the export with id 'export'"):
        shop.run(id="other")
    with pytest.raises(SettingsError, match="Id is in use: 'export' has received events") as in_use:
        shop.run(None, to=f"{out}2")
    with pytest.raises(StateError, match="Partitioning has changed"):
        shop.run(partition_by="header:tenant")
    shop.admin.create_partitions({out: 3})
    wait_until(lambda: shop.inspector.describe(out).partitions == 3, "the partition is added")
    with pytest.raises(StateError, match="would continue in 3 by key") as error:
        shop.run()
    shop.publish(2)
    assert shop.call(*advice(error, "--reset")) == 0
    shop.export(2)
    assert values(shop.exported()) == values(shop.order(12))
    shop.delete(out)
    with pytest.raises(StateError, match="Target was deleted"):
        shop.run()
    shop.create(out)
    with pytest.raises(StateError, match="Target was recreated") as error:
        shop.run()
    assert shop.call("--reset", "--start", "earliest") != 0
    assert advice(error, "--to") == ["--to", "NEW", *advice(in_use, "--start")]
    shop.export(12, advice(in_use, "--start")[1], to=f"{out}2")
    assert values(shop.exported(f"{out}2")) == values(shop.order(12))
    assert shop.verify(to=f"{out}2") == Verdict(equal=12)


def test_a_foreign_record_stops_a_running_export_and_the_next_one(shop):
    with shop.exporting() as running:
        shop.publish(4)
        running.wait_for(4)
        shop.send(f"{shop.domain}.out", b"foreign")
        shop.publish(4)
        with pytest.raises(StateError, match=r"Foreign record: .*out\[0\]@"):
            running.join()
    with pytest.raises(Contradiction, match="the export did not write it"):
        shop.verify()
    with pytest.raises(StateError, match="Foreign record") as error:
        shop.run()
    assert shop.call(*advice(error, "--reset")) == 0
    shop.export(4)
    assert values(shop.exported()) == [b"foreign", *values(shop.order(8))]
    assert shop.verify() == Verdict(equal=4, earlier=4)


@pytest.mark.long
def test_a_deleted_position_is_found_again_in_the_last_record(shop):
    shop.publish(10)
    shop.export(10, partitions=3)
    shop.delete(f"{shop.domain}.out.position")
    shop.publish(10)
    with pytest.raises(StateError, match="Saved position is missing") as error:
        shop.run()
    assert shop.call(*advice(error, "--reset")) == 0
    shop.export(10)
    assert values(shop.exported()) == values(shop.order(20))
    assert [records.sequence_of(record.headers) for record in shop.exported()] == list(range(1, 21))


@pytest.mark.long
def test_an_event_that_the_target_cannot_hold_stops_the_export_after_the_earlier_ones(shop):
    out, now_ms, day_ms = f"{shop.domain}.out", round(time.time() * 1000), 86_400_000
    shop.create(out, max_message_bytes="2000", retention_ms=str(day_ms), message_timestamp_after_max_ms="60000")
    cases = (
        ({"value": bytes(1_900)}, "Record too large"),
        ({"timestamp": now_ms - 2 * day_ms}, "would delete it at once"),
        ({"timestamp": now_ms + 1_800_000}, "too far ahead"),
    )
    for fields, *_ in cases:
        shop.send(shop.orders, b"good", partition=0)
        shop.send(shop.orders, partition=0, **fields)
    configs = {}
    for number, (_, message) in enumerate(cases):
        with pytest.raises(Unwritable, match=message) as error:
            shop.run(to_configs=configs)
        assert len(shop.exported()) == 2 * number + 1
        configs.update([advice(error, "--to-config")[1].split("=")])
    shop.export(1, to_configs=configs)
    assert shop.verify() == Verdict(equal=6)


@pytest.mark.long  # a rare mistake
def test_two_exports_that_feed_each_other_stop_before_a_repeat(broker, unique_name):
    with Shop(broker.bootstrap_servers, unique_name("shop"), "there") as shop:
        (there,) = shop.more
        with shop.exporting(to=there) as forth, shop.exporting(id="back", topics=[there], to=shop.payments):
            shop.send(shop.orders, b"once")
            with pytest.raises(Unwritable, match="Exports feed each other") as error:
                forth.join()
        assert values(shop.exported(there)) == [b"once"]
        shop.send(shop.orders, b"next")
        assert f"Remove {shop.payments} " in error.value.remedy
        assert shop.call("--to", there, *advice(error, "--reset"), topics=[shop.orders]) == 0
        shop.export(1, to=there, topics=[shop.orders])
        assert values(shop.exported(there)) == [b"once", b"next"]


def test_verify_names_the_first_difference(shop):
    shop.publish(4)
    a, b, c, d = order = shop.order(4)

    def verify(name, events):
        topic = OrderedTopic(shop.settings(to=f"{shop.domain}.{name}"))
        shop.callback(topic.close)
        topic.prepare()
        topic.take_over()
        topic.commit({"position": str(a.position.at(0))})
        topic.write(events)
        topic.commit({"position": str(d.position)})
        return shop.verify(to=topic.name)

    for name, events, message in (
        ("swapped", [a, c, b, d], r"@\d+: it is .*, but the order has"),
        ("short", [a, b, c], "is missing"),
        ("changed", [a, b._replace(value=b"other"), c, d], "wrong value"),
    ):
        with pytest.raises(Contradiction, match=message):
            verify(name, events)
    assert verify("equal", order) == Verdict(equal=4)
    equal = f"{shop.domain}.equal"
    shop.admin.delete_records({TopicPartition(equal, 0): 1})
    assert shop.verify(to=equal) == Verdict(equal=3, earlier=1)
