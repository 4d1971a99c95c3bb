"""The commands of `totalorder service`, on services in a MemoryDomain."""

import asyncio
import json
import sqlite3
import time
from contextlib import closing
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from services.databases import ALL, on, sql
from services.programs import KEYS, TYPES
from services.replicas import OWN_TOPIC, Replicas, under_load
from services.running import Account, deposit, model_with
from waiting import BOUND_S, wait_until

from totalorder.cli.app import main
from totalorder.service.bookkeeping import own_topic
from totalorder.service.commands import channel as channel_module
from totalorder.service.commands.channel import open_channel
from totalorder.service.comparison.hashes import Selection
from totalorder.service.worker import comparer as replica_module


@pytest.fixture
def replicas(domain):
    with Replicas(domain) as replicas:
        yield replicas


@pytest.fixture
def command(domain, capsys):
    """Run `totalorder service …`, and return its exit code and its output."""

    def run(verb, *flags, name="ledger"):
        where = [f"--domain={domain.domain}", f"--bootstrap-servers={domain.bootstrap_servers}", f"--topic={OWN_TOPIC}"]
        with pytest.raises(SystemExit) as end:
            main(["service", verb, name, *where, *flags])
        output = capsys.readouterr()
        return end.value.code, output.err if not output.out else output.out

    return run


@pytest.fixture
def pair(domain, replicas, databases, url):
    """Run `eu` on `url` and `us` on SQLite, with other batch limits, until both have the same accounts."""
    for name in ("ann", "bob", "cy"):
        domain.publish("events", {"to": name, "amount": 5})
    urls = {"eu": url, "us": databases.new("sqlite")}
    replicas.start("eu", urls["eu"])
    replicas.start("us", urls["us"], batch_size=1)
    return urls


@pytest.fixture
def channel(domain, pair):
    with open_channel("ledger", OWN_TOPIC, domain=domain.domain, bootstrap_servers=domain.bootstrap_servers) as channel:
        yield channel


def differences(command):
    code, output = command("compare", "--json")
    result = json.loads(output)
    assert (code, result["verdict"]) == ((1, "different") if result["differences"] else (0, "equal")), result
    return {(each["table"], each["key"]): each["missing"] for each in result["differences"]}


# --- planted faults ---------------------------------------------------------------------------------------------------


@on(*ALL)
def test_a_manual_update_and_a_lost_row_are_found_with_their_keys_under_load(domain, pair, command):
    with under_load(lambda deposit: domain.publish("events", deposit)):
        sql(pair["eu"], "UPDATE accounts SET balance = 6 WHERE name = 'ann'", "DELETE FROM accounts WHERE name = 'bob'")
        assert differences(command) == {("accounts", "name=ann"): [], ("accounts", "name=bob"): ["ledger.eu"]}


@on(*ALL)
def test_events_during_a_scan_raise_no_false_alarm(domain, pair, command, monkeypatch):
    def after_a_further_commit(connection, table, *conditions, **options):
        if table.model is Account and str(connection.engine.url) != pair["us"]:
            domain.publish("events", {"to": "late", "amount": 1})
            wait_until(lambda: sql(pair["eu"], "SELECT 1 FROM accounts WHERE name = 'late'"), "eu goes on serving")
        return chunks_of(connection, table, *conditions, **options)

    chunks_of = replica_module.chunks_of
    monkeypatch.setattr(replica_module, "chunks_of", after_a_further_commit)
    with under_load(lambda deposit: domain.publish("events", deposit)):
        assert differences(command) == {}


def test_a_restored_table_is_found_and_the_replica_that_differs_is_named(domain, pair, replicas, databases, command):
    replicas.start("ap", databases.new("sqlite"))
    sql(pair["us"], "CREATE TABLE backup AS SELECT * FROM accounts")
    for name in ("ann", "d\x1b[2J\n"):
        domain.publish("events", {"to": name, "amount": 1})
    domain.wait_until_idle()
    sql(pair["us"], "DELETE FROM accounts", "INSERT INTO accounts SELECT * FROM backup")

    code, output = command("compare")
    assert code == 1
    assert output.startswith("The replicas differ in accounts.\n")
    assert output.splitlines()[-2:] == [
        "accounts (name=ann): ledger.ap = ledger.eu ≠ ledger.us",
        r"accounts (name=d\x1b[2J\n): in ledger.ap, ledger.eu; missing in ledger.us",
    ]


