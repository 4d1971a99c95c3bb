"""`totalorder subscriptions reset`: its arguments, and one live service with a database on a real broker."""

import json
import re
import time
from datetime import UTC, datetime

import pytest
from harness.thread_sequencer import ThreadSequencer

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
        ("--to now --where x>1", "--where needs --skip"),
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
