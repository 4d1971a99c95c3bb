"""`trace` and the report `behind` for the ids of a federation, which have receipts but no grants."""

import json

import pytest
from builders.audit_tables import honest_world
from builders.growing_tables import DeltaTables
from harness.spark_shared import shared_session
from models.reference import Change, Event

from totalorder.cli import app
from totalorder.sinks.audit.auditor import Auditor, choose

BEHIND = [("stopped@shop", 3, 3), ("restarted@shop:2", 2, 5)]
EXPORTED = [("totalorder.topic", b"pay"), ("totalorder.partition", b"1"), ("totalorder.offset", b"5")]


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """The events 2 to 6 have the topics a, a, b, a and a."""
    world = honest_world([Change("local", frozenset("ab")), *map(Event, "aabaa")], batch_size=6)
    reported = {
        ("current@shop", 1): [2, 3, 5, 6],
        ("stopped@shop", 1): [2],
        ("late@shop", 1): [6],
        ("skipper@shop", 1): [2, 3, 6],
        ("restarted@shop", 1): [2],
        ("restarted@shop:2", 2): [2, 3],
    }
    for (name, generation), positions in reported.items():
        for index, g in enumerate(positions, 1):
            own = {"subscriber": name, "generation": generation, "nonce": "sites:n", "delivery_index": index}
            world["deliveries"].append(world.find("deliveries", subscriber="local", g=g) | own)
    for event in world["events"]:
        event["key"], event["headers"] = b"%d" % event["g"], []
    world.find("events", g=5)["headers"] = [*EXPORTED, ("totalorder.site", b"us"), ("empty", None)]

    folder = tmp_path_factory.mktemp("tables")
    DeltaTables(folder).grow(world)
    return str(folder)


def output(capsys, *words):
    with pytest.raises(SystemExit) as ended:
        app.main(list(words))
    assert not ended.value.code
    return capsys.readouterr().out


def test_trace_lists_the_ids_that_have_reported_the_topic(root, capsys):
    def states(key):
        (event,) = json.loads(output(capsys, "trace", "--tables", root, "--key", key, "--json"))["events"]
        return {each["subscriber"]: each["state"] for each in event["subscribers"]}

    assert states("4") == {"local": "finished"}
    assert states("5") == {
        "local": "finished",
        "current@shop": "finished",
        "stopped@shop": "waiting",
        "skipper@shop": "skipped",
        "restarted@shop:2": "waiting",
    }


def test_trace_names_the_source_of_a_copy(root, capsys):
    assert "a copy of pay, partition 1, offset 5 at site us" in output(capsys, "trace", "--tables", root, "--key", "5")
    assert "a copy" not in output(capsys, "trace", "--tables", root, "--key", "6")


def test_behind_counts_the_events_after_the_last_reported_one(root, capsys):
    lines = output(capsys, "audit", "--tables", root, "--only", "behind", "--json").splitlines()

    found = [(row["subscriber"], row["events"], row["first_g"]) for row in json.loads(lines[0])["rows"]]

    assert found == BEHIND


@pytest.mark.spark
@pytest.mark.long
def test_behind_gives_the_same_on_spark(root):
    (behind,) = choose(["behind"])

    result = Auditor(shared_session(), root, sql=[behind.sql]).ask(behind)

    assert [row[:3] for row in result.rows] == BEHIND