def test_a_lost_request_is_a_difference(domain, replicas, databases, url, command):
    service = replicas.start("eu", url)
    replicas.start("us", databases.new("sqlite"))
    asyncio.run(service.submit("events", {"to": "ann", "amount": 1}, id="p1"))
    sql(url, "DELETE FROM totalorder_ledger_requests")
    assert differences(command) == {("totalorder_ledger_requests", "id=p1"): ["ledger.eu"]}


def test_the_list_of_keys_has_a_limit(pair, command):
    sql(pair["us"], "INSERT INTO accounts VALUES " + ", ".join(f"('n{number}', 0)" for number in range(5_000)))
    code, output = command("compare")
    assert code == 1
    assert output.count("missing in ledger.eu") == 100
    assert output.endswith("More rows differ than these 100.\n")


def every_type(names):
    """Return a model with these columns and a key of three, and a handler that adds a row with one value."""
    keys = {f"key_{name}": sa.Column(kind, primary_key=True, autoincrement=False) for name, (kind, _) in KEYS.items()}
    model = model_with(**keys, **{name: sa.Column(TYPES[name][0]) for name in names})

    def add(choice: tuple[str, int], state) -> None:
        name, index = choice
        key = {f"key_{kind}": values[index % len(values)] for kind, (_, values) in KEYS.items()}
        state.add(model(id=state.next_id(), **key, **{name: TYPES[name][1][index]}))

    return model, add


def start_with_every_type(domain, replicas, urls):
    names = [name for name in TYPES if name != "aware" or not any("maria" in url for url in urls)]
    for name in names:
        for index in range(len(TYPES[name][1])):
            domain.publish("events", [name, index])
    for replica, url, columns in zip(("eu", "us"), urls, (names, names[::-1]), strict=True):
        model, add = every_type(columns)
        replicas.start(replica, url, add, models=[model])
    return names


@on(*ALL)
def test_every_type_has_one_hash_and_counts(domain, replicas, databases, url, command):
    names = start_with_every_type(domain, replicas, [url, databases.new("sqlite")])
    assert differences(command) == {}

    changed = set()
    for name in names:
        ((row,),) = sql(url, f"SELECT min(id) FROM things WHERE {name} IS NOT NULL")
        sql(url, f"UPDATE things SET {name} = NULL WHERE id = {row}")
        changed.add(f"id={row}")
    assert {key.partition(",")[0] for _, key in differences(command)} == changed


def test_a_value_of_the_wrong_type_is_a_difference(domain, replicas, databases, url, command):
    names = start_with_every_type(domain, replicas, [url, databases.new("sqlite")])
    changed = set()
    for name in names:
        ((row,),) = sql(url, f"SELECT min(id) FROM things WHERE {name} IS NOT NULL")
        wrong = "x'ff'" if name in ("label", "notes") else "'wrong'"
        sql(url, f"UPDATE things SET {name} = {wrong} WHERE id = {row}")
        changed.add(f"id={row}")
    assert {key.partition(",")[0] for _, key in differences(command)} == changed


def test_an_added_nullable_column_and_an_empty_table_are_no_difference(domain, replicas, databases, url, command):
    old = model_with()
    new = model_with(added=sa.Column(sa.String(10)))
    table = model_with(__tablename__="others")
    domain.publish("events", 1)
    replicas.start("eu", url, lambda number, state: state.add(new(id=number)).id, models=[new, table])
    replicas.start("us", databases.new("sqlite"), lambda number, state: state.add(old(id=number)).id, models=[old])
    assert differences(command) == {}

    sql(url, "UPDATE things SET added = ''")
    assert differences(command) == {("things", "id=1"): []}


# --- replicas that cannot be compared ---------------------------------------------------------------------------------


def test_a_silent_replica_is_never_called_equal(pair, replicas, databases, command):
    replicas.start("ap", databases.new("sqlite"))
    replicas.stop("ap")
    code, output = command("compare", "--timeout=2")
    assert code == 1
    assert output.startswith("Incomplete: ")
    assert "ledger.ap  No response within 2 s" in output

    assert command("compare", "--replicas=ledger.eu,ledger.us")[0] == 0
    code, output = command("compare", "--replicas=ledger.eu")
    assert code == 1
    assert output.startswith("Not compared: there is only one replica")


