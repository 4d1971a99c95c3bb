"""What the audits make of outcomes, inferred rows, events from before a grant, and subscribers that are behind."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from builders.audit_tables import World, honest_world
from builders.growing_tables import MemoryEvidence, through, without
from models.reference import change, events
from sim.audits import DuckAuditor, rows_of

from totalorder.sinks.audit import proofs
from totalorder.sinks.audit.auditor import FEW_ROWS, Auditor, choose
from totalorder.sinks.audit.incremental import audit_incrementally
from totalorder.sinks.audit.verdicts import KNOWN

Rows = list[dict[str, Any]]
Ask = Callable[..., dict[str, Rows]]
OF_DELIVERIES = ("pairwise-order", "stamp-order", "duplicates", "gaps", "subscribed")
OLD = dict.fromkeys(("outcome", "attempts", "error", "inferred", "out_of_order", "before_grant"))


@pytest.fixture(params=["duckdb", pytest.param("spark", marks=[pytest.mark.spark, pytest.mark.long])])
def ask(request: pytest.FixtureRequest) -> Iterator[Ask]:
    """`ask(world, names…)` returns the rows of those of the audits that have any."""

    def asked(world: World, *names: str, **values: str) -> dict[str, Rows]:
        chosen = choose(names)
        if request.param == "spark":
            spark = request.getfixturevalue("spark").newSession()
            for key, value in FEW_ROWS.items():
                spark.conf.set(key, value)
            world.register(spark)
            auditor = Auditor.of_views(spark, sql=[KNOWN, *(audit.sql for audit in chosen)])
            ends.callback(auditor.close)
        else:
            auditor = ends.enter_context(DuckAuditor(world.arrow()))
        results = [auditor.ask(audit, values, max_rows=100) for audit in chosen]
        return {result.audit.name: rows_of(result) for result in results if result.rows}

    with ExitStack() as ends:
        yield asked


def restarted() -> World:
    """Subscribers r and s get the events 3 to 6 and 8 to 11. A new process of r takes over at 7."""
    items = [change("r", "ab"), change("s", "ab"), *events("abab"), change("r", "ab"), *events("abab")]
    return without(honest_world(items, batch_size=4), "deliveries", lambda row: row["tag"] is not None)


def of_r(world: World, g: int) -> dict[str, Any]:
    return world.find("deliveries", subscriber="r", g=g)


def by_successor(world: World, g: int, **values: Any) -> None:
    """Adds a row for an earlier event, before the own deliveries of r's second process."""
    successor = {name: of_r(world, 8)[name] for name in ("generation", "nonce")}
    world["deliveries"].append(of_r(world, g) | successor | {"delivery_index": g - 10} | values)


def until(world: World, g: int) -> World:
    """Returns the tables in which r has reported nothing after this position."""
    return without(world, "deliveries", lambda row: row["subscriber"] == "r" and row["g"] > g)


def counts(latency: Rows, subscriber: str) -> dict[str, int]:
    return {row["part"]: row["deliveries"] for row in latency if row["subscriber"] == subscriber}


def test_rows_that_are_no_deliveries_are_neither_repeats_nor_gaps_and_have_no_latency(ask: Ask) -> None:
    world = restarted()
    by_successor(world, 3, inferred=True, outcome=None)
    for g, outcome in ((4, "filtered"), (5, "failed"), (6, "unstarted")):
        by_successor(world, g)
        of_r(world, g)["outcome"] = outcome
    of_r(world, 8).update(inferred=True, outcome=None)
    of_r(world, 9)["outcome"] = "filtered"

    found = ask(world, *OF_DELIVERIES, "latency")
    assert list(found) == ["latency"]
    assert counts(found["latency"], "r") == dict.fromkeys(("to_stamp", "stamp_to_delivery", "to_delivery"), 6)


def test_who_received_marks_inferred_rows_and_leaves_out_filtered_ones(ask: Ask) -> None:
    world = restarted()
    by_successor(world, 5, inferred=True, outcome=None)
    of_r(world, 4)["outcome"] = world.find("deliveries", subscriber="s", g=5)["outcome"] = "filtered"
    found = ask(world, "who-received", topic="a", n="2")["who-received"]
    shown = {(row["subscriber"], row["tag"], row["delivered_time"] is None, row["before"]) for row in found}
    assert shown == {("r", None, False, "a#1"), ("r", "passed; outcome unknown", True, None)}


def test_a_lost_receipt_leaves_the_outcome_unknown() -> None:
    world = restarted()
    of_r(world, 5).update(inferred=True, outcome=None)
    by_successor(world, 6, inferred=True, outcome=None)  # its first process has reported it too
    with DuckAuditor(world.arrow()) as auditor:
        (history,) = choose(["history"])
        reasons = {row["kind"]: row["reason"] for row in rows_of(auditor.ask(history, {"subscriber": "r"}, max_rows=9))}
        unknown = replace(history, sql="SELECT subscriber, g FROM owed WHERE is_outcome_unknown")
        assert rows_of(auditor.ask(unknown, {}, max_rows=9)) == [{"subscriber": "r", "g": 5}]
    assert (reasons["inferred"], reasons["received"]) == ("passed; outcome unknown", None)


