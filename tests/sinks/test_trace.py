"""Tests `totalorder trace` on real Delta tables."""

import json
import re
from datetime import timedelta
from pathlib import Path

import pytest
from builders.audit_tables import honest_world
from builders.growing_tables import DeltaTables
from harness.spark_shared import shared_session
from models.reference import Change, Event, change

from totalorder.cli import app
from totalorder.cli.jobs import trace as command
from totalorder.sinks.audit.auditor import Auditor
from totalorder.sinks.audit.query.duckdb_engine import open_duckdb
from totalorder.sinks.trace import lookup
from totalorder.sinks.trace.search import Search

ORDER, PAYMENT = 9, 11
"""The positions of the two events with the key 4711."""


def shop():
    """Seven subscribers, each with another fate for the payment. `late` subscribes after it."""
    both = frozenset("ab")
    names = ("billing", "crashed", "left", "mute", "skipper", "stopped", "successor")
    items = [*(Change(name, both) for name in names), Event("a"), Event("a"), Event("a"), Event("b"), Event("b")]
    world = honest_world([*items, change("left"), Change("late", both), Event("a")], batch_size=6)
    for event in world["events"]:
        event["key"] = b"4711" if event["g"] in (ORDER, PAYMENT) else b"\xff%d" % event["g"]
        event["headers"] = [("trace", b"other"), ("order", b"%d" % event["g"]), ("empty", None)]

    world.find("deliveries", subscriber="billing", g=PAYMENT).update(outcome="parked", attempts=4, error="KeyError")
    world.find("deliveries", subscriber="crashed", g=PAYMENT).update(outcome="failed", attempts=1, error="OSError")
    world.find("deliveries", subscriber="successor", g=PAYMENT).update(outcome=None, attempts=None, inferred=True)
    world.find("deliveries", subscriber="stopped", g=ORDER).update(outcome=None, attempts=None, inferred=None)
    removed = {"left": range(PAYMENT, 99), "stopped": range(PAYMENT, 99), "mute": range(99), "skipper": [PAYMENT]}
    world["deliveries"][:] = [row for row in world["deliveries"] if row["g"] not in removed.get(row["subscriber"], ())]
    return world


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return written(shop(), tmp_path_factory.mktemp("tables"))


def written(world, folder):
    DeltaTables(folder).grow(world)
    return str(folder)


@pytest.fixture
def trace(capsys):
    def run(tables, *words):
        with pytest.raises(SystemExit) as ended:
            app.main(["trace", "--tables", tables, *words])
        output = capsys.readouterr()
        return ended.value.code, output.out + output.err

    return run


def test_each_subscriber_has_its_own_state(trace, root):
    code, output = trace(root, "--key", "4711", "--json")

    found = json.loads(output)
    order, payment = found["events"]
    assert (code, found["matches"], order["g"], payment["g"]) == (0, 2, ORDER, PAYMENT)
    assert {each["subscriber"]: each["state"] for each in payment["subscribers"]} == {
        "billing": "finished",
        "crashed": "waiting",
        "left": "unsubscribed",
        "mute": "unknown",
        "skipper": "skipped",
        "stopped": "waiting",
        "successor": "passed",
    }
    (parked,) = payment["subscribers"][0]["deliveries"]
    assert (parked["outcome"], parked["attempts"], parked["error"]) == ("parked", 4, "KeyError")


def test_an_event_is_ordered_at_the_time_of_its_slice(trace, root):
    world = shop()
    expected = {}
    for event in world["events"]:
        cut = world.find("cuts", cut=event["batch"])
        for number, _, _, partition, begin, end in cut["taken"]:
            if partition == event["partition"] and begin <= event["offset"] < end:
                expected[event["g"]] = cut["slice_times"][number]

    events = json.loads(trace(root, "--key", "4711", "--json")[1])["events"]

    assert expected[ORDER] != expected[PAYMENT]
    assert [event["ordered_ms"] for event in events] == [expected[ORDER], expected[PAYMENT]]


def test_the_timeline_says_what_is_unknown_and_how_old_the_tables_are(trace, root):
    output = trace(root, "--key", "4711")[1]

    for line in (
        "2026-11-01T12:00:00.110Z             published",
        "+50 ms  stamped: g 11",
        "billing: parked after 4 attempts (KeyError)",
        "crashed: failed after 1 attempt (OSError)",
        "stopped: delivered, outcome unknown",
        "stopped: waiting; its last receipt is from 2026-11-01T12:00:00.",
        "    successor: passed; outcome unknown",
        "The tables have stamps from 2026-11-01T12:00:00.160Z to 2026-11-01T12:00:00.190Z, ",
    ):
        assert line in output
    assert "late:" not in output