def test_a_failed_scan_is_reported(pair, replicas, databases, command):
    replicas.start("ap", url := databases.new("sqlite"))
    sql(url, "UPDATE accounts SET name = CAST(x'ff' AS TEXT) WHERE name = 'ann'")
    code, output = command("compare", "--json")
    result = json.loads(output)
    assert (code, result["verdict"]) == (1, "incomplete")
    assert "Could not decode" in result["replicas"]["ledger.ap"]["failure"]


def test_a_snapshot_that_does_not_open_holds_no_replica(domain, pair, command, monkeypatch):
    def after_a_further_commit(engine):
        domain.publish("events", {"to": "late", "amount": 1})
        wait_until(lambda: sql(engine.url, "SELECT 1 FROM accounts WHERE name = 'late'"), "it goes on serving")
        return snapshot_of(engine)

    snapshot_of = replica_module.snapshot_of
    monkeypatch.setattr(replica_module, "snapshot_of", after_a_further_commit)
    monkeypatch.setattr(replica_module, "_OPEN_S", 0.01)
    code, output = command("compare")
    assert code == 1
    assert output.count("has not opened a snapshot") == 2


def test_malformed_messages_hold_no_replica(domain, channel, command):
    for fields in ({}, {"request": 1, "replicas": []}, {"request": "r", "replicas": {"ledger.eu": "soon"}}):
        domain.publish(OWN_TOPIC, own_topic.encode("ledger", "compare", **fields))
    for fields in ({"ranges": 7}, {"ranges": []}, {"ranges": [""], "tables": 7}):
        assert channel.request({"ledger.eu": None}, BOUND_S, **fields)["ledger.eu"].failure
    assert differences(command) == {}


# --- old and concurrent requests --------------------------------------------------------------------------------------


def test_a_replica_that_catches_up_scans_for_no_old_request(channel, replicas, databases, pair, command, monkeypatch):
    assert differences(command) == {}
    replicas.stop("us")
    channel.publish("compare", request="old", replicas={"ledger.us": 1}, ranges=[""])

    scans = []
    monkeypatch.setattr(replica_module, "Selection", lambda **fields: scans.append(fields) or Selection(**fields))
    replicas.start("us", pair["us"])
    replicas.start("rebuilt", databases.new("sqlite"))
    assert differences(command) == {}
    assert len(scans) == 3


def test_replicas_with_a_wrong_clock_respond(pair, command, monkeypatch):
    for clock_ms in (0, 10**13):
        monkeypatch.setattr(replica_module, "_now_ms", lambda clock_ms=clock_ms: clock_ms)
        assert differences(command) == {}


def test_a_long_scan_outlasts_the_timeout_until_a_newer_request_cancels_it(channel, monkeypatch):
    def endless(*_, **_options):
        while True:
            time.sleep(0.01)
            yield []

    def poll_slowly():
        """Each of the first reports takes half the timeout."""
        for report in poll():
            if len(delays_s) < 5:
                delays_s.append(BOUND_S / 2)
                if len(delays_s) == 5:
                    channel.publish("compare", request="newer", replicas={"ledger.eu": None}, ranges=[""])
            yield report

    delays_s = []
    poll = channel._poll
    monkeypatch.setattr(channel, "_poll", poll_slowly)
    monkeypatch.setattr(channel_module, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + sum(delays_s)))
    monkeypatch.setattr(replica_module, "chunks_of", endless)
    monkeypatch.setattr(replica_module, "_PROGRESS_S", 0.1)
    report = channel.request({"ledger.eu": None}, BOUND_S, ranges=[""])["ledger.eu"]
    assert report.failure == "A newer comparison has cancelled this one"


def test_an_own_topic_with_only_a_stray_record_can_be_used_again(domain, pair, command):
    domain.publish(OWN_TOPIC, "stray")
    assert "Wrong topic" in command("compare")[1]
    domain.publish(OWN_TOPIC, {"v": 1, "service": ""})
    assert differences(command) == {}