def test_old_rows_have_only_an_upper_limit_of_their_latency(ask: Ask) -> None:
    world = restarted()
    for row in world["deliveries"]:
        row |= OLD if row["subscriber"] == "s" or row["g"] < 6 else {}
    found = ask(world, *OF_DELIVERIES, "latency")
    assert list(found) == ["latency"]
    assert counts(found["latency"], "s") == {"to_stamp": 8, "to_old_receipt": 8}
    assert counts(found["latency"], "r") == {
        "to_stamp": 8,
        "stamp_to_delivery": 5,
        "to_delivery": 5,
        "to_old_receipt": 3,
    }


def test_a_late_delivery_is_a_violation_unless_it_is_announced(ask: Ask) -> None:
    world, names = restarted(), ("pairwise-order", "common-order", "stamp-order", "out-of-order")
    of_r(world, 9)["delivery_index"] = 50
    assert tuple(ask(world, *names)) == names[:3]

    of_r(world, 9).update(tag="out_of_order", out_of_order=True)
    listed = {"subscriber": "r", "topic": "b", "events": 1, "first_g": 9, "last_g": 9}
    assert ask(world, *names) == {"out-of-order": [listed]}


def test_with_two_shared_subscriptions_only_each_topic_must_follow_the_stamps(ask: Ask) -> None:
    world = honest_world([change("r", "ab"), *events("abab")], m=2)
    for index, g in enumerate((3, 5, 4, 2), 1):
        of_r(world, g)["delivery_index"] = index
    assert [(row["g"], row["previous_g"]) for row in ask(world, "stamp-order")["stamp-order"]] == [(2, 4)]


def started_earlier() -> World:
    """Subscriber r is granted at 6, and also gets the events 2 to 5."""
    world = honest_world([change("s", "ab"), *events("abab"), change("r", "ab"), *events("ab")])
    own = {name: of_r(world, 7)[name] for name in ("subscriber", "nonce")}
    earlier = [row for row in world["deliveries"] if row["g"] < 6]
    world["deliveries"].extend(row | own | {"delivery_index": row["g"] - 9, "before_grant": True} for row in earlier)
    return world


def test_events_from_before_a_grant_pass_and_their_order_is_checked(ask: Ask) -> None:
    world = started_earlier()
    found = ask(world, *OF_DELIVERIES, "latency")
    assert list(found) == ["latency"]
    assert counts(found["latency"], "r")["to_delivery"] == 2

    of_r(world, 3)["delivery_index"] = 0
    of_r(world, 2)["before_grant"] = False
    assert list(ask(world, *OF_DELIVERIES)) == ["pairwise-order", "stamp-order", "subscribed"]


def test_a_later_start_in_the_past_may_repeat_events_and_fill_in_skipped_ones(ask: Ask) -> None:
    world = restarted()
    for g in (3, 6):
        by_successor(world, g, before_grant=True, generation=3)
    world["deliveries"].remove(of_r(world, 6))
    assert ask(world, *OF_DELIVERIES) == {}


def test_events_are_pending_until_a_successor_has_passed_them(ask: Ask) -> None:
    world = until(restarted(), 4)
    of_r(world, 4)["outcome"] = "failed"
    found = ask(world, "given-up", "behind")
    assert {name: [(row["events"], row["first_g"]) for row in rows] for name, rows in found.items()} == {
        "behind": [(7, 4)]
    }

    skipped = without(restarted(), "deliveries", lambda row: row["subscriber"] == "r" and row["g"] in (5, 6))
    found = ask(skipped, "given-up", "behind")
    assert {name: [row["first_g"] for row in rows] for name, rows in found.items()} == {"given-up": [5, 6]}


def test_a_stopped_subscriber_is_behind_until_it_unsubscribes(ask: Ask) -> None:
    """The events after its lease has expired count too."""
    world = until(honest_world([change("r", "a"), *events("aab"), change("r"), *events("aba")]), 2)
    assert [row["first_g"] for row in ask(world, "given-up", "behind").pop("given-up")] == [3]
    assert ask(world, "behind") == {}

    world.find("subscriptions", g=5)["reason"] = "expired"
    world["batches"][-1]["stamped_time"] += timedelta(seconds=90.5)
    behind = {"subscriber": "r", "events": 3, "first_g": 3, "behind_s": 90, "silent_s": 90}
    assert ask(world, "given-up", "behind") == {"behind": [behind]}


def test_a_subscriber_that_stopped_before_its_grant_is_behind_by_the_rest(ask: Ask) -> None:
    assert [(row["events"], row["first_g"]) for row in ask(until(started_earlier(), 3), "behind")["behind"]] == [(4, 4)]


@pytest.mark.slow
def test_retention_waits_for_events_that_are_pending_across_a_takeover(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proofs, "append", lambda *_: None)
    evidence, stopped = MemoryEvidence(), until(restarted(), 4)
    for row in stopped["deliveries"]:
        row["receipt_time"] -= timedelta(hours=row["subscriber"] == "r")
    skipped = without(restarted(), "deliveries", lambda row: row["subscriber"] == "r" and row["g"] < 8)
    skipped["deliveries"].extend(row for row in stopped["deliveries"] if row["subscriber"] == "r")

    awaited = []
    for state in (through(stopped, 2), stopped, stopped, skipped, skipped):
        evidence.grow(state)
        awaited.append(audit_incrementally(evidence).awaited)
    assert awaited == [("r", 5)] * 3 + [None] * 2
