"""Each audit finds the faults planted for it, and finds nothing in correct tables.

Tests with the fixture `engine` run on both engines, but CI runs them only on DuckDB. There, one test runs every audit
on Spark too, on tables that violate all audits, and compares the rows.
"""

import io
import json
import random
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import timedelta
from itertools import combinations, pairwise
from pathlib import Path
from typing import Any, cast

import pyarrow as pa
import pytest
from builders.audit_faults import FAULTS, FAULTS_OF_LOSSES, NEW, OLD, Planted, lossy_world, received_by
from builders.audit_tables import ANEW, World, history, honest_world
from models.reference import change, events
from pyspark.sql import (
    SparkSession,
    functions as F,  # noqa: N812
)
from rich.console import Console
from sim.audits import DuckAuditor, ask_all

from totalorder.cli import app
from totalorder.cli.jobs.audit import show_rows
from totalorder.errors import SettingsError
from totalorder.sinks import chunking, local_reader, session
from totalorder.sinks.audit import evidence
from totalorder.sinks.audit.auditor import FEW_ROWS, Auditor, Result, audits, parse_audit
from totalorder.sinks.audit.query import spark_engine
from totalorder.sinks.audit.report import LATENCIES
from totalorder.sinks.schema import TABLES

AUDITS = {audit.name: audit for audit in audits() if not audit.view}


@pytest.fixture(scope="module")
def spark(spark: SparkSession) -> SparkSession:
    """The shared Spark, with separate views and settings."""
    own = spark.newSession()
    for key, value in FEW_ROWS.items():
        own.conf.set(key, value)
    return own


Engine = Callable[[World], Auditor]


@pytest.fixture
def on_spark(spark: SparkSession) -> Engine:
    def opened(world: World) -> Auditor:
        world.register(spark)
        return Auditor.of_views(spark)

    return opened


@pytest.fixture(params=["duckdb", pytest.param("spark", marks=[pytest.mark.spark, pytest.mark.long])])
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    with ExitStack() as ends:
        if request.param == "spark":
            yield request.getfixturevalue("on_spark")
        else:
            yield lambda world: ends.enter_context(DuckAuditor(world.arrow()))


def ask(engine: Engine, world: World, *names: str, **values: str) -> list[Result]:
    auditor = engine(world)
    return [auditor.ask(AUDITS[name], values, max_rows=100) for name in names]


def rows(result: Result) -> list[dict[str, Any]]:
    return [dict(zip(result.columns, row, strict=True)) for row in result.rows]


@pytest.fixture
def world() -> World:
    return honest_world(history(1))


ASKED = [name for name, audit in AUDITS.items() if not audit.parameters]


@pytest.mark.long
@pytest.mark.spark
def test_nothing_is_found_in_honest_tables(on_spark: Engine) -> None:
    results = ask(on_spark, honest_world(history(11)), *ASKED)
    assert {r.audit.name: r.rows for r in results if r.verdict == "violated"} == {}
    assert {r.audit.name for r in results if r.verdict == "information"} == {
        "behind", "compacted", "given-up", "latency", "losses", "not-stamped-yet", "out-of-order", "replicas-compared"
    }  # fmt: skip
    assert {r.audit.name: r.rows for r in results if r.audit.name == "not-stamped-yet"} == {"not-stamped-yet": ()}
    assert all(result.rows_examined for result in results)


def test_pairwise_order_violates_no_audit(engine: Engine) -> None:
    """With m = 2, subscribers may deviate from the order of g for topics that no one else shares."""
    world = honest_world(history(12), m=2, seed=2)
    steps = [(a, b) for name in "rstuv" for a, b in pairwise(received_by(world, name)) if a["g"] > b["g"]]
    assert steps, "every subscriber follows g: the test would prove nothing"
    results = ask(engine, world, "pairwise-order", "common-order", "gaps", "entries", "missing-entries", "subscribed")
    assert {r.audit.name: r.rows for r in results if r.verdict == "violated"} == {}
    assert [r.audit.name for r in results if r.verdict == "information"] == ["common-order"]


IN_STEP = (
    "batches",
    "cuts",
    "slices",
    "taken-by-cut",
    "entries",
    "gaps",
    "missing-entries",
    "numbers",
    "positions",
    "published",
    "subscribed",
)
"""Audits that compare tables, or count."""


def test_lineage_that_started_late_passes_the_audits(engine: Engine, world: World) -> None:
    cut = min(row["g"] for row in world["events"] if row["batch"] == 4)
    for table in ("events", "batches"):
        world.tables[table] = [row for row in world[table] if row["batch"] >= 4]
    world.tables["subscriptions"] = [row for row in world["subscriptions"] if row["g"] >= cut]
    assert [r.audit.name for r in ask(engine, world, *IN_STEP) if r.verdict == "violated"] == []


