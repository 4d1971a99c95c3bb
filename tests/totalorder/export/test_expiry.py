"""Every transactional writer continues after Kafka has expired its transaction or its transactional id."""

from contextlib import closing

import pytest
from debezium.published import published
from debezium.scripted import Script
from harness.uplink_port import Port, event, running as uplinking
from ordered_topics import cdc
from ordered_topics.shop import BOUND_S, advice, values
from waiting import wait_until

import totalorder as to
from totalorder.edge.uplink.formats import checkpoint_name
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.kafka.producing.writer import TransactionalWriter

pytestmark = [pytest.mark.broker, pytest.mark.slow]
SHORT = {"transaction.timeout.ms": "3000"}


@pytest.fixture(scope="module")
def broker():
    settings = {
        "transactional.id.expiration.ms": "3000",
        "transaction.remove.expired.transaction.cleanup.interval.ms": "200",
        "transaction.abort.timed.out.transaction.cleanup.interval.ms": "200",
    }
    with to.LocalBroker(settings=settings) as running:
        yield running


@pytest.fixture(scope="module")
def admin(broker):
    with clients.admin(broker.bootstrap_servers) as client:
        yield client


def state_of(admin, name):
    listed = (one for found in admin.list_transactions().values() for one in found)
    return next((str(one.state).lower() for one in listed if one.transactional_id == name), "expired")


def wait_for_expired_id(admin, name):
    wait_until(lambda: state_of(admin, name) == "expired", "the id expires", bound_s=BOUND_S)


def wait_for_abort(admin, name):
    wait_until(lambda: "ongoing" not in state_of(admin, name), "Kafka aborts the transaction", bound_s=BOUND_S)


def stall(admin, topic, times=1):
    """Make an export's next transactions with records last until Kafka aborts them."""
    check, left = topic._before_commit, list(range(times))

    def before_commit():
        check()
        if topic.uncommitted and left:
            left.pop()
            wait_for_abort(admin, topic.topic)

    topic._before_commit = before_commit


@pytest.mark.long
def test_an_export_continues(shop, admin):
    with shop.exporting(to_kafka=SHORT) as running:
        wait_for_expired_id(admin, running.export.topic.topic)
        shop.publish(4)
        running.wait_for(4)
        stall(admin, running.export.topic)
        shop.publish(4)
        running.wait_for(8)
    assert values(shop.exported()) == values(shop.order(8))


@pytest.mark.long
def test_a_cdc_export_continues_unless_a_transaction_keeps_expiring(broker, admin, unique_name):
    with published(broker, admin, unique_name("cdc")) as source, cdc.exporting(source, to_kafka=SHORT) as running:
        script, topic = Script(source.connector), running.export.topic
        stall(admin, topic)
        source.send(script.insert(parent=[1], child=[2]))
        running.wait_for(2)
        wait_for_expired_id(admin, topic.topic)
        source.send(script.insert(parent=[3]))
        running.wait_for(3)
        stall(admin, topic, 3)
        source.send(script.insert(parent=[4]))
        with pytest.raises(to.LimitExceeded, match="ended it 3 times") as error:
            running.join()
        with cdc.exporting(source, to_kafka=dict([advice(error, "--to-kafka")[1].split("=")])) as again:
            again.wait_for(1)
        assert cdc.ids(source) == [1, 2, 3, 4]


@pytest.mark.long
def test_kafka_positions_repeat_the_transaction_or_ask_for_it(shop, admin, monkeypatch):
    shop.create(out := f"{shop.domain}.out")
    name, seen = f"{shop.domain}.position", []
    store = shop.enter_context(to.KafkaPositions(name, bootstrap_servers=shop.servers, kafka=SHORT))
    place = {"domain": shop.domain, "bootstrap_servers": shop.servers}

    def handle(item, transaction):
        seen.append(item.value)
        if len(seen) == 1:
            wait_for_expired_id(admin, name)
        if len(seen) == 3:
            monkeypatch.setattr("totalorder.subscriber.positions.kafka._MAX_KEPT_BYTES", 0)
        transaction.produce(out, item.value)
        if len(seen) in (2, 3):
            store._writer.flush()
            wait_for_abort(admin, name)
        if len(seen) == 4:
            subscriber.stop()

    with to.Subscriber(shop.topics, id="app", positions=store, **place) as subscriber:
        shop.publish(3)
        subscriber.run(handle, retry=to.Retry(), signals=False)
    order = values(shop.order(3))
    assert (values(shop.partitions()[0]), seen) == (order, [*order, order[2]])


@pytest.mark.long
def test_an_edge_gateway_continues(broker, admin, monkeypatch):
    def commit_late(writer):
        monkeypatch.undo()
        writer.flush()
        wait_for_abort(admin, checkpoint_name("up"))
        writer.commit()

    monkeypatch.setattr(TransactionalWriter, "commit", commit_late)
    with uplinking(Port([event(1)]), "up", broker.bootstrap_servers, timeout_s=4) as port:
        port.until_uplinked()
        wait_for_expired_id(admin, checkpoint_name("up"))
        port.events.append(event(2))
        port.until_uplinked()
    with closing(TopicInspector(broker.bootstrap_servers, {})) as inspector:
        assert values(inspector.read("up", {0: inspector.settled_ranges("up", 1)[0]})[0]) == [b"1", b"2"]