def test_a_known_outcome_is_not_followed_by_an_unknown_one(trace, tmp_path):
    world = shop()
    parked = world.find("deliveries", subscriber="billing", g=PAYMENT)
    echo = {"generation": parked["generation"] + 1, "nonce": "next", "outcome": None, "inferred": True}
    world["deliveries"].append(parked | echo)

    output = trace(written(world, tmp_path), "--key", "4711")[1]

    assert "billing: parked after 4 attempts" in output
    assert "billing: passed" not in output


def test_headers_binary_keys_and_locations_find_the_same_event(trace, root):
    event = shop().find("events", g=12)
    location = ("--topic", "all", "--partition", str(event["partition"]), "--offset", str(event["offset"]))

    for words in (("--header", "order=12"), ("--key-hex", "0xFF3132"), location):
        (found,) = json.loads(trace(root, *words, "--json")[1])["events"]
        assert (found["g"], found["key_base64"]) == (12, "/zEy")
    assert trace(root, "--header", "trace=12")[0] == 1
    assert json.loads(trace(root, "--key", "4711", "--topic", "b", "--json")[1])["matches"] == 1


def test_no_event_is_left_out_in_silence(trace, root, monkeypatch):
    assert "the last 1 of 2 events" in trace(root, "--key", "4711", "--limit", "1")[1]

    monkeypatch.setattr(command, "_MAX_EVENTS", 1)
    code, output = trace(root, "--key", "4711", "--json")
    assert code == 2
    assert "Too many events: 2 match" in output


def test_events_without_keys_are_counted_or_refused(trace, tmp_path):
    world = shop()
    world.find("events", g=ORDER)["key"] = None
    assert "1 of their 6 events have no recorded key" in trace(written(world, tmp_path / "some"), "--key", "4711")[1]

    for event in world["events"]:
        event["key"] = None
    code, output = trace(written(world, tmp_path / "none"), "--key", "4711")
    assert code == 2
    assert "Run `totalorder lineage` with --keys" in output


def test_a_lost_offset_is_named(trace, tmp_path):
    world = shop()
    world["subscriptions"][-1].update(kind="skipped", kafka_topic="all", lost=[(0, 70, 80)])
    location = (written(world, tmp_path), "--topic", "all", "--partition", "0", "--offset")

    assert "lost before it was stamped" in trace(*location, "79")[1]
    assert "No event in the tables matches" in trace(*location, "80")[1]


def test_hostile_text_and_times_stay_text(trace, tmp_path):
    world, key = shop(), "' OR 1=1 -- :topic {x}"
    event = world.find("events", g=PAYMENT)
    event.update(key=key.encode(), topic="b\x1b[2J", event_time=event["event_time"] + timedelta(days=2))
    world.find("deliveries", subscriber="billing", g=PAYMENT)["error"] = "A\nB\x1b]0;"

    output = trace(written(world, tmp_path), "--key", key)[1]

    assert f"topic b\\x1b[2J, key {key}\n" in output
    assert "-2.0 d  billing: parked after 4 attempts (A\\nB\\x1b]0;)" in output
    assert output.count("published") == 1


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ((), "Incomplete search"),
        (("--topic", "all", "--offset", "1"), "Incomplete search"),
        (("--key-hex", "xyz"), "not hexadecimal"),
        (("--key", "a", "--key-hex", "61"), "cannot be combined"),
        (("--header", "order"), "is not NAME=VALUE"),
    ],
)
def test_a_wrong_search_is_explained(trace, root, words, message):
    code, output = trace(root, *words)
    assert code == 2
    assert message in output


@pytest.mark.spark
def test_the_query_in_the_manual_finds_the_same_deliveries(root):
    page = (Path(__file__).parents[2] / "docs/operations/trace.md").read_text(encoding="utf-8")
    (sql,) = re.findall(r"```sql\n(.*?)```", page, re.DOTALL)
    auditor = Auditor(shared_session(), root, sql=[sql])
    try:
        rows = auditor.query(sql)[1]
    finally:
        auditor.close()

    with open_duckdb(root, sql=[lookup.TABLES]) as engine:
        events = lookup.find(engine, Search(key=b"4711"), 10).events
    traced = {(event.g, each.subscriber) for event in events for each in event.subscribers if each.deliveries}
    assert {(row[0], row[4]) for row in rows} == traced != set()


@pytest.mark.spark
def test_both_engines_give_the_same_trace(root):
    searches = (
        Search(key=b"4711"),
        Search(header="order", header_value=b"12"),
        Search(topic="all", partition=0, offset=77),
    )
    auditor = Auditor(shared_session(), root, sql=[lookup.TABLES])
    try:
        on_spark = [lookup.find(auditor.engine, search, 10) for search in searches]
    finally:
        auditor.close()

    with open_duckdb(root, sql=[lookup.TABLES]) as engine:
        assert [lookup.find(engine, search, 10) for search in searches] == on_spark
    assert [trace.matches for trace in on_spark] == [2, 1, 0]