def test_a_mistake_is_refused(pair, command):
    for name, flag, message in (
        ("legder", "--json", "Unknown service: no subscriber has the id 'legder'"),
        ("ledger", "--replicas=eu", "Use ids from ledger.eu, ledger.us"),
        ("ledger", "--topic=events", "Wrong topic"),
        ("ledger", "--topic=ledger.onw", "Unknown topic"),
        ("ledger", "--home=eu", "--home needs --federation"),
        ("ledger", "--timeout=nan", "--timeout"),
    ):
        code, output = command("compare", flag, name=name)
        assert code == 2
        assert message in output


# --- backups ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def backup(pair, tmp_path):
    """The URL of an online backup of `us`."""
    path = tmp_path / "backup.db"
    with closing(sqlite3.connect(sa.make_url(pair["us"]).database)) as source, closing(sqlite3.connect(path)) as copy:
        source.backup(copy)
    return f"sqlite:///{path}"


def test_a_replica_starts_on_a_backup_with_the_printed_arguments(domain, backup, replicas, command):
    domain.publish("events", {"to": "ann", "amount": 1})
    code, output = command("check-backup", f"--database={backup}", "--replica=ap", "--json")
    assert code == 0
    replicas.start(url=backup, **json.loads(output))
    assert command("compare")[1].startswith("All 3 replicas are equal.")


def test_an_unsuitable_backup_is_refused(backup, command, tmp_path):
    def refusal(*flags):
        code, output = command("check-backup", f"--database={backup}", "--replica=ap", *flags)
        assert code != 0
        return output

    assert "Name is in use" in refusal("--replica=eu")
    assert "no existing file" in refusal(f"--database=sqlite:///{tmp_path}/absent.db")
    (tmp_path / "dump.sql").write_text("CREATE TABLE accounts …" * 100)
    assert "The database cannot be read" in refusal(f"--database=sqlite:///{tmp_path}/dump.sql")

    for statement, message in (
        ("DROP TABLE totalorder_ledger_requests", "it lacks totalorder_ledger_requests"),
        ("INSERT INTO totalorder_positions VALUES ('d', 'ledger', '', 1, '')", "Ambiguous backup"),
        ("UPDATE totalorder_positions SET subscriber = 'other.us'", "Not a backup of 'ledger'"),
        ("DROP TABLE totalorder_positions", "Not a backup of 'ledger'"),
    ):
        sql(backup, statement)
        assert message in refusal()


# --- switch -----------------------------------------------------------------------------------------------------------


def deposit_with_a_fee(payment: dict, state) -> int:
    return deposit(payment | {"amount": payment["amount"] - (state.rules >= 2)}, state)


def test_a_switch_needs_the_code_on_every_replica_or_force(domain, pair, replicas, command):
    code, output = command("switch", "--to=2", "--force")
    assert code == 1
    assert "ledger.eu: Its code has rules=1. ledger.us: Its code has rules=1" in output

    replicas.stop("eu")
    replicas.start("eu", pair["eu"], deposit_with_a_fee, rules=2)
    code, output = command("switch", "--to=2")
    assert code == 1
    assert "Not ready for the rules 2. ledger.us: Its code has rules=1" in output
    domain.publish("events", {"to": "ann", "amount": 10})

    code, output = command("switch", "--to=2", "--force", "--timeout=8")
    assert code == 1
    assert "not confirmed by ledger.us" in output
    domain.publish("events", {"to": "ann", "amount": 10})

    replicas.stop("us")
    replicas.start("us", pair["us"], deposit_with_a_fee, rules=2)
    assert command("switch", "--to=2") == (0, "The rules 2 are in force on ledger.eu, ledger.us.\n")
    assert differences(command) == {}
    assert sql(pair["us"], "SELECT balance FROM accounts WHERE name = 'ann'") == [(24,)]
    assert "Cannot switch back" in command("switch", "--to=1")[1]


def test_a_switch_refuses_while_a_replica_is_silent(replicas, databases, command):
    for name in ("eu", "us"):
        replicas.start(name, databases.new("sqlite"), rules=2)
    replicas.stop("us")
    code, output = command("switch", "--to=2", "--timeout=2")
    assert code == 1
    assert "ledger.us: No response within 2 s" in output
