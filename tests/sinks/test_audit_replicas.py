"""The audit `replicas` finds the first event at which two replicas differ, and nothing else."""

import json
import random
from itertools import combinations

import pytest
from builders.growing_tables import DeltaTables, MemoryEvidence, through, without
from builders.replica_tables import FIRST, Replica, replicated
from harness.spark_shared import shared_session
from models.reference import change
from sim.audits import DuckAuditor, ask_all, rows_of

from totalorder.cli import app
from totalorder.sinks.audit import boundary, proofs
from totalorder.sinks.audit.auditor import Auditor
from totalorder.sinks.audit.continuous import ContinuousAudit
from totalorder.sinks.audit.definitions import of_replicas
from totalorder.sinks.audit.evidence import Evidence
from totalorder.sinks.audit.incremental import audit_incrementally
from totalorder.sinks.audit.window import Boundary, Window

NAMES = ("replicas", "replicas-compared")
HERE = "at this event"
RIGHT = Replica()
LAST = FIRST + 19


def after(g):
    return f"before this event and after g {g}, where receipts are missing"


def audited(world):
    """Return the check's result, and the report's rows."""
    with DuckAuditor(world.arrow()) as auditor:
        check, report = ask_all(auditor, NAMES)
    return check, rows_of(report)


def differences(check):
    return [(row["subscriber"], row["other"], row["g"], row["first_difference"]) for row in rows_of(check)]


@pytest.fixture
def evidence(monkeypatch):
    monkeypatch.setattr(proofs, "append", lambda *_: None)
    return MemoryEvidence()


def incrementally(evidence, world):
    """Return the differences that the next run finds, and the position after which it started."""
    evidence.grow(world)
    outcome = audit_incrementally(evidence)
    found = [one for result in outcome.results if result.audit.name == "replicas" for one in differences(result)]
    return found, outcome.after_g


@pytest.mark.slow
@pytest.mark.parametrize(
    ("us", "expected"),
    [
        pytest.param(Replica(wrong=range(9, 99)), (9, HERE), id="a handler reads the clock"),
        pytest.param(Replica(wrong=[FIRST]), (FIRST, HERE), id="the first event"),
        pytest.param(Replica(wrong=[LAST]), (LAST, HERE), id="the last event"),
        pytest.param(Replica(has_digests=False, parked=[12]), (12, HERE), id="one parks"),
        pytest.param(Replica(wrong=[10], lost=[9, 10, 11]), (12, after(8)), id="its receipt is lost"),
        pytest.param(Replica(wrong=[10, 12], lost=[10, 11]), (12, after(9)), id="a lost one comes first"),
        pytest.param(Replica(wrong=[12], lost=[10, 11]), (12, HERE), id="after lost receipts that agree"),
        pytest.param(Replica(wrong=[FIRST], lost=[FIRST]), (6, after(4)), id="the first receipt is lost"),
        pytest.param(Replica(start=11, base=77, wrong=[11]), (11, HERE), id="the first event of a copy"),
        pytest.param(Replica(plain=[8], wrong=[11], lost=[11]), (12, after(10)), id="after an earlier release"),
        pytest.param(Replica(lost=[FIRST, 9, 10, LAST]), None, id="kills that lose receipts"),
        pytest.param(Replica(start=11, base=2**32 - 1, lost=[11]), None, id="a copy"),
        pytest.param(Replica(plain=range(FIRST, 12)), None, id="a later upgrade"),
        pytest.param(Replica(plain=[9, 10], lost=[8, 10, 11]), None, id="an earlier release takes over"),
        pytest.param(Replica(has_digests=False, lost=[9]), None, id="without digests"),
        pytest.param(Replica(versions={0: "1.0", 9: "1.1"}), None, id="another version with the same effects"),
    ],
)
def test_the_first_difference_is_found_and_nothing_else(us, expected):
    check, _ = audited(replicated({"eu": RIGHT, "us": us}))
    assert differences(check) == ([("eu", "us", *expected)] if expected else [])
    assert check.verdict == ("violated" if expected else "holds")


def deploy():
    """`us` gets a new rule before the others, which rejects an event. Another service has only one replica."""
    us = Replica(wrong=[13, 14], versions={0: "1.0", 11: "1.1"})
    world = replicated({"ap": RIGHT, "eu": Replica(lost=[20]), "us": us, "mail": Replica(service="mailer")})
    world.find("deliveries", subscriber="us", g=13)["error"] = "rejected:OverLimit"
    return world


