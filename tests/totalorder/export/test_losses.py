"""An export notices what its sources, its target or its position have lost, and `--verify` compares what is left."""

from contextlib import closing

import pytest
from ordered_topics.shop import advice, values

from totalorder import Contradiction, EventsLost, StateError
from totalorder.cli.app import main
from totalorder.export import records
from totalorder.export.integrity import NEW_TOPIC
from totalorder.export.sources import parse_any_position
from totalorder.export.topic import OrderedTopic
from totalorder.export.verify import Verdict
from totalorder.kafka.producing.state import StateWriter

pytestmark = pytest.mark.broker
RELEASED = ("id", "topic_id", "partition_by", "where", "sequence", "first_offsets", "checked", "since", "origin")
"""The fields of the first release's state."""


def position_writer(shop):
    return closing(StateWriter(f"{shop.domain}.out.position", shop.servers, {}))


def save(shop, state):
    with position_writer(shop) as writer:
        writer.take_over()
        writer.commit(state)


def released(state):
    return state | {"export": {name: state["export"][name] for name in RELEASED}}


def export_singly(shop, events, **given):
    """Export each event in its own transaction. Return the state after each, and the final one."""
    states = []
    with shop.exporting(**given) as running:
        for number in range(1, events + 1):
            shop.publish(1)
            running.wait_for(number)
            states.append(running.export.topic.saved)
    return [*states, running.export.topic.saved]


def truncate_target(shop, kept, state):
    """Leave the target with its first transactions, as an unclean leader election does."""
    out, partitions = f"{shop.domain}.out", shop.partitions()
    shop.delete(out)
    shop.create(out, len(partitions))
    state["export"]["topic_id"] = shop.inspector.describe(out).id
    with position_writer(shop) as writer:
        writer.take_over()
        for one in (one for found in partitions for one in found if records.sequence_of(one.headers) <= kept):
            writer.produce(out, one.value, one.key, one.partition, headers=list(one.headers))
            writer.commit(state)


def export_unstamped(shop, running):
    shop.publish(4)
    running.wait_for(4)
    shop.order(4)
    shop.sequencer.stamping.clear()
    unstamped = shop.publish(8)
    running.wait_for(12)
    return unstamped


@pytest.fixture(autouse=True)
def _close_without_stamps(monkeypatch):
    monkeypatch.setattr("totalorder.subscriber.live.subscribing.CLOSE_WAIT_S", 0.1)


# --- sources ----------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("is_running", [True, False])
def test_a_topic_that_is_deleted_before_its_stamps_causes_no_stop_and_no_repeat(shop, is_running):
    with shop.exporting() as running:
        shop.sequencer.unread = [*export_unstamped(shop, running)[1::2], b"last payment"]
        shop.send(shop.payments, b"last payment")
        running.wait_for(13)
        before = values(shop.exported())
        if not is_running:
            running.export.stop()
            running.join()
        shop.delete(shop.payments)
        shop.sequencer.stamping.set()
        with shop.sequencer.apart_from(shop.payments):
            shop.sequencer.event_topics.remove(shop.payments)
        shop.order(6, topics=[shop.orders])
        shop.send(shop.orders, b"after")
        running.wait_for(14) if is_running else shop.export(1)
    assert values(shop.exported()) == [*before, b"after"]
    assert shop.verify(pattern=f"{shop.domain}-.*") == Verdict(equal=7, unverifiable=7)


@pytest.mark.long
def test_on_lost_skip_continues_without_repeats_when_the_stamps_differ(shop):
    with shop.exporting(partitions=2) as running:
        export_unstamped(shop, running)
        shop.send(shop.payments, b"last payment")
        running.wait_for(13)
        before, shop.sequencer.last_topic = values(shop.exported()), shop.orders
        shop.sequencer.stamping.set()
        with pytest.raises(Contradiction, match="differs from the stamps") as error:
            running.join()
    shop.export(0, on_lost=advice(error, "--on-lost")[1])
    shop.send(shop.orders, b"after")
    shop.export(1)
    assert values(shop.exported()) == [*before, b"after"]
    assert shop.verify() == Verdict(equal=1, earlier=13)


