"""Runs the procedures of docs/operations/replicas.md under load, on a broker and PostgreSQL. The job is a thread."""

import ast
import json
import os
import re
import shlex
import subprocess
import sysconfig
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from harness import postgres
from harness.thread_sequencer import ThreadSequencer
from kafka import TopicPartition
from services.databases import Databases, sql
from services.replicas import Replicas, under_load
from services.running import deposit
from waiting import BOUND_S, wait_until

import totalorder as to
from totalorder.kafka.kafka_python import clients

pytestmark = [pytest.mark.broker, pytest.mark.slow]
PAGE = Path(__file__).parents[2] / "docs/operations/replicas.md"


def section(title):
    return PAGE.read_text(encoding="utf-8").partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def steps_of(title):
    """Return the text of each numbered step."""
    return re.split(r"^\d\. ", section(title), flags=re.MULTILINE)[1:]


@pytest.fixture(scope="module")
def databases(tmp_path_factory):
    with ExitStack() as stack:
        yield Databases(stack, tmp_path_factory.mktemp("databases"))


class Operator(Replicas):
    """Runs the page's commands with local addresses."""

    def __init__(self, domain, databases, admin):
        super().__init__(domain, topic=domain.events, own_topic=None)
        self.domain = domain
        self.urls = {name: databases.new("postgresql") for name in ("eu", "us", "us2")}
        self._admin = admin
        self._producer = self.enter_context(closing(clients.producer(domain.bootstrap_servers)))

    def deposit(self, payment):
        return self._producer.send(self.domain.events, json.dumps(payment).encode()).get(BOUND_S).offset

    def run(self, step):
        """Return the output of a step's last command."""
        environment = {
            "PATH": f"{sysconfig.get_path('scripts')}:{postgres._programs()}:{os.environ['PATH']}",
            "TOTALORDER_DOMAIN": self.domain.domain,
            "TOTALORDER_BOOTSTRAP_SERVERS": self.domain.bootstrap_servers,
        }
        for written in re.findall(r"^ {4,}(?:\$ )?((?:totalorder|pg_dump) .*)", step, re.MULTILINE):
            local = re.sub(r"(\S+)://bank@db\.(\w+)\S+", self._local_url, written)
            command = ["bash", "-o", "pipefail", "-c", local]
            ended = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, timeout=90)
            assert ended.returncode == ("differ" in ended.stdout), ended.stdout + ended.stderr
        return ended.stdout

    def _local_url(self, found):
        return shlex.quote(f"{found[1]}://{self.urls[found[2]].partition('://')[2]}")

    def start_as_in(self, step):
        call = ast.parse(re.search(r"to\.Service\(.*", step)[0], mode="eval").body
        options = {keyword.arg: keyword.value.value for keyword in call.keywords}
        name = options.pop("replica")
        self.start(name, self.urls[name], **options)

    def expire_events(self):
        """Delete all events so far, once `eu` has applied them. Each call adds 1 to the idle account "ann"."""
        query = "SELECT balance FROM accounts WHERE name = 'ann'"
        before = sql(self.urls["eu"], query)
        offset = self.deposit({"to": "ann", "amount": 1})
        wait_until(lambda: sql(self.urls["eu"], query) != before, "eu has applied the event")
        self._admin.delete_records({TopicPartition(self.domain.events, 0): offset + 1})


@pytest.fixture
def operator(broker, kafka_admin, new_topic, unique_name, databases):
    """An operator of a domain that is under load."""
    events = new_topic("events")
    domain = SimpleNamespace(domain=unique_name("bank"), bootstrap_servers=broker.bootstrap_servers, events=events)
    with (
        ThreadSequencer(broker.bootstrap_servers, domain.domain, [events], partitions=1),
        Operator(domain, databases, kafka_admin) as operator,
        under_load(operator.deposit),
    ):
        yield operator


def test_a_replica_is_added_from_a_backup_after_retention(operator):
    copy, check, start, compare = steps_of("Add a replica")
    operator.start("eu", operator.urls["eu"])

    # The first copy is too old by the time of its start. The page's remedy is a new one.
    operator.run(copy)
    operator.expire_events()
    with pytest.raises(to.EventsLost, match="Event lost"):
        operator.service("us", operator.urls["us"], initial="stored:ledger.eu").run(signals=False)
    operator.run("    totalorder subscriptions end ledger.us")
    operator.urls["us"] = operator.urls["us2"]

    operator.run(copy)
    assert operator.run(check).strip() in check
    operator.start_as_in(start)
    assert operator.run(compare).startswith("All 2 replicas are equal.")


def test_a_replica_is_repaired_from_another(operator):
    _, _, copy, start, end_and_compare = steps_of("Repair a replica")
    operator.deposit({"to": "ann", "amount": 1})
    for name in ("eu", "us"):
        operator.start(name, operator.urls[name])
    sql(operator.urls["us"], "UPDATE accounts SET balance = 1000 WHERE name = 'ann'")
    found = operator.run(section("Compare the replicas"))
    assert found.endswith("\naccounts (name=ann): ledger.eu ≠ ledger.us\n")

    operator.stop("us")
    operator.run(copy)
    operator.start_as_in(start)
    assert operator.run(end_and_compare).startswith("All 2 replicas are equal.")


def test_a_held_event_is_failed_kept_and_retried(operator):
    def count_kept():
        return sql(operator.urls["us"], "SELECT count(*) FROM totalorder_ledger_kept")

    for name in ("eu", "us"):
        operator.start(name, operator.urls[name])
    offset = operator.deposit({"to": "ann"})

    failed = operator.run(section("A held replica"))
    (kept_id,) = re.findall(rf"@{offset}\. It is kept as (\w+), and the replicas continue", failed)
    listing, retry = re.findall(r"^    totalorder .*", section("Kept events"), re.MULTILINE)
    wait_until(lambda: kept_id in operator.run(listing), "the event is listed")

    for name in ("eu", "us"):
        operator.stop(name)
        operator.start(name, operator.urls[name], deposit_one_by_default, code_version="fixed")
    assert count_kept() == [(1,)]
    operator.run(re.sub(r"\w{16}$", kept_id, retry))
    wait_until(lambda: count_kept() == [(0,)], "the event is applied")
    assert sql(operator.urls["us"], "SELECT balance FROM accounts WHERE name = 'ann'") == [(1,)]


def deposit_one_by_default(payment: dict, state):
    return deposit({"amount": 1} | payment, state)


def deposit_with_a_fee(payment: dict, state) -> int:
    fee = 1 if state.rules >= 2 else 0
    if fee:
        deposit({"to": "fees", "amount": fee}, state)
    return deposit(payment | {"amount": payment["amount"] - fee}, state)


def test_all_replicas_change_a_rule_at_the_same_event(operator, databases):
    _, switch = steps_of("Change a rule")
    urls = {"eu": operator.urls["eu"], "us": databases.new("sqlite")}
    for name, url in urls.items():
        operator.start(name, url)
    for name, url in urls.items():
        operator.stop(name)
        operator.start(name, url, deposit_with_a_fee, rules=2)
    fees = "SELECT 1 FROM accounts WHERE name = 'fees'"
    assert not sql(urls["eu"], fees)

    assert operator.run(switch).strip() in switch
    wait_until(lambda: sql(urls["eu"], fees), "the new rule applies")
    assert operator.run(steps_of("Add a replica")[-1]).startswith("All 2 replicas are equal.")