def test_two_versions_of_a_rule_are_named_with_their_outcomes():
    check, (ledger, mailer) = audited(deploy())
    assert [row[1:2] + row[6:] for row in check.rows] == [
        (13, name, "acknowledged", "1.0", "us", "rejected (OverLimit)", "1.1") for name in ("ap", "eu")
    ]
    assert list(ledger.values()) == ["ledger", "differ", 3, 20, 20, 2, LAST, None]
    assert list(mailer.values()) == ["mailer", "not compared", 1, 0, 0, 0, None, "mail"]


def test_replicas_without_a_common_event_are_not_called_equal():
    check, (report,) = audited(replicated({"eu": Replica(lost=range(12)), "us": Replica(lost=range(12, 99))}))
    assert (check.verdict, report["result"], report["not_compared"]) == ("empty", "not compared", "eu, us")


def test_repeats_unknown_outcomes_and_loss_notices_are_no_difference():
    plain = Replica(has_digests=False, parked=[7])
    world = replicated({"eu": plain, "us": plain})
    again = {"generation": 9, "nonce": "next", "tag": "redelivered"}
    for g, outcome in ((8, "parked"), (9, None), (10, "failed")):
        row = world.find("deliveries", subscriber="us", g=g)
        world["deliveries"].append(row | again | {"outcome": outcome})
    world.find("deliveries", subscriber="eu", g=11)["outcome"] = None
    world.find("deliveries", subscriber="eu", g=12).update(outcome="parked", tag="lost")
    world.find("deliveries", subscriber="eu", g=13).update(delivery_index=99, out_of_order=True)

    check, (report,) = audited(world)
    assert (check.verdict, report["compared"], report["with_digests"]) == ("holds", 18, 0)


def test_sums_are_not_compared_where_replicas_need_not_follow_the_positions():
    world = replicated({"eu": RIGHT, "us": Replica(wrong=[9, 15], lost=[9])})
    for row in world["batches"]:
        row["min_subscriptions"] = 2
    assert differences(audited(world)[0]) == [("eu", "us", 15, HERE)]


def test_a_window_without_a_baseline_assumes_no_start():
    """Its first event may be the first of a new topic, while the sums have started long before."""
    world = replicated({"eu": RIGHT, "us": Replica(base=5)})
    with DuckAuditor(world.arrow()) as auditor:
        assert ask_all(auditor, NAMES)[0].verdict == "violated"
    evidence = MemoryEvidence()
    evidence.grow(world)
    with evidence.open(Window.bare(Boundary(batch=1, g=4, cut=1), None, began_late=False)) as auditor:
        assert ask_all(auditor, NAMES)[0].verdict == "holds"


# --- windows ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_difference_is_found_across_windows_without_its_receipt(evidence):
    world = replicated({"eu": RIGHT, "us": Replica(wrong=[11], lost=range(10, 18))})
    assert [incrementally(evidence, through(world, batch)) for batch in (3, 4)] == [([], 0), ([], 12)]
    assert incrementally(evidence, world) == ([("eu", "us", 18, after(9))], 16)


@pytest.mark.long
def test_an_earlier_release_in_an_earlier_window_is_no_difference(evidence):
    world = replicated({"eu": Replica(lost=[11]), "us": Replica(plain=[11], lost=range(12, 18))})
    assert [incrementally(evidence, through(world, batch)) for batch in (3, 4, 6)] == [([], 0), ([], 12), ([], 16)]


@pytest.mark.long
def test_a_replica_that_lags_is_compared_when_it_catches_up(evidence):
    world = replicated({"eu": RIGHT, "us": Replica(wrong=[10])})
    lagging = without(world, "deliveries", lambda row: row["subscriber"] == "us")
    assert [incrementally(evidence, through(lagging, batch)) for batch in (2, 5, 6)] == [([], 0), ([], 8), ([], 20)]
    assert incrementally(evidence, world)[0] == [("eu", "us", 10, HERE)]


def random_replica(rng):
    def some(chance, longest):
        starts = [g for g in range(FIRST, LAST + 1) if rng.random() < chance]
        return {g for start in starts for g in range(start, start + rng.randint(1, longest))}

    start, plain = rng.choice((FIRST, FIRST, rng.randint(FIRST + 1, 15))), some(0.03, 3)
    base = 0 if start == FIRST else rng.getrandbits(32)
    return Replica(start=start, base=base, wrong=some(0.04, 1), lost=some(0.12, 5) - plain, plain=plain)


def first_difference(one, other):
    """Work out what an audit can know from the histories themselves, without any sums."""
    known_g = FIRST - 1 if one.start == other.start == FIRST else None
    is_hidden = False
    for g in range(max(one.start, other.start), LAST + 1):
        is_wrong = g in one.wrong or g in other.wrong
        if g in one.plain or g in other.plain:
            known_g = None
        elif g in one.lost or g in other.lost:
            is_hidden |= is_wrong
        elif is_hidden and known_g is not None:
            return g, after(known_g)
        elif is_wrong:
            return g, HERE
        else:
            known_g, is_hidden = g, False
    return None