@pytest.mark.long
def test_stamps_that_differ_need_a_new_topic_after_a_reset_or_without_the_last_records(shop):
    with shop.exporting() as running:
        export_unstamped(shop, running)
        shop.send(shop.payments, b"last payment")
        running.wait_for(13)
    shop.sequencer.last_topic = shop.orders
    shop.sequencer.stamping.set()
    order = shop.order(13)
    with pytest.raises(Contradiction) as forced:
        shop.run(parse_any_position(running.export.topic.saved["position"]), resets=True, on_lost="skip")
    assert forced.value.remedy == NEW_TOPIC
    shop.trim(f"{shop.domain}.out")
    with pytest.raises(StateError, match="has deleted the last records") as error:
        shop.run(on_lost="skip")
    assert error.value.remedy == NEW_TOPIC
    shop.export(13, advice(error, "--to")[-1], to=f"{shop.domain}.new")
    assert values(shop.exported(f"{shop.domain}.new")) == values(order)


@pytest.mark.long
def test_stamps_that_differ_in_a_federation_need_a_new_topic(shop, tmp_path):
    site = f'rank = 0\ndomain = "{shop.domain}"\nbootstrap_servers = "{shop.servers}"'
    (path := tmp_path / "federation.toml").write_text(f'name = "shop"\n[sites.eu]\n{site}')
    shop.sequencer.wait_for_slice_log()
    with pytest.raises(SystemExit, match="0"):
        main(["sites", "join", "--federation", str(path)])
    given = {"federation": str(path), "topics": [f"eu/{topic}" for topic in shop.topics]}
    with shop.exporting(**given) as running:
        shop.sequencer.unread = export_unstamped(shop, running)[:1]
        shop.sequencer.stamping.set()
        with pytest.raises(Contradiction) as error:
            running.join()
    assert error.value.remedy == NEW_TOPIC
    shop.export(11, advice(error, "--to")[-1], to=f"{shop.domain}.new", **given)
    assert values(shop.exported(f"{shop.domain}.new")) == values(shop.order(11))


@pytest.mark.long
def test_a_position_whose_stamps_were_deleted_continues_after_the_advised_reset(shop):
    with shop.exporting() as running:
        export_unstamped(shop, running)
    shop.sequencer.stamping.set()
    before = values(shop.order(12))
    for partition in range(2):
        shop.trim(f"{shop.domain}.stamps", partition)
    shop.send(shop.orders, b"after")
    with pytest.raises(EventsLost) as error:
        shop.run(on_lost="skip")
    assert shop.call("--on-lost", "skip", *advice(error, "--reset")) == 0
    shop.export(1)
    assert values(shop.exported()) == [*before, b"after"]


# --- the target and the position --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "loser",
    [
        "target",
        pytest.param("target of the first release", marks=pytest.mark.long),
        pytest.param("position", marks=pytest.mark.long),
        pytest.param("both", marks=pytest.mark.long),
    ],
)
def test_the_loss_of_the_last_transaction_is_noticed_and_repaired(shop, loser):
    *_, older, _, last = export_singly(shop, 3)
    if loser == "position":
        save(shop, older)
    else:
        truncate_target(shop, 2, {"target": last, "both": older}.get(loser) or released(last))
    shop.publish(1)
    with pytest.raises(StateError, match="has lost records" if "target" in loser else "is out of date") as error:
        shop.run()
    assert shop.call(*advice(error, "--reset")) == 0
    shop.export(1 if loser == "position" else 2)
    (found,) = shop.partitions()
    assert values(found) == values(shop.order(4))
    numbers = [records.sequence_of(one.headers) for one in found]
    assert numbers == sorted(set(numbers))


@pytest.mark.long
def test_a_loss_in_one_of_several_partitions_needs_a_new_topic(shop):
    truncate_target(shop, 3, export_singly(shop, 4, partitions=2)[-1])
    with pytest.raises(StateError, match="has lost records") as error:
        shop.run()
    shop.export(4, advice(error, "--to")[-1], to=f"{shop.domain}.new")
    assert values(shop.exported(f"{shop.domain}.new")) == values(shop.order(4))


def test_a_state_of_the_first_release_continues(shop):
    state = released(export_singly(shop, 3, partitions=2)[-1])
    state["export"]["checked"] = [offsets.stop for offsets in shop.inspector.settled_ranges(f"{shop.domain}.out", 2)]
    save(shop, state)
    shop.publish(3)
    shop.export(3)
    assert shop.verify() == Verdict(equal=6)


