"""A real broker's data directory goes back to a backup, together with the real job's checkpoint."""

import json
import shutil
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from federations.timed import poll_timed
from harness.spark_shared import settings_for
from relay_server.node import node  # noqa: F401
from relay_server.running import RunningRelay, sse_messages, take
from waiting import BOUND_S, wait_for_events

from totalorder.errors import HistoryLost
from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import LocalBroker
from totalorder.relay import RelayReader
from totalorder.relay.server.kafka import KafkaFeed
from totalorder.relay.server.upstream import UpstreamFeed
from totalorder.sites.core.position import Cursor
from totalorder.sites.federation import Site
from totalorder.sites.session.client import KafkaSiteClient, check_history
from totalorder.sites.session.timed_reader import TimedReader
from totalorder.spark.source import OrderSource
from totalorder.streaming.runner import Sequencer
from totalorder.subscriber import Reader, SqlitePositions, Subscriber, parse_position

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.timeout(900)]
TOPICS = ["orders"]
NEW = list(range(50, 150))


class Shop:
    def __init__(self, servers, folder):
        self.servers, self.database = servers, folder / "billing.db"
        self.where = {"domain": "shop", "bootstrap_servers": servers}

    def publish(self, numbers):
        with clients.producer(self.servers) as producer:
            for number in numbers:
                producer.send("orders", value=b"%d" % number)
            producer.flush(BOUND_S)

    def read(self, *flags):
        command = [
            Path(sys.executable).with_name("totalorder"),
            "read",
            "orders",
            "-d",
            "shop",
            "-b",
            self.servers,
            *flags,
        ]
        return subprocess.run(command, capture_output=True, text=True, timeout=2 * BOUND_S, check=False)

    def bill(self, count, **settings):
        store = SqlitePositions(self.database)
        with Subscriber(TOPICS, id="billing", positions=store, initial="earliest", **self.where, **settings) as billing:
            events = take(billing, count)
            with closing(sqlite3.connect(self.database)) as connection, connection:
                billing.ack(events[-1], within=connection)
        return numbers_of(events)

    @contextmanager
    def relay(self, feed=None):
        relay = RunningRelay(feed or KafkaFeed("shop", bootstrap_servers=self.servers), topics=("orders",))
        try:
            yield relay
        finally:
            relay.stop()

    @contextmanager
    def stream(self, **options):
        options |= {"kafka.bootstrap.servers": self.servers, "domain": "shop", "subscribe": "orders"}
        stream = OrderSource(options).streamReader(None)
        try:
            yield stream
        finally:
            stream.stop()


def numbers_of(events):
    return [int(event.value) for event in events]


def refused_start(call):
    with pytest.raises(HistoryLost, match="restored from a backup") as caught:
        call()
    return caught.value.start


def hold_positions(shop, stack):
    """Let each kind of consumer read all 50 events, and return what they hold."""
    held = SimpleNamespace(running=stack.enter_context(Reader(TOPICS, **shop.where, outage_timeout_s=600)))
    take(held.running, 50)
    held.relay = stack.enter_context(shop.relay())
    with RelayReader(TOPICS, relays=held.relay.url, start="earliest") as reader:
        held.bookmark = take(reader, 50)[-1].position.bookmark
    with held.relay.request("/v1/events?topic=orders&start=earliest&bookmarks=true") as response:
        held.sse_id = next(one["id"] for one in sse_messages(response) if one["data"].get("value") == 49)
    held.printed = json.loads(shop.read("--json", "--bookmarks").stdout.splitlines()[-1])["position"]
    with shop.stream(startingOffsets="earliest") as stream:
        held.offset = stream.latestOffset({})
    with TimedReader(TOPICS, start=held.running.position.at(held.running.position - 1), **shop.where) as reader:
        ((time_ms, event),) = next(filter(None, (poll_timed(reader, BOUND_S) for _ in range(100))))
        held.cursor = Cursor("eu", "", event.g, time_ms, time_ms)
    return held


