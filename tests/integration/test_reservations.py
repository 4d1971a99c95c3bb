"""The reservations expire holds and publish shipments on three replicas, with real Kafka and the real job."""

import json
import os
import random
import signal
import subprocess
import sys
import threading
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count

import pytest
import sqlalchemy
from harness.bank import BOUND_S, COOKBOOK_BANK
from harness.spark_shared import settings_for
from services.databases import sql
from waiting import LONG_PAUSE_S, wait_until

import totalorder as to
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.producing.state import StateWriter
from totalorder.monitoring.jobs import LineageMetrics
from totalorder.service.commands.comparison import compare
from totalorder.sinks.local_reader import read_small
from totalorder.sinks.runner import Lineage
from totalorder.sinks.settings import LineageSettings
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.slow]
TOPICS = ("deliveries", "holds", "confirmations", "releases", "delistings", "shipments")
HOLD_MS = 1_000
PRODUCTS = ("lamp", "desk", "sofa")


class Replica:
    def __init__(self, name, url, program, environment):
        self.url = url
        self.log = program.with_name(f"{name}.log")
        self._command = [sys.executable, program]
        self._environment = os.environ | environment | {"REPLICA": name, "DATABASE_URL": url}
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._command, env=self._environment, stdout=log, stderr=log)

    def close(self):
        self.process.kill()
        self.process.wait()

    def wait_for_shipment(self):
        """Wait until it has applied a further confirmation."""
        before = self._last_output()

        def has_advanced():
            assert self.process.poll() is None, self.log.read_text()
            return self._last_output() > before

        wait_until(has_advanced, f"a replica ships. See {self.log}", bound_s=BOUND_S, pause_s=0.2)

    def _last_output(self):
        with suppress(sqlalchemy.exc.DBAPIError):  # it has not created its tables yet
            return sql(self.url, "SELECT value FROM totalorder_stock_counters WHERE name = 'last_output'")
        return []

    def tables(self):
        products = dict(sql(self.url, "SELECT sku, stock FROM products"))
        holds = {order: tuple(rest) for order, *rest in sql(self.url, 'SELECT "order", sku, quantity FROM holds')}
        return products, holds


@contextmanager
def customers(servers, names):
    """Publish about 40 events a second. Confirmations come at about the time at which their holds expire."""
    is_over = threading.Event()

    def publish(producer):
        rng = random.Random(1)
        for number in count():
            sku, earlier = rng.choice(PRODUCTS), f"o{number - rng.randrange(28)}"
            events = [("holds", {"order": f"o{number}", "sku": sku, "quantity": rng.randint(1, 5)})]
            events += rng.choices(
                [
                    ("deliveries", {"sku": sku, "quantity": 8}),
                    ("confirmations", {"order": earlier}),
                    ("releases", {"order": earlier}),
                    ("delistings", {"sku": sku}),
                ],
                weights=[30, 60, 9, 1],
            )
            for topic, value in events:
                producer.send(names[topic], json.dumps(value).encode())
            if is_over.wait(0.05):
                producer.flush(BOUND_S)
                return

    with clients.producer(servers) as producer, ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(publish, producer)
        try:
            yield
        finally:
            is_over.set()
    publishing.result()


def replay(events):
    """Apply the rules to dictionaries. Returns the tables, the shipments and what has happened how often."""
    stock, holds, due, shipments, seen = {}, {}, {}, [], Counter()
    ticks = deque(time_ms for _, time_ms, value in events if value.get("kind") == "tick")
    for topic, time_ms, value in events:
        if value.get("kind") == "tick":
            now_ms = ticks.popleft()
        elif topic in ("services", "shipments"):
            continue
        else:
            now_ms = min(time_ms, ticks[0]) if ticks else time_ms
        for expired in [name for name in holds if due[name] <= now_ms]:
            del holds[expired]
            seen["expired"] += 1

        order, sku = value.get("order"), value.get("sku")
        held = sum(quantity for name, quantity in holds.values() if name == sku)
        if topic == "deliveries":
            stock[sku] = stock.get(sku, 0) + value["quantity"]
        elif topic == "holds" and stock.get(sku, 0) - held >= value["quantity"]:
            holds[order] = sku, value["quantity"]
            due[order] = time_ms + HOLD_MS
        elif topic == "confirmations" and order in holds:
            sku, quantity = holds.pop(order)
            stock[sku] -= quantity
            shipments.append({"order": order, "sku": sku, "quantity": quantity})
        elif topic == "confirmations":
            seen["too late"] += order in due
        elif topic == "releases":
            holds.pop(order, None)
        elif topic == "delistings" and not held:
            stock.pop(sku, None)
    return (stock, holds), shipments, seen