@pytest.mark.parametrize(("brokers", "replicas", "in_sync"), [(2, 2, "1"), (5, 3, "2")])
def test_both_topics_are_replicated_like_those_of_a_domain(shop, monkeypatch, caplog, brokers, replicas, in_sync):
    topic, asked = shop.enter_context(closing(OrderedTopic(shop.settings()))), []

    def create(new):
        asked.append((new.replicas, *map(new.configs.get, ("min.insync.replicas", "unclean.leader.election.enable"))))
        shop.create(new.name, cleanup_policy=new.configs["cleanup.policy"])
        return shop.inspector.describe(new.name)

    monkeypatch.setattr(topic.inspector._admin, "describe_cluster", lambda: {"brokers": range(brokers)})
    monkeypatch.setattr(topic.inspector, "create", create)
    topic.prepare()
    topic.take_over()
    assert asked == [(replicas, in_sync, "false")] * 2
    assert f"Reassign its partitions to {replicas} replicas" in caplog.text


# --- verify -----------------------------------------------------------------------------------------------------------


def write(shop, events, until, **given):
    with closing(OrderedTopic(shop.settings(**given))) as topic:
        topic.prepare()
        topic.take_over()
        topic.commit({"position": str(until.position.at(0))})
        topic.write(events)
        topic.commit({"position": str(until.position)})
        return topic.saved


@pytest.mark.long
def test_verify_compares_every_record_that_retention_has_left(shop):
    out = f"{shop.domain}.out"
    shop.publish(20)
    with shop.exporting(partitions=2) as running:
        running.wait_for(20)
        kept, emptied = map(len, shop.partitions())
        shop.trim(out, 1)
        for _ in range(20):
            shop.send(shop.orders)
        running.wait_for(40)
    assert shop.verify() == Verdict(equal=kept + 20, earlier=emptied)
    shop.trim(out, 0, shop.partitions()[0][kept].offset)
    assert shop.verify() == Verdict(equal=20, earlier=20)
    shop.trim(out, 0)
    with pytest.raises(StateError, match="Nothing was verified"):
        shop.verify()
    shop.publish(2)
    shop.export(2)
    assert shop.verify() == Verdict(equal=2, earlier=40)


def test_an_emptied_partition_hides_no_missing_event_of_another(shop):
    shop.publish(20)
    order = shop.order(20)
    missing = [event for event in order if records.Placement("key", 2)(event) == 0][2]
    write(shop, [event for event in order if event is not missing], order[-1], partitions=2)
    shop.trim(f"{shop.domain}.out", 1)
    with pytest.raises(Contradiction, match=rf"{missing.topic}\[{missing.partition}\]@{missing.offset}"):
        shop.verify()


def test_verify_compares_the_records_that_still_have_stamps(shop):
    export_singly(shop, 2, live=False)
    for partition in range(2):
        shop.trim(f"{shop.domain}.stamps", partition)
    export_singly(shop, 3, live=False)
    assert shop.verify() == Verdict(equal=3, unverifiable=2)


def test_verify_finds_the_events_that_the_first_release_missed_when_a_topic_joined(shop):
    for topic in (shop.orders, shop.payments, shop.orders):
        shop.send(topic)
    first, missed, last = shop.order(3)
    state = released(write(shop, [first, last], last))
    state["export"] |= {"since": 1, "origin": str(missed.position)}
    save(shop, state)
    with pytest.raises(Contradiction, match=f"the order has {missed.topic}") as error:
        shop.verify(pattern=f"{shop.domain}-.*")
    new = {"pattern": f"{shop.domain}-.*", "to": f"{shop.domain}.new"}
    shop.export(3, advice(error, "--to")[-1], **new)
    assert shop.verify(**new) == Verdict(equal=3)


def test_verify_starts_after_the_records_that_release_0_4_counted_before_a_topic_joined(shop):
    for topic in (shop.orders, shop.payments, shop.payments, shop.orders, shop.orders):
        shop.send(topic)
    order = shop.order(5)
    state = write(shop, order[:4], order[3])
    state["export"] |= {"since": 3, "origin": str(order[0].position)}
    save(shop, state)
    assert shop.verify(pattern=f"{shop.domain}-.*") == Verdict(equal=1, earlier=3)
    save(shop, state | {"position": str(order[4].position)})
    with pytest.raises(Contradiction, match="is missing"):
        shop.verify(pattern=f"{shop.domain}-.*")