def test_lagging_tables_cause_no_violation(engine: Engine, world: World) -> None:
    """Stamps partition 1 and the responses lag the other tables."""
    world.tables["events"] = [r for r in world["events"] if r["stamps_partition"] != 1 or r["batch"] <= 6]
    world.tables["batches"] = [r for r in world["batches"] if r["stamps_partition"] != 1 or r["batch"] <= 6]
    world.tables["subscriptions"] = world["subscriptions"][:-4]
    assert [r.audit.name for r in ask(engine, world, *IN_STEP) if r.verdict == "violated"] == []


# --- planted faults ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("name", "plant"), FAULTS)
def test_a_planted_fault_is_found_and_nothing_else(engine: Engine, world: World, name: str, plant: Planted) -> None:
    expected = plant(world)
    (result,) = ask(engine, world, name)
    assert result.verdict == "violated"
    found = rows(result)
    for row in expected:
        matching = [one for one in found if row.items() <= {key: one[key] for key in row}.items()]
        assert len(matching) == 1, (row, found)
        found.remove(matching[0])
    assert found == []


@pytest.mark.spark
@pytest.mark.long
def test_both_engines_find_the_same_rows_where_every_audit_is_violated(on_spark: Engine, world: World) -> None:
    for plant in dict(reversed(FAULTS)).values():
        plant(world)
    (retired,) = (row for row in world["subscriptions"] if row["kind"] == "retired")
    world["subscriptions"].append(retired | {"kind": "skipped", "g": 1})
    world.tables["deliveries"] = [row for row in world["deliveries"] if row["subscriber"] != "v"]
    auditor = on_spark(world)
    with DuckAuditor(world.arrow()) as embedded:
        for one, other in zip(ask_all(auditor), ask_all(embedded), strict=True):
            assert one.verdict == ("information" if one.audit.judges == "never" else "violated"), one.audit.name
            assert (one.verdict, one.columns, Counter(one.rows)) == (other.verdict, other.columns, Counter(other.rows))
        assert (auditor.known(), auditor.not_judged()) == (embedded.known(), embedded.not_judged())
        assert embedded.not_judged() == ("v",)


def test_a_topic_that_joins_a_group_is_missed_where_it_did_not_advance(engine: Engine) -> None:
    items = [change("r", "ab"), *events("a"), change("s", "ac"), *events("a")]
    world = honest_world(items)
    joined = world.find("events", g=4)
    assert joined["entries"].pop("c") == 0
    (result,) = ask(engine, world, "missing-entries")
    assert [(row["g"], row["missing_entry"], row["reason"]) for row in rows(result)] == [(4, "c", "joined or left")]


def test_cycle_of_three_subscribers_is_found_although_all_pairs_agree(engine: Engine) -> None:
    world = honest_world([change("r", "ab"), change("s", "bc"), change("t", "ac"), *events("abc")])
    first, second = received_by(world, "t")
    first["delivery_index"], second["delivery_index"] = 2, 1
    pairwise, common = ask(engine, world, "pairwise-order", "common-order")
    assert pairwise.verdict == "holds"
    assert common.verdict == "violated"
    assert sorted(row["subscriber"] for row in rows(common)) == ["r", "s", "t"]


def test_a_forged_g_neither_hides_a_disagreement_nor_makes_one(engine: Engine) -> None:
    """All receipts carry a g that matches t's order, so g decreases for r and s, whose order is correct."""
    items = [change("r", "abc"), change("s", "abc"), change("t", "abc"), *events("abcabcabc")]
    world = honest_world(items)
    order = received_by(world, "t")
    forged = {row["offset"] * 10 + row["partition"]: 100 - at for at, row in enumerate(order)}
    for row in world["deliveries"]:
        row["g"] = forged[row["offset"] * 10 + row["partition"]]
    assert [r.verdict for r in ask(engine, world, "pairwise-order", "common-order")] == ["holds", "holds"]
    for at, row in enumerate(order, 1):
        row["delivery_index"] = len(order) + 1 - at
    pairwise, common = ask(engine, world, "pairwise-order", "common-order")
    assert (pairwise.verdict, common.verdict) == ("violated", "violated")
    assert {(row["one"], row["other"]) for row in rows(pairwise)} == {("r", "t"), ("s", "t")}


