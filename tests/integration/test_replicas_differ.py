"""Three Services on a real broker, of which one reads the clock. `audit` and `trace` name the event."""

import json
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from harness.thread_sequencer import ThreadSequencer
from services.running import Account, Base, deposit, running
from waiting import wait_until

import totalorder as to
from totalorder.cli import app
from totalorder.errors import Contradiction
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.monitoring.jobs import LineageMetrics
from totalorder.service.history.agreement import Agreement
from totalorder.sinks.runner import Lineage
from totalorder.sinks.settings import LineageSettings

pytestmark = [pytest.mark.broker, pytest.mark.spark]
BOUND_S = 120
COUNT, WRONG = 40, 25


def deposit_with_bonus(payment: dict, state) -> int:
    bonus = time.time_ns() % 1_000 + 1 if payment["number"] == WRONG else 0
    return deposit(payment | {"amount": payment["amount"] + bonus}, state)


def replicas(folder, topic, where):
    """`ap` has other batch limits, and a column that the others lack."""
    kinds = {"ap": (deposit, "1.4", 3), "eu": (deposit, "1.4", 10_000), "us": (deposit_with_bonus, "1.5", 10_000)}
    for name, (handler, version, batch_size) in kinds.items():
        options = {"replica": name, "code_version": version, "batch_size": batch_size, **where}
        service = to.Service("ledger", models=Base, database=f"sqlite:///{folder}/{name}.db", **options)
        service.on(topic)(handler)
        with service.engine.begin() as connection:
            Base.metadata.create_all(connection)
            if name == "ap":
                connection.execute(sa.text("ALTER TABLE accounts ADD COLUMN note TEXT"))
        yield service


def accounts(service):
    with service.engine.connect() as connection:
        return connection.scalar(sa.select(sa.func.count()).select_from(Account))


def command(capsys, *words):
    capsys.readouterr()
    with pytest.raises(SystemExit) as ended:
        app.main(list(map(str, words)))
    return ended.value.code, capsys.readouterr().out


@pytest.fixture
def separate_histories(monkeypatch):
    """Each replica reads only its own records, as in a federation without exports. None then stops by itself."""
    note = Agreement.note

    def note_own(agreement, entry, *arguments):
        if entry.replica == agreement._replica:
            note(agreement, entry, *arguments)

    monkeypatch.setattr(Agreement, "note", note_own)


@pytest.mark.usefixtures("separate_histories")
def test_a_handler_that_reads_the_clock_is_found_at_its_event(broker, new_topic, unique_name, spark, tmp_path, capsys):
    topic = new_topic("deposits")
    where = {"domain": unique_name("differ"), "bootstrap_servers": broker.bootstrap_servers}
    sequencer = ThreadSequencer(broker.bootstrap_servers, where["domain"], [topic])
    sequencer.publishes_cuts = True
    with sequencer, kafka_clients.producer(broker.bootstrap_servers) as producer, ExitStack() as stack:
        services = [stack.enter_context(running(service)) for service in replicas(tmp_path, topic, where)]
        wait_until(lambda: all(service.ready for service in services), "the replicas are ready", bound_s=BOUND_S)
        for number in range(COUNT):
            payment = {"number": number, "to": f"account {number}", "amount": 5}
            producer.send(topic, value=json.dumps(payment).encode(), partition=0)
        producer.flush(BOUND_S)
        wait_until(lambda: set(map(accounts, services)) == {COUNT}, "the events are applied", bound_s=BOUND_S)
        wait_until(lambda: not sequencer.has_unstamped, "the events are stamped", bound_s=BOUND_S)

    settings = LineageSettings(tables=str(tmp_path / "tables"), audit=True, **where)
    with Lineage(settings, until_caught_up=True, spark=spark) as lineage:
        lineage.wait()
        with pytest.raises(Contradiction, match="replicas"):
            lineage.check_audits()
        samples = [sample for family in LineageMetrics(settings, lineage).collect() for sample in family.samples]
    assert {sample.name: sample.value for sample in samples if sample.labels.get("service") == "ledger"} == {
        "totalorder_audit_differing_events": 1,
        "totalorder_audit_compared_events": COUNT,
    }

    code, text = command(capsys, "audit", "--tables", settings.root, "--json")
    results = [SimpleNamespace(**line) for line in map(json.loads, text.splitlines()[:-1])]
    (violated,) = (result for result in results if result.verdict == "violated")
    shown = ("offset", "first_difference", "subscriber", "code_version", "other", "other_code_version")
    assert (code, violated.audit) == (1, "replicas")
    assert [tuple(map(row.get, shown)) for row in violated.rows] == [
        (WRONG, "at this event", name, "1.4", "ledger.us", "1.5") for name in ("ledger.ap", "ledger.eu")
    ]

    _, text = command(capsys, "trace", "--tables", settings.root, "--topic", topic, "--partition", 0, "--offset", WRONG)
    assert "the replicas of ledger DIFFER at this event" in text