def random_case(seed):
    rng = random.Random(seed)
    replicas = {name: random_replica(rng) for name in ("ap", "eu", "sa", "us")}
    found = {pair: first_difference(*map(replicas.get, pair)) for pair in combinations(replicas, 2)}
    return replicated(replicas), sorted((*pair, *first) for pair, first in found.items() if first)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(24), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(24, 150))])
def test_random_histories_have_the_differences_that_a_model_finds(seed):
    """The second audit sees only the later rows, and the baseline of the earlier ones."""
    world, expected = random_case(seed)
    assert sorted(differences(audited(world)[0])) == expected

    evidence, batch = MemoryEvidence(), 2 + seed % 4
    evidence.grow(world)
    edge = Boundary(batch=batch, g=4 * batch, cut=batch)
    with evidence.open(Window()) as auditor:
        facts = boundary.summary(auditor, edge)
    with evidence.open(Window(after=edge, facts=facts)) as auditor:
        later = differences(ask_all(auditor, NAMES[:1])[0])
    settled = {one[:2] for one in expected if one[2] <= edge.g}
    assert sorted(one for one in later if one[:2] not in settled) == [one for one in expected if one[2] > edge.g]


# --- what users see ---------------------------------------------------------------------------------------------------


def command(capsys, *words):
    capsys.readouterr()
    with pytest.raises(SystemExit) as ended:
        app.main(list(map(str, words)))
    return ended.value.code, capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.long
def test_the_alarm_ends_when_the_wrong_replica_is_replaced(tmp_path, capsys):
    replicas = {"eu": RIGHT, "us": Replica(wrong=[9, 10]), "us2": Replica(start=15, base=12345)}
    world, tables = replicated(replicas, then=[change("us")]), DeltaTables(tmp_path)
    tables.grow(through(world, 6))
    audit = ContinuousAudit(Evidence(str(tmp_path), None), 60)
    audit.run()
    assert (audit.violations["replicas"], [row["differing"] for row in audit.services]) == (1, [2])
    assert command(capsys, "audit", "--tables", tmp_path)[0] == 1

    tables.grow(world)
    audit.run()
    assert not any(audit.violations.values())
    assert [(row["result"], row["compared"]) for row in audit.services] == [("equal", 10)]
    code, text = command(capsys, "audit", "--tables", tmp_path, "--json")
    verdicts = {line.get("audit"): line.get("verdict") for line in map(json.loads, text.splitlines())}
    assert (code, verdicts["replicas"]) == (0, "holds")


def test_audit_and_trace_show_a_difference_and_escape_the_version(tmp_path, capsys):
    world = deploy()
    wrong = world.find("deliveries", subscriber="us", g=13)
    wrong["code_version"] = "[red]\x1b[2J"
    DeltaTables(tmp_path).grow(world)
    _, report = command(capsys, "audit", "--tables", tmp_path, "--only", "replicas")
    place = ("--topic", wrong["kafka_topic"], "--partition", wrong["partition"], "--offset")
    _, trace = command(capsys, "trace", "--tables", tmp_path, *place, wrong["offset"])

    assert "[red]\\x1b[2J" in report
    assert f"us: rejected (OverLimit), digest {wrong['digest']:08x}, code [red]\\x1b[2J\n" in trace
    assert trace.count("DIFFER") == trace.count("the replicas of ledger DIFFER at this event") == 1
    assert "DIFFER" not in command(capsys, "trace", "--tables", tmp_path, *place, wrong["offset"] - 1)[1]


@pytest.mark.spark
@pytest.mark.long
def test_spark_finds_the_same(tmp_path):
    world = replicated({"ap": Replica(plain=[7]), "eu": Replica(wrong=[9], lost=[9]), "us": Replica(parked=[20])})
    DeltaTables(tmp_path).grow(world)
    queries = [f"WITH edge AS (SELECT 12 AS g) {boundary.SUMMARIES[kind]}" for kind in ("replica", "pair")]
    queries += [audit.sql for audit in of_replicas()]
    spark = Auditor(shared_session(), str(tmp_path), sql=queries)
    try:
        found = [set(spark.query(sql)[1]) for sql in queries]
    finally:
        spark.close()
    with DuckAuditor(world.arrow()) as duck:
        assert found == [set(duck.query(sql)[1]) for sql in queries]
    assert all(found)