def test_disagreeing_pairs_match_the_reference(engine: Engine) -> None:
    """300 random small domains at once, each with subscribers and topics of its own, and any g."""
    rng = random.Random(7)
    template = honest_world([change("r", "a"), *events("a")])["deliveries"][0]
    deliveries, expected = [], set()
    for case in range(300):
        pool = rng.sample(range(8), 8)
        orders = {f"{case}-{name}": rng.sample(range(8), rng.randint(0, 5)) for name in "rst"}
        if rng.random() < 0.7:
            orders = {name: sorted(order, key=pool.index) for name, order in orders.items()}
        for name, order in orders.items():
            for index, event in enumerate(order):
                place = {"kafka_topic": str(case), "offset": event, "g": rng.choice([event, pool.index(event), 1])}
                deliveries.append(template | place | {"subscriber": name, "delivery_index": index})
        for (one, mine), (other, theirs) in combinations(orders.items(), 2):
            shared = [event for event in mine if event in theirs]
            if shared != sorted(shared, key=theirs.index):
                expected.add((one, other))
    world = honest_world([change("r", "a"), *events("a")])
    world.tables["deliveries"] = deliveries
    result = engine(world).ask(AUDITS["pairwise-order"], max_rows=100_000)
    found = {tuple(sorted((row["one"], row["other"]))) for row in rows(result)}
    assert found == expected
    assert 20 < len(expected) < 600


def test_slices_of_a_topic_and_its_successor_in_one_batch_are_distinguished(engine: Engine) -> None:
    """Both topics start at offset 0, the old one in the first slice and the new one in the last."""
    world = honest_world([change("r", "ab"), *events("abab"), ANEW, *events("abab")], batch_size=10)
    parts = {(part[2], part[4]): part[0] for part in world.find("cuts", cut=1)["taken"] if part[1] == "all"}
    assert (parts[OLD, 0], parts[NEW, 0]) == (0, 2)
    names = ("slices", "taken-by-cut", "cuts", "batches", "published", "gaps", "duplicates", "numbers", "retired")
    assert {result.audit.name: result.rows for result in ask(engine, world, *names)} == dict.fromkeys(names, ())


def test_retired_audit_passes_while_the_stamps_lag(engine: Engine, world: World) -> None:
    """Responses are ahead of stamps: the old topic's last batches are not in the tables yet."""
    (retired,) = (row for row in world["subscriptions"] if row["kind"] == "retired")
    ends = [row["batch"] for row in world["batches"] if row["g"] >= retired["g"]]
    for table in ("events", "batches"):
        world.tables[table] = [row for row in world[table] if row["batch"] < min(ends) - 1]
    assert [result.rows for result in ask(engine, world, "retired")] == [()]


def test_a_batch_of_events_that_name_no_topic_takes_no_position(engine: Engine, world: World) -> None:
    last = [row for row in world["batches"] if row["batch"] == max(row["batch"] for row in world["batches"])]
    for row in last:
        ends = [(*source, offset + 1) for *source, offset in row["next_offsets"]]
        more = {"batch": row["batch"] + 1, "events": 0, "next_offsets": ends, "cut": row["cut"] + 1}
        world["batches"].append(row | more | {"previous_digest": row["digest"], "digest": "f" * 32})
    (result,) = ask(engine, world, "batches")
    assert result.verdict == "holds", result.rows
    for row in world["batches"][-len(last) :]:
        row["g"] -= 1
    (result,) = ask(engine, world, "batches")
    assert [row["fault"].startswith("ends at g") for row in rows(result)] == [True] * len(last)


def test_the_last_version_of_a_cut_is_audited(engine: Engine, world: World) -> None:
    never_ran = world.find("cuts", cut=5)
    for row in world["cuts"]:
        row["cuts_offset"] *= 2
    world["cuts"].append(never_ran | {"cuts_offset": never_ran["cuts_offset"] - 1, "taken": never_ran["taken"][:1]})
    names = ("cuts", "slices", "taken-by-cut")
    assert [result.verdict for result in ask(engine, world, *names)] == ["holds"] * 3
    world["cuts"][-1]["cuts_offset"] += 2
    assert [result.verdict for result in ask(engine, world, *names)] == ["violated", "holds", "violated"]


def test_cut_audits_are_empty_without_cuts(engine: Engine, world: World) -> None:
    world.tables["cuts"] = []
    names = ("cuts", "slices", "taken-by-cut")
    assert [result.verdict for result in ask(engine, world, *names)] == ["empty"] * 3


# --- losses -----------------------------------------------------------------------------------------------------------


def test_reported_losses_are_listed_and_are_not_violations(engine: Engine) -> None:
    world = lossy_world()
    results = {result.audit.name: result for result in ask(engine, world, *ASKED)}
    assert {name: result.rows for name, result in results.items() if result.verdict == "violated"} == {}
    assert {results[name].verdict for name in ("skipped", "gaps", "pairwise-order", "published")} == {"holds"}
    event = world.find("events", g=4)
    said = ("how", "subscriber", "partition", "first_lost", "last_lost", "offsets", "lost_g")
    assert [tuple(row[name] for name in said) for row in rows(results["losses"])] == [
        ("before it was received", "r", event["partition"], event["offset"], event["offset"], 1, 4),
        ("before it was stamped", None, 3, 5, 9, 5, 7),
    ]