@pytest.fixture
def warehouse(broker, spark, new_topic, unique_name, tmp_path):
    """A domain, its topics, and a copy of the example with their names and a short hold time."""
    names = {name: new_topic(name, partitions=2 if name == "holds" else 1) for name in TOPICS}
    script = COOKBOOK_BANK.with_name("reservations.py").read_text(encoding="utf-8")
    script = script.replace("timedelta(minutes=15)", f"timedelta(milliseconds={HOLD_MS})")
    for old, new in names.items():
        script = script.replace(f'"{old}"', f'"{new}"').replace(f'__tablename__ = "{new}"', f'__tablename__ = "{old}"')
    (program := tmp_path / "reservations.py").write_text(script, encoding="utf-8")

    where = {"domain": unique_name("warehouse"), "bootstrap_servers": broker.bootstrap_servers}
    settings = settings_for(*where.values(), tmp_path / "job", topics=tuple(names.values()), trigger_ms="auto")
    job = Sequencer(settings, spark=spark)
    job.start()
    yield where, names, program
    job.stop()


def kill_repeatedly(replica, kills, seed):
    rng = random.Random(seed)
    for _ in range(kills):
        for _ in range(rng.randint(1, 6)):
            replica.wait_for_shipment()
        replica.close()
        replica.start()
    replica.wait_for_shipment()


def audit_of_replicas(spark, where, folder):
    settings = LineageSettings(tables=str(folder), audit=True, **where)
    with Lineage(settings, until_caught_up=True, spark=spark) as lineage:
        lineage.wait()
        lineage.audit.run()
        samples = [sample for family in LineageMetrics(settings, lineage).collect() for sample in family.samples]
    return {sample.name: sample.value for sample in samples if sample.labels.get("service") == "stock"}


def events_with_two_digests(folder):
    """How many there are depends on how soon after its start each process was killed."""
    rows = read_small(str(folder), "deliveries").select(["g", "subscriber", "digest"]).to_pylist()
    reported = {(row["g"], row["subscriber"]) for row in rows if row["digest"] is not None}
    return sum(replicas > 1 for replicas in Counter(g for g, _ in reported).values())


@pytest.mark.long
@pytest.mark.parametrize(
    ("kills", "keeps_most_receipts"),
    [pytest.param((1, 1, 1), True, id="3"), pytest.param((17, 17, 16), False, id="50")],
)
@pytest.mark.timeout(1_800)
def test_tables_and_shipments_equal_a_replay_through_kills(
    warehouse, database, spark, tmp_path, kills, keeps_most_receipts
):
    where, names, program = warehouse
    environment = {"DOMAIN": where["domain"], "KAFKA_SERVERS": where["bootstrap_servers"]}
    urls = {name: f"sqlite:///{tmp_path}/{name}.db" for name in ("a", "b")}
    urls["c"] = f"postgresql+psycopg://test@/postgres?host={database.folder}"

    with ExitStack() as stack:
        progress = stack.enter_context(
            closing(StateWriter(f"{where['domain']}.stock.outbox", where["bootstrap_servers"], {}))
        )
        replicas = {
            f"stock.{name}": stack.enter_context(closing(Replica(name, url, program, environment)))
            for name, url in urls.items()
        }

        def wait_for(condition, what):
            wait_until(condition, what, bound_s=BOUND_S, pause_s=LONG_PAUSE_S)

        with customers(where["bootstrap_servers"], names):
            for replica in replicas.values():
                replica.wait_for_shipment()
            wait_for(progress.read, "a replica publishes")

            # A publisher that is suspended does not know that another has taken over.
            suspended = progress.read()["by"]
            replicas[suspended].process.send_signal(signal.SIGSTOP)
            wait_for(lambda: progress.read()["by"] != suspended, "another replica publishes")
            replicas[suspended].process.send_signal(signal.SIGCONT)

            with ThreadPoolExecutor() as pool:
                list(pool.map(kill_repeatedly, replicas.values(), kills, count()))

        def is_idle(table):
            return all(sql(url, f"SELECT count(*) FROM totalorder_stock_{table}") == [(0,)] for url in urls.values())

        # The replicas respond to a comparison only when they have applied all earlier events, which takes minutes on
        # a busy machine.
        assert compare("stock", timeout_s=3 * BOUND_S, **where).verdict == "equal"
        wait_for(lambda: is_idle("timers") and is_idle("outbox"), "all holds have expired, and all outboxes are empty")

    topics = {name: topic for topic, name in names.items()} | {f"{where['domain']}.services": "services"}
    with to.Reader(list(topics), until="end", **where) as reader:
        events = [(topics[event.topic], event.timestamp_ms, json.loads(event.value)) for event in reader]
    tables, shipments, seen = replay(events)

    assert [value for topic, _, value in events if topic == "shipments"] == shipments, "the shipments differ"
    for name, replica in replicas.items():
        assert replica.tables() == tables, f"{name} differs from the replay"
        assert "Traceback" not in replica.log.read_text()
    assert min(len(shipments), seen["expired"], seen["too late"]) > 3, (len(shipments), seen)

    # The kills have lost receipts, which must raise no alarm.
    audited = audit_of_replicas(spark, where, tmp_path / "tables")
    assert audited["totalorder_audit_differing_events"] == 0
    assert audited["totalorder_audit_compared_events"] == events_with_two_digests(tmp_path / "tables")
    assert audited["totalorder_audit_compared_events"] > (len(shipments) if keeps_most_receipts else 0)
