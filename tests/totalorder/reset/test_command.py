"""`totalorder subscriptions reset`: its arguments, and one live service with a database on a real broker."""

import json
import re
import shlex
import time
from datetime import UTC, datetime

import pytest
from harness.thread_sequencer import ThreadSequencer
from ordered_topics.shop import Shop, values

import totalorder as to
from totalorder.cli import app
from totalorder.kafka.kafka_python import clients


@pytest.fixture
def reset(capsys):
    def run(*words):
        with pytest.raises(SystemExit) as ended:
            app.main(["subscriptions", "reset", *words])
        output = capsys.readouterr()
        return ended.value.code, output.err if ended.value.code else output.out

    return run


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("", "either --to or one --skip"),
        ("--to now --skip a:0:1", "either --to or one --skip"),
        ("--skip a:0:1 --skip a:0:2", "either --to or one --skip"),
        ("--to now --database x --position-topic y", "both given"),
        ("--to now --position-servers x:1", "needs --position-topic"),
        ("--skip 17", "not TOPIC:PARTITION:OFFSET"),
        ("--to now --database password=secret", "neither an existing file"),
        ("--to now --database nosuch://me:secret@/db", "not a URL that SQLAlchemy knows"),
    ],
)
def test_wrong_arguments_are_refused_before_connecting(reset, monkeypatch, words, message):
    monkeypatch.setattr("totalorder.reset.procedure.reset", lambda *_, **__: pytest.fail("it went on"))
    code, output = reset("billing", *words.split())
    assert (code, message in output, "secret" in output) == (2, True, False)


@pytest.mark.slow
@pytest.mark.broker
def test_an_operator_skips_a_bad_event_and_replays_from_a_time(reset, broker, new_topic, unique_name, tmp_path):
    topic, domain, servers, path = new_topic("orders"), unique_name("shop"), broker.bootstrap_servers, tmp_path / "db"
    where, handled = ["-b", servers, "--database", f"sqlite:///{path}"], []

    def serve():
        def handle(event, _):
            handled.append(int(event.value))
            if event.value == b"4":
                service.stop()

        settings = {"live": True, "initial": "earliest", "positions": to.SqlitePositions(path)}
        with to.Subscriber([topic], id="billing", domain=domain, bootstrap_servers=servers, **settings) as service:
            service.run(handle, signals=False)

    sequencer = ThreadSequencer(servers, domain, [topic])
    sequencer.publishes_cuts = True
    with sequencer, clients.producer(servers) as producer:
        for value in (b"1", b"bad", b"3"):
            producer.send(topic, value).get(10)
        with pytest.raises(to.HandlerFailed) as failed:
            serve()
        since = datetime.now(UTC)
        time.sleep(0.01)
        producer.send(topic, b"4").get(10)

        code, output = reset(
            *re.search("`totalorder subscriptions reset (.*)`", failed.value.remedy)[1].split(), *where
        )
        assert (code, f"skips     1 event: 1 of {topic}" in output) == (0, True), output
        serve()

        back = ["billing", "-d", domain, "--to", f"published:{since.isoformat()}", *where]
        checked = json.loads(reset(*back, "--check", "--json")[1])
        assert (checked["applied"], checked["repeated"], checked["skipped"]) == (False, {topic: 1}, {})
        assert "take effect again" in reset(*back)[1]
        serve()
    assert handled == [1, 3, 4, 4]


@pytest.fixture
def shop(broker, unique_name):
    with Shop(broker.bootstrap_servers, unique_name("shop")) as running:
        running.create(f"{running.domain}.out")
        yield running


def copy_events(shop, bad=b"bad", **options):
    """Copy the orders to the topic `out`, through the one with the value "last". Fail at `bad`, and die at "fatal"."""

    def handle(event, transaction):
        transaction.produce(f"{shop.domain}.out", event.value)
        if event.value == bad:
            raise ValueError("bad")
        if event.value == b"fatal":
            raise SystemExit
        if event.value == b"last":
            service.stop()

    settings = {"domain": shop.domain, "bootstrap_servers": shop.servers, "live": True, "initial": "earliest"}
    with (
        to.KafkaPositions(f"{shop.domain}.position", bootstrap_servers=shop.servers) as store,
        to.Subscriber([shop.orders], id="billing", positions=store, **settings) as service,
    ):
        service.run(handle, signals=False, **options)


@pytest.mark.slow
@pytest.mark.broker
def test_the_printed_skip_works_with_kafka_positions(reset, shop):
    for value in (b"first", b"bad", b"last"):
        shop.send(shop.orders, value, partition=0)
    with pytest.raises(to.HandlerFailed) as failed:
        copy_events(shop)

    code, output = reset(*shlex.split(failed.value.remedy.split("`")[1])[3:], "-b", shop.servers)
    assert (code, "skips     1 event" in output) == (0, True), output
    copy_events(shop)
    assert values(shop.partitions()[0]) == [b"first", b"last"]

    where = ["billing", "-d", shop.domain, "-b", shop.servers, "--position-topic"]
    assert "Check that --position-topic" in reset(*where, "no-such-topic", "--to", "earliest")[1]
    assert "repeats   3 events" in reset(*where, f"{shop.domain}.position", "--to", "earliest")[1]
    parked = f"{shop.domain}.parked"
    shop.create(parked, cleanup_policy="compact")
    copy_events(shop, park=parked)
    assert values(shop.partitions()[0]) == [b"first", b"last"] * 2

    assert reset(*where, f"{shop.domain}.position", "--to", "earliest")[0] == 0
    copy_events(shop, bad=None, park=parked)
    assert values(shop.partitions()[0])[4:] == [b"first", b"bad", b"last"]
    assert shop.partitions(parked)[0][-1].value is None


@pytest.mark.long
@pytest.mark.broker
def test_a_skip_keeps_the_uncommitted_batch_of_kafka_positions(reset, shop):
    good = [b"%d" % number for number in range(5)]
    for value in (*good, b"fatal", b"last"):
        shop.send(shop.orders, value, partition=0)
    with pytest.raises(SystemExit):
        copy_events(shop, batch_size=10)

    where = ["-d", shop.domain, "-b", shop.servers, "--position-topic", f"{shop.domain}.position"]
    code, output = reset("billing", "--skip", f"{shop.orders}:0:5", "--force", *where)
    assert (code, "without that event" in output) == (0, True), output
    copy_events(shop, batch_size=10)
    assert values(shop.partitions()[0]) == [*good, b"last"]