@pytest.mark.parametrize(("name", "plant"), FAULTS_OF_LOSSES)
def test_a_fault_about_a_loss_is_found(engine: Engine, name: str, plant: Planted) -> None:
    world = lossy_world()
    expected = plant(world)
    (result,) = ask(engine, world, name)
    assert result.verdict == "violated"
    assert [{key: row[key] for key in told} for row, told in zip(rows(result), expected, strict=True)] == expected


def test_events_in_a_stamp_gap_are_listed_and_excuse_no_other_gap(engine: Engine) -> None:
    """r and s lose the same stamps and resume at different positions. s also omits an event."""
    world = honest_world([change("r", "ab"), change("s", "ab"), *events("abababab")])
    stamps = f"{world['deliveries'][0]['domain']}.stamps"
    notice = {"topic": stamps, "kafka_topic": stamps, "topic_id": "id", "partition": 0, "offset": 1, "n": 0}
    for name, gone, through in (("r", [5, 6], 7), ("s", [4, 8], 5)):
        for g in gone:
            world["deliveries"].remove(world.find("deliveries", subscriber=name, g=g))
        world.find("deliveries", subscriber=name, g=through).update(notice, tag="lost")
    asked = ask(engine, world, "gaps", "losses", "published", "pairwise-order")
    gaps, losses, *others = asked
    assert [(row["subscriber"], row["g"]) for row in rows(gaps)] == [("s", 8)]
    assert {row["how"] for row in rows(losses)} == {"before its stamps were read"}
    counts = {name: sum(row["offsets"] for row in rows(losses) if row["subscriber"] == name) for name in "rs"}
    assert counts == {"r": 3, "s": 2}
    assert [result.verdict for result in others] == ["holds", "holds"]


# --- informational audits ---------------------------------------------------------------------------------------------


def test_deliveries_beyond_all_stamps_are_shown(engine: Engine, world: World) -> None:
    """A receipt refers to a nonexistent event at a position that was never assigned."""
    last = max(world["deliveries"], key=lambda row: (row["subscriber"], row["delivery_index"]))
    forged = {"kafka_topic": "nowhere", "offset": 7, "g": 10**6, "n": 1, "delivery_index": last["delivery_index"] + 1}
    world["deliveries"].append(last | forged)
    (shown,) = ask(engine, world, "not-stamped-yet")
    assert shown.rows == ((last["subscriber"], 1, 10**6, 10**6),)


def test_events_lost_with_a_deleted_topic_are_listed(engine: Engine, world: World) -> None:
    (shown,) = ask(engine, world, "losses")
    (answer,) = (row for row in world["subscriptions"] if row["kind"] == "retired")
    ((partition, begin, end),) = answer["lost"]
    (row,) = rows(shown)
    assert (row["kafka_topic"], row["topic_id"], row["partition"]) == ("all", OLD, partition)
    assert (row["first_lost"], row["last_lost"], row["offsets"], row["lost_g"]) == (begin, end - 1, 2, answer["g"])
    assert (row["how"], row["subscriber"]) == ("with its topic", None)
    # The request is repeated by a process that had seen more.
    world["subscriptions"].append(answer | {"g": 10**6, "lost": [(partition, begin, end + 3), (2, 7, 8)]})
    assert [(row["partition"], row["offsets"], row["lost_g"]) for row in rows(*ask(engine, world, "losses"))] == [
        (partition, 5, answer["g"]), (2, 1, 10**6)
    ]  # fmt: skip


def test_each_delivery_has_one_latency(engine: Engine, world: World) -> None:
    """This also holds if a recreated topic has an event at the same offset."""
    firsts = [row for row in world["deliveries"] if row["tag"] is None]
    (result,) = ask(engine, world, "latency")
    assert {row["deliveries"] for row in rows(result) if row["topic"] is row["subscriber"] is None} == {len(firsts)}
    assert sum(count for _, count in engine(world).query(LATENCIES)[1]) == len(firsts)