@pytest.mark.usefixtures("no_snapshots")
def test_every_holder_of_a_lost_position_is_refused_and_can_continue(spark, tmp_path, node):  # noqa: F811
    disk, backup = tmp_path / "disk", tmp_path / "backup"
    with LocalBroker(data_dir=disk / "kafka") as broker, ExitStack() as stack:
        shop = Shop(broker.bootstrap_servers, tmp_path)
        with clients.admin(shop.servers) as admin:
            admin.create_topics({"orders": {"num_partitions": 1}})
            admin.wait_for_topics(TOPICS)
        settings = settings_for("shop", shop.servers, disk / "checkpoint", topics=TOPICS)
        with Sequencer(settings, spark=spark):
            shop.publish(range(20))
            assert shop.bill(20) == list(range(20))

        broker.stop()
        shutil.copytree(disk, backup)
        broker.start()
        with Sequencer(settings, spark=spark) as job:
            shop.publish(range(20, 50))
            wait_for_events(job, 30)
            assert shop.bill(30, live=True) == list(range(20, 50))
            held = hold_positions(shop, stack)

        broker.kill()
        shutil.rmtree(disk)
        backup.rename(disk)
        broker.start()
        with Sequencer(settings, spark=spark) as job:
            shop.publish(NEW)
            wait_for_events(job, len(NEW))
            start = check_subscribers(shop, held)
            check_relays(shop, held, start, node)
            check_dataframes(shop, held, start)
            check_site(shop, held)


def check_subscribers(shop, held):
    start = refused_start(lambda: shop.bill(1, live=True))
    assert refused_start(lambda: shop.bill(1)) == start
    assert shop.bill(100, start=start) == NEW
    assert f"--start {start}" in shop.read("--start", held.printed).stderr

    def poll_running():
        for _ in range(2):  # If the stamps happen to end at its offset again, only another batch shows the restore.
            Subscriber(TOPICS, id="other", **shop.where).close()
            assert held.running.poll(BOUND_S / 4) is None

    assert refused_start(poll_running) == start
    return start


def check_relays(shop, held, start, run_node):
    held.relay.join()
    assert "restored from a backup" in str(held.relay.failure)

    with shop.relay() as root, shop.relay(UpstreamFeed([root.url], trees=frozenset(TOPICS))) as leaf:
        assert refused_start(lambda: RelayReader(TOPICS, relays=leaf.url, start=parse_position(held.bookmark))) == start
        with RelayReader(TOPICS, relays=leaf.url, start=start) as reader:
            events = take(reader, 100)
        assert numbers_of(events) == NEW
        with RelayReader(TOPICS, relays=root.url, start=parse_position(events[0].position.bookmark)) as reader:
            assert numbers_of(take(reader, 99)) == NEW[1:]

        status, body = root.json("/v1/events?topic=orders", headers={"Last-Event-ID": held.sse_id})
        assert (status, body["code"]) == (409, "history_lost")

        script = """
            const from = (start) => read(input.relay, { topics: ["orders"], start });
            say(await from(input.lost).next().catch((error) => error.code));
            const first = from(input.start);
            await take(first, 10);
            first.close();
            const second = from(first.bookmark);
            say([first.bookmark.startsWith(`${first.position}_`), (await second.next()).value.value]);
            second.close();
        """
        with run_node(script, {"relay": root.url, "lost": held.bookmark, "start": str(start)}) as (result, _):
            assert result() == "history_lost"
            assert result() == [True, NEW[10]]


def check_dataframes(shop, held, start):
    with shop.stream() as stream:
        assert refused_start(lambda: stream.latestOffset(held.offset)) == start
        assert refused_start(lambda: stream.partitions(held.offset, stream.latestOffset())) == start  # Spark 4.1
    with shop.stream(startingOffsets=str(start)) as stream:
        (task,) = stream.partitions({}, stream.latestOffset({}))
        assert [int(value) for rows in stream.read(task) for value in rows["value"].to_pylist()] == NEW


def check_site(shop, held):
    with closing(KafkaSiteClient(Site(name="eu", rank=0, **shop.where))) as client:
        time = refused_start(lambda: check_history(client.transport, client.site, held.cursor))
    with Reader(TOPICS, start=time, until="now", **shop.where) as reader:
        assert numbers_of(reader)[-100:] == NEW
