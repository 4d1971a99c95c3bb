"""Kafka damages one partition under the real job. After the repair, only its damaged records are missing."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest
import sqlalchemy
from harness.damaged_shop import Shop
from harness.kept_domain import catch_up
from harness.live_service import LiveService
from harness.log_damage import flip_bit, truncate
from harness.postgres import NotFound, postgres
from sim.audits import ask_all
from waiting import wait_until

from totalorder.errors import BrokerUnavailable, StateError
from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import LocalBroker
from totalorder.local.cluster import LocalCluster
from totalorder.sinks.audit.evidence import Evidence
from totalorder.sinks.audit.window import WHOLE
from totalorder.sinks.settings import LineageSettings
from totalorder.streaming.runner import Sequencer
from totalorder.subscriber import Lost, Subscriber
from totalorder.subscriber.positions.sqlalchemy import SqlAlchemyPositions

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.timeout(3_000)]
BOUND_S = 600
PATIENT = {"start_timeout_s": BOUND_S, "outage_timeout_s": BOUND_S}
_UNCLEAN = 1


@contextmanager
def applying_payments(shop, url, count):
    """Runs a live subscriber with a store throughout the block, and checks that it has applied each payment once."""
    database, stopping = sqlalchemy.create_engine(url), threading.Event()
    with database.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE effects (number INT, payment INT)")
    store = SqlAlchemyPositions(database)
    subscriber = Subscriber([shop.payments], id="ledger", live=True, positions=store, **shop.where, **PATIENT)
    insert = sqlalchemy.text("INSERT INTO effects SELECT count(*), :payment FROM effects")

    def apply():
        with subscriber:
            while not stopping.is_set():
                if (event := subscriber.poll(0.2)) is not None:
                    with database.begin() as connection:
                        connection.execute(insert, {"payment": event.offset})
                        subscriber.ack(event, within=connection)

    def applied():
        with database.connect() as connection:
            return list(connection.exec_driver_sql("SELECT payment FROM effects ORDER BY number").scalars())

    with ThreadPoolExecutor(1) as threads:
        running = threads.submit(apply)
        try:
            yield
            wait_until(lambda: running.done() or count - 1 in applied(), "the last payment", bound_s=BOUND_S)
        finally:
            stopping.set()
        running.result()
    assert applied() == list(range(count))
    database.dispose()


def receive_orders(shop, name, last=None):
    """Returns the values by offset, and the offsets that were reported as lost, through offset `last`."""
    values, lost = {}, set()
    with Subscriber([shop.orders], id=name, on_lost="skip", **shop.where, **PATIENT) as subscriber:
        while last is not None and last not in values:
            item = subscriber.poll(BOUND_S)
            if isinstance(item, Lost):
                lost.update(range(item.first_offset, item.last_offset + 1))
            else:
                assert item.offset > max(values, default=-1)
                values[item.offset] = item.value
            subscriber.ack(item)
    return values, lost


def test_the_job_continues_after_a_truncation_and_a_corrupt_batch(spark, tmp_path):
    with LocalBroker() as broker, ExitStack() as stack, ExitStack() as ledger:
        shop = Shop(broker.bootstrap_servers, "shop", tmp_path)
        job = stack.enter_context(Sequencer(shop.settings, spark=spark))
        ledger.enter_context(applying_payments(shop, f"sqlite:///{tmp_path}/ledger.db", 6))
        receive_orders(shop, "lagging")
        Subscriber([shop.orders], id="service", live=True, **shop.where, **PATIENT).close()
        shop.publish(shop.orders, 10)
        shop.publish(shop.payments, 2)
        wait_until(lambda: "p1" in shop.order(), "all are stamped", bound_s=BOUND_S)
        sampled = job._guard._sampler.marks
        wait_until(lambda: (shop.orders, 10) in {(at.topic, mark.end) for at, mark in sampled().items()}, "a sample")

        truncate(broker, shop.orders, 5)
        shop.publish(shop.orders, 2, b"new")
        with pytest.raises(StateError, match=r"lost offsets 5 to 9.*topics repair shop-orders --partition 0"):
            job.wait(BOUND_S)
        shop.repair(shop.orders, "--partition", "0")

        shop.publish(shop.payments, 1)
        shop.publish(shop.orders, 5, b"new")
        shop.publish(shop.payments, 1)
        flip_bit(broker, shop.orders, 13)
        with pytest.raises(StateError, match=r"offsets 13 to 13.*topics repair shop-orders --partition 0"):
            stack.enter_context(Sequencer(shop.settings, spark=spark)).wait(BOUND_S)
        (problem,) = shop.losses_in_status()
        assert "offsets 13 to 13" in problem
        shop.repair(shop.orders, "--partition", "0")

        stack.enter_context(Sequencer(shop.settings, spark=spark))
        shop.publish(shop.payments, 2)
        with LiveService([shop.orders], id="service", on_lost="skip", **shop.where) as service:
            service.until(lambda: service.values.count(b"new") >= 4, "the service has the last order")
        assert service.values == [b"old"] * 5 + [b"new"] * 4, "the repair gave up other offsets than the damaged ones"
        notices = [item for item in service.events if isinstance(item, Lost)]
        values, lost = receive_orders(shop, "lagging", 15)
        assert {offset for item in notices for offset in range(item.first_offset, item.last_offset + 1)} == lost
        assert values == dict.fromkeys(range(5), b"old") | dict.fromkeys((11, 12, 14, 15), b"new")
        assert lost == {*range(5, 11), 13}
        ledger.close()
        stack.close()
        assert shop.order().endswith("p1 5-10 p2 o11 o12 13-13 o14 o15 p3 p4 p5")
        shop.recover(check=True)


@pytest.fixture
def postgres_url():
    pytest.importorskip("psycopg")
    try:
        with postgres() as folder:
            yield f"postgresql+psycopg://test@/postgres?host={folder}"
    except NotFound as missing:
        pytest.skip(str(missing))


@pytest.mark.long
def test_an_unclean_election_leaves_another_topic_exact_and_the_audits_hold(spark, postgres_url, tmp_path):
    def is_elected():
        """The request may go to the killed broker, until the cluster has noticed its absence."""
        servers = cluster.node(2).bootstrap_servers
        with suppress(BrokerUnavailable), clients.kafka_errors(servers), clients.admin(servers) as admin:
            admin.elect_leaders(_UNCLEAN, {shop.orders: [0]}, raise_errors=False)
            return admin.describe_topics([shop.orders])[0]["partitions"][0]["leader_id"] == 2
        return False

    with LocalCluster() as cluster, ExitStack() as stack, ExitStack() as ledger:
        orders = {"assignments": {0: [1, 2]}, "configs": {"min.insync.replicas": "1"}}
        shop = Shop(cluster.bootstrap_servers, "shop", tmp_path, orders=orders)
        lineage = LineageSettings(tables=str(tmp_path / "tables"), interval_s=0, **shop.where)
        job = stack.enter_context(Sequencer(shop.settings, spark=spark))
        ledger.enter_context(applying_payments(shop, postgres_url, 40))
        for name in ("lagging", "current"):
            receive_orders(shop, name)
        cluster.wait_until_in_sync()
        shop.publish(shop.orders, 5)
        shop.publish(shop.payments, 10)
        catch_up(lineage, spark)

        cluster.node(2).stop()
        shop.publish(shop.orders, 5)
        shop.publish(shop.payments, 10)
        assert receive_orders(shop, "current", 9) == (dict.fromkeys(range(10), b"old"), set())
        cluster.node(1).kill()
        cluster.node(2).start()
        wait_until(is_elected, "the replica that has only five orders leads", bound_s=BOUND_S)
        shop.publish(shop.orders, 2, b"new")
        cluster.start()
        with pytest.raises(StateError, match=r"lost offsets 5 to 9.*topics repair shop-orders --partition 0"):
            job.wait(BOUND_S)
        cluster.wait_until_in_sync()
        shop.publish(shop.payments, 10)
        assert "topics repair shop-orders --partition 0" in shop.losses_in_status()[0]

        assert "offsets 5 to 10" in shop.repair(shop.orders, "--partition", "0")
        stack.enter_context(Sequencer(shop.settings, spark=spark))
        shop.publish(shop.orders, 2, b"new")
        shop.publish(shop.payments, 10)
        new, lost = {11: b"new", 12: b"new"}, set(range(5, 11))
        assert receive_orders(shop, "current", 12) == (new, lost)
        assert receive_orders(shop, "lagging", 12) == (dict.fromkeys(range(5), b"old") | new, lost)
        ledger.close()
        stack.close()
        shop.recover(check=True)
        catch_up(lineage, spark)

    with Evidence(lineage.tables, spark.newSession, on_spark=False).open(WHOLE) as auditor:
        results = {result.audit.name: result for result in ask_all(auditor)}
    assert {name: one.rows for name, one in results.items() if one.verdict not in ("holds", "information")} == {}
    assert ("in a truncation", 5, 10) in [(row[0], *row[5:7]) for row in results["losses"].rows]