@pytest.mark.long
@pytest.mark.spark
def test_discarded_events_and_subscriber_histories_are_listed(on_spark: Engine) -> None:
    """A second process starts afresh, two events after the last one that the first received."""
    items = [change("r", "ab"), change("s", "ab"), *events("abab"), change("r", "ab"), *events("ab")]
    world = honest_world(items)
    world.tables["deliveries"] = [
        row for row in world["deliveries"] if row["subscriber"] == "s" or row["g"] not in (5, 6)
    ]
    gaps, given_up, history_of_r, who = ask(
        on_spark, world, "gaps", "given-up", "history", "who-received", subscriber="r", topic="a", n="3"
    )
    assert (gaps.verdict, given_up.verdict) == ("holds", "information")
    assert [(row["topic"], row["events"], row["first_g"]) for row in rows(given_up)] == [("a", 1, 5), ("b", 1, 6)]
    told = [(row["g"], row["kind"], row["deliveries"]) for row in rows(history_of_r)]
    assert told == [(1, "granted", None), (3, "received", 2), (7, "granted", None), (8, "received", 2)]
    assert [row["reason"] for row in rows(history_of_r)] == [
        "gaps are not checked before g 1",
        *[None] * 3,
    ]
    assert who.title == "Who received event 3 of topic a"
    assert sorted((row["subscriber"], row["before"], row["after"]) for row in rows(who)) == [
        ("r", "b#1", "b#3"),
        ("s", "b#2", "b#3"),
    ]


def test_latencies_are_those_of_the_rows(engine: Engine) -> None:
    world = honest_world([change("r", "ab"), change("s", "a"), *events("ab")])
    (result,) = ask(engine, world, "latency")
    found = {(row["topic"], row["subscriber"], row["part"]): row for row in rows(result)}
    assert {key[:2]: row["deliveries"] for key, row in found.items()} == {
        (None, None): 3, ("a", None): 2, ("b", None): 1, (None, "r"): 2, (None, "s"): 1
    }  # fmt: skip
    parts = [(part, found["b", None, part]) for part in ("to_stamp", "stamp_to_delivery", "to_delivery")]
    assert [(row["p50"], row["p95"], row["p99"]) for _, row in parts] == [(40,) * 3, (7,) * 3, (47,) * 3]
    assert [row["part"] for row in rows(result)[:3]] == [part for part, _ in parts]


@pytest.mark.spark
def test_times_are_in_utc_whatever_the_sessions_zone(spark: SparkSession) -> None:
    own = spark.newSession()
    own.conf.set("spark.sql.session.timeZone", "Asia/Tokyo")
    engine = Auditor.of_views(own, sql=[]).engine
    sql = "SELECT t, array(t), hour(t), current_timezone() FROM (SELECT timestamp_seconds(0) AS t)"

    expected = [("1970-01-01 00:00:00", ["1970-01-01 00:00:00"], 9, "Asia/Tokyo")]
    assert engine.query(sql)[1] == list(engine.stream(sql)[1]) == expected


@pytest.mark.long
@pytest.mark.spark
def test_informational_audits_fit_in_80_columns(on_spark: Engine, world: World) -> None:
    for result in ask(on_spark, world, "latency", "who-received", topic="a", n="7"):
        console = Console(width=80, file=io.StringIO())
        show_rows(console, result.columns, result.rows)
        text = cast("io.StringIO", console.file).getvalue()
        assert text.split()[: len(result.columns)] == list(result.columns), "expected a table, not one line per value"
        assert len(text.splitlines()) == 1 + len(result.rows)


# --- what the audits cannot check -------------------------------------------------------------------------------------


def test_granted_subscriber_without_receipts_is_listed_as_unchecked(engine: Engine, world: World) -> None:
    world.tables["deliveries"] = [row for row in world["deliveries"] if row["subscriber"] not in ("s", "u")]
    world["subscriptions"].append(world["subscriptions"][0] | {"subscriber": "x", "kind": "rejected", "g": 10**6})
    assert engine(world).not_judged() == ("s", "u")


def test_process_without_receipts_is_listed_although_its_id_has_other_receipts(engine: Engine, world: World) -> None:
    """Otherwise a single receipt in an id's name would hide that all others are missing."""
    told: dict[str, set[str]] = {}
    for row in world["deliveries"]:
        told.setdefault(row["subscriber"], set()).add(row["nonce"])
    name = next(name for name, nonces in sorted(told.items()) if len(nonces) > 1)
    nonce = world.find("subscriptions", subscriber=name, kind="granted")["nonce"]
    world.tables["deliveries"] = [row for row in world["deliveries"] if row["nonce"] != nonce]
    assert engine(world).not_judged() == (f"{name} (process {nonce})",)


def test_subscribers_with_receipts_are_not_listed_as_unchecked(engine: Engine, world: World) -> None:
    assert engine(world).not_judged() == ()


def test_a_receipt_from_far_beyond_all_stamps_is_found_an_hour_later(engine: Engine, world: World) -> None:
    beyond = world["deliveries"][-1] | {"g": 10**15, "n": 10**15, "offset": 10**15, "delivery_index": 10**6}
    world["deliveries"].append(beyond)
    (late,) = ask(engine, world, "published")
    assert late.verdict == "holds", "stamps may be on their way"
    beyond["receipt_time"] = world["batches"][-1]["stamped_time"] - timedelta(minutes=61)
    (found,) = ask(engine, world, "published")
    assert found.verdict == "violated"
    assert [row["g"] for row in rows(found)] == [10**15]
    # One stamps partition lags, so its stamps may still arrive.
    world.tables["batches"] = [row for row in world["batches"] if row["batch"] == 1 or row["stamps_partition"] > 0]
    world.tables["batches"][0]["stamped_time"] = beyond["receipt_time"]
    assert world["batches"][0]["stamps_partition"] == 0
    assert [row["g"] for row in rows(ask(engine, world, "published")[0]) if row["g"] == 10**15] == []


def test_audit_without_input_rows_is_empty_instead_of_holding(engine: Engine, world: World) -> None:
    world.tables["deliveries"] = []
    world.tables["events"] = []
    names = ["pairwise-order", "gaps", "published", "subscribed", "entries", "missing-entries", "numbers", "batches"]
    verdicts = {r.audit.name: r.verdict for r in ask(engine, world, *names)}
    assert verdicts == dict.fromkeys(names, "empty") | {"batches": "violated"}


# --- the commands -----------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def written(spark: SparkSession, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Correct tables in Delta format."""
    root = tmp_path_factory.mktemp("lineage") / "tables"
    honest_world(history(1, length=60)).register(spark)
    for name in TABLES:
        spark.table(name).coalesce(1).write.format("delta").save(str(root / name))
    return root


@pytest.fixture
def delta(written: Path, spark: SparkSession, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The tables, and commands that use the tests' session."""
    monkeypatch.setattr(session, "start_delta_session", lambda *_args, **_more: spark)
    monkeypatch.setattr(session, "end_session", lambda _spark: None)
    return written


def run(*args: object) -> int:
    with pytest.raises(SystemExit) as ended:
        app.main([str(arg) for arg in args])
    code = ended.value.code
    assert isinstance(code, int)
    return code


@pytest.mark.spark
def test_the_command_gives_verdicts_and_exit_codes(
    delta: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    page = tmp_path / "report.html"
    only = [part for name in ("digests", "latency") for part in ("--only", name)]
    assert run("audit", "--tables", delta, *only, "--html", page, "--rows", 2) == 0
    shown = capfd.readouterr().out
    assert "holds" in shown
    assert "information" in shown
    assert "… and more" in shown
    assert page.read_text(encoding="utf-8").startswith("<!doctype html>")
    own = tmp_path / "mine.sql"
    own.write_text("-- title: No event is of topic a\nSELECT topic, n FROM events WHERE topic = 'a' ORDER BY n")
    assert run("audit", "--tables", delta, "--sql", own, "--json", "--rows", 1) == 1
    told, last = (json.loads(line) for line in capfd.readouterr().out.splitlines())
    assert last == {"judged_through_g": 60, "newest_g": 60, "not_judged": []}
    assert (told["verdict"], told["rows"], told["more_rows"]) == ("violated", [{"topic": "a", "n": 1}], True)


@pytest.mark.spark
def test_sql_prints_a_table_or_lines(delta: Path, capfd: pytest.CaptureFixture[str]) -> None:
    query = "SELECT topic, entries FROM events WHERE topic = :t ORDER BY g"
    assert run("sql", "--tables", delta, query, "--json", "--rows", 1, "--param", "t=a") == 0
    assert json.loads(capfd.readouterr().out)["topic"] == "a"
    assert run("sql", "--tables", delta, "SELECT 'it''s' AS said, :x AS given", "--param", "x=o'clock\\") == 0
    assert "o'clock\\" in capfd.readouterr().out


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.parametrize(
    ("sql", "in_table", "in_json"),
    [
        ("timestamp_micros(1796058000000000000)", "+58884-10-23 08:00:00", "+58884-10-23 08:00:00"),
        ("timestamp_micros(-100000000000000000)", "-1199-02-15 14:13:20", "-1199-02-15 14:13:20"),
        ("timestamp_ntz'+58881-01-01 00:00:00'", "+58881-01-01 00:00:00", "+58881-01-01 00:00:00"),
        ("make_date(-5, 1, 1)", "-0005-01-01", "-0005-01-01"),
        ("array(timestamp_micros(1796058000000000000))", "['+58884-10-23 08:00:00']", ["+58884-10-23 08:00:00"]),
        (
            "map(make_date(58881, 1, 1), struct(timestamp'2026-01-02 03:04:05.006' AS x))",
            "+58881-01-01",
            {"+58881-01-01": ["2026-01-02 03:04:05.006"]},
        ),
        ("interval '1' year", "INTERVAL '1' YEAR", "INTERVAL '1' YEAR"),
        ("make_interval(1, 2)", "1 years 2 months", "1 years 2 months"),
        ("batch_time", "2026-11-01T12:00:00.205Z", "2026-11-01 12:00:00.205"),
    ],
)
def test_values_that_python_cannot_represent_are_printed_as_spark_formats_them(
    delta: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str], sql: str, in_table: str, in_json: object
) -> None:
    query = f"SELECT {sql} AS t, {sql} AS t FROM batches ORDER BY batch LIMIT 1"
    assert run("sql", "--tables", delta, query) == 0
    assert in_table in capfd.readouterr().out
    own = tmp_path / "mine.sql"
    own.write_text(f"SELECT {sql} AS t FROM batches ORDER BY batch LIMIT 1")
    assert run("audit", "--tables", delta, "--sql", own, "--json") == 1
    (row,) = json.loads(capfd.readouterr().out.splitlines()[0])["rows"]
    assert row["t"] == in_json


@pytest.mark.long
@pytest.mark.spark
def test_query_opens_only_the_tables_that_it_uses(
    delta: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    opened: list[str] = []

    def spied(root: str, name: str) -> pa.Table | None:
        opened.append(name)
        return local_reader.read_small(root, name)

    monkeypatch.setattr(spark_engine, "read_small", spied)
    assert (
        run("sql", "--tables", delta, "SELECT count(*) FROM Events -- not batches", "--json", "--engine", "spark") == 0
    )
    assert json.loads(capfd.readouterr().out) == {"count(1)": 48}
    assert opened == ["events"]
    opened.clear()
    assert run("sql", "--tables", delta, "SELECT 'events' AS x, through_g FROM `complete`") == 0
    assert opened == ["batches", "subscriptions"]
    opened.clear()
    assert run("audit", "--tables", delta, "--only", "content", "--engine", "spark") == 0
    assert opened == ["deliveries", "batches", "subscriptions", "events"], "events last: a batch comes after its events"


@pytest.mark.long
@pytest.mark.spark
def test_large_tables_give_the_same_results_and_columns_are_validated_first(
    delta: Path, spark: SparkSession, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    two = ("--only", "digests", "--only", "gaps")
    assert run("audit", "--tables", delta, *two, "--json") == 0
    embedded = [json.loads(line) | {"seconds": 0} for line in capfd.readouterr().out.splitlines()]
    monkeypatch.setattr(evidence, "EMBEDDED_ROWS", 1)
    for small_bytes in (local_reader.SMALL_BYTES, -1):
        monkeypatch.setattr(local_reader, "SMALL_BYTES", small_bytes)
        assert run("audit", "--tables", delta, *two, "--json") == 0
        assert [json.loads(line) | {"seconds": 0} for line in capfd.readouterr().out.splitlines()] == embedded
    with monkeypatch.context() as patched:
        patched.setattr(Auditor, "count", lambda *_: pytest.fail("rows were read"))
        assert run("sql", "--tables", delta, "SELECT nonsense FROM events JOIN batches USING (batch)") == 2
        assert "nonsense" in capfd.readouterr().err


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.parametrize(("few", "partitions", "planned_anew"), [(20_000, "1", "false"), (1, "4", "true")])
def test_small_tables_are_queried_with_one_shuffle_partition(
    spark: SparkSession, written: Path, monkeypatch: pytest.MonkeyPatch, few: int, partitions: str, planned_anew: str
) -> None:
    own = spark.newSession()
    own.conf.set("spark.sql.shuffle.partitions", "4")
    own.conf.set("spark.sql.adaptive.enabled", "true")
    monkeypatch.setattr(spark_engine, "_FEW", few)
    assert Auditor(own, str(written)).known() == (60, 60)
    assert own.conf.get("spark.sql.shuffle.partitions") == partitions
    assert own.conf.get("spark.sql.adaptive.enabled") == planned_anew
    assert own.conf.get("spark.sql.codegen.wholeStage") == "false"


@pytest.mark.long
@pytest.mark.spark
def test_small_files_may_hold_more_than_is_read_at_once(
    written: Path, spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    large = (
        spark.read.format("delta")
        .load(str(written / "events"))
        .withColumn("payload", F.expr("binary(repeat('x', 90000))"))
    )
    large.write.format("delta").save(str(tmp_path / "events"))
    assert sum(path.stat().st_size for path in (tmp_path / "events").glob("*.parquet")) < local_reader.SMALL_BYTES
    monkeypatch.setattr(chunking, "AT_ONCE_BYTES", 1_000_000)
    assert local_reader.read_small(str(tmp_path), "events") is None
    assert local_reader.read_small(str(written), "events") is not None


@pytest.mark.spark
@pytest.mark.parametrize("name", ["a%20b", "a b", "a`b", "a#b?c*", "a\nb", "a\\b", "s3:x", "'\"", "a[1]", "a|b"])
def test_a_root_of_any_name_is_read_as_it_is_or_left_to_spark(written: Path, tmp_path: Path, name: str) -> None:
    (tmp_path / "a b").mkdir()
    shutil.copytree(written / "events", tmp_path / "a/b/batches")  # a misread backslash would lead here
    shutil.copytree(written / "batches", tmp_path / name / "batches")
    rows = local_reader.read_small(str(tmp_path / name), "batches")
    is_left = name in ("a%20b", "a\nb", "a[1]", "a|b")
    assert rows == (None if is_left else local_reader.read_small(str(written), "batches"))


@pytest.mark.spark
def test_a_relative_root_with_a_colon_is_no_uri(
    delta: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(delta, tmp_path / "a:b")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(local_reader, "SMALL_BYTES", -1)
    assert run("sql", "--tables", "a:b", "SELECT count(*) AS n FROM events", "--json", "--engine", "spark") == 0
    assert json.loads(capfd.readouterr().out) == {"n": 48}


@pytest.mark.spark
def test_spark_queries_a_small_table_whose_file_is_read_in_parts(
    delta: Path, spark: SparkSession, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(delta, tmp_path / "many", ignore=shutil.ignore_patterns("events"))
    many = spark.read.format("delta").load(str(delta / "events")).crossJoin(spark.range(20).select())
    many.coalesce(1).write.format("delta").save(str(tmp_path / "many/events"))
    query = "SELECT count(*) AS n FROM events WHERE headers IS NULL"
    assert run("sql", "--tables", tmp_path / "many", query, "--json", "--engine", "spark") == 0
    assert json.loads(capfd.readouterr().out) == {"n": 20 * 48}


@pytest.mark.spark
def test_times_of_96_bits_are_read_as_they_are(spark: SparkSession, written: Path, tmp_path: Path) -> None:
    """An older version wrote timestamps in this form."""
    far = spark.read.format("delta").load(str(written / "batches"))
    far = far.withColumn("stamped_time", F.timestamp_micros(F.lit(1_796_058_000_000_000_000)))
    spark.conf.set("spark.sql.parquet.outputTimestampType", "INT96")
    far.write.format("delta").save(str(tmp_path / "batches"))
    spark.conf.set("spark.sql.parquet.outputTimestampType", "TIMESTAMP_MICROS")
    rows = local_reader.read_small(str(tmp_path), "batches")
    assert rows is not None
    assert set(rows.column("stamped_time").cast(pa.int64()).to_pylist()) == {1_796_058_000_000_000_000}


@pytest.mark.spark
def test_spark_query_errors_are_reported_in_one_line(
    delta: Path, spark: SparkSession, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    damaged = tmp_path / "damaged"
    for name in TABLES:
        (damaged / name / "_delta_log").mkdir(parents=True)
    cases = [
        (["audit", "--tables", damaged], "Delta table not found"),
        (["sql", "--tables", delta, "SELECT 1 1 1"], "Syntax error"),
        (["sql", "--tables", delta, "SELECT nonsense FROM events"], "nonsense"),
    ]
    for args, word in cases:
        assert run(*args) == 2
        told = capfd.readouterr().err
        assert word in told
        assert "Traceback" not in told
    with pytest.raises(SettingsError, match="needs a value for x"):
        Auditor.of_views(spark, sql=[]).ask(parse_audit("mine", "SELECT :x"))


@pytest.mark.long
@pytest.mark.spark
def test_tables_of_a_version_without_ids_are_refused(
    delta: Path, spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    for name in TABLES:
        shutil.copytree(delta / name, tmp_path / name)
    shutil.rmtree(tmp_path / "events")
    old = spark.read.format("delta").load(str(delta / "events")).drop("topic_id")
    old.write.format("delta").save(str(tmp_path / "events"))
    for most in (local_reader.SMALL_BYTES, -1):
        monkeypatch.setattr(local_reader, "SMALL_BYTES", most)
        assert run("audit", "--tables", tmp_path) == 2
        told = " ".join(capfd.readouterr().err.split())
        assert "events was written by an earlier version of totalorder and has no column topic_id" in told
        assert run("sql", "--tables", tmp_path, "SELECT count(*) FROM batches") == 0
