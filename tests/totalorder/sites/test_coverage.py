"""An audit across sites holds only if it has seen all that it makes a claim about."""

from dataclasses import replace

import pytest

from totalorder.sites.core.membership import NEVER, Absence
from totalorder.sites.coverage import (
    ALL,
    GAPS,
    LINEAGE_LAG_MS,
    MERGED_ORDER,
    KafkaFacts,
    Missing,
    TableFacts,
    TablesEnd,
    unchecked,
    verdict_of,
)

LAST_MS = 1_800_000_000_000
IDS = frozenset({"bank-eu@bank"})
KAFKA = KafkaFacts(absences={"eu": (), "us": ()}, stamps_offsets={"eu": 9, "us": 9}, ids=IDS)
TABLES = TableFacts(ends={"eu": TablesEnd(LAST_MS, 9), "us": TablesEnd(LAST_MS, 9)}, delivered_ms=LAST_MS, ids=IDS)
UNREACHABLE = {"stamps_offsets": {"eu": 9}}


def us_ends(before_ms, stamps_offsets=5):
    return {"ends": TABLES.ends | {"us": TablesEnd(None if before_ms is None else LAST_MS - before_ms, stamps_offsets)}}


def us_sealed(time_ms):
    return {"absences": {"eu": (), "us": (Absence(time_ms, NEVER),)}}


def judged(kafka, tables):
    omissions = unchecked(replace(KAFKA, **kafka), replace(TABLES, **tables))
    verdicts = {name: verdict_of(name, has_rows=False, examined=1, omissions=omissions) for name in ALL}
    return omissions, verdicts


@pytest.mark.parametrize(
    ("kafka", "tables", "text", "incomplete"),
    [
        (UNREACHABLE | us_sealed(LAST_MS - 5), us_ends(6), "may have more before its seal", ALL),
        (UNREACHABLE, us_ends(1), "may have more before the last delivered event", ALL),
        ({}, us_ends(LINEAGE_LAG_MS + 1), "the tables of site us end at 2027-01-15T07:58:59.999Z", ALL),
        ({}, us_ends(None), "the tables of site us have no events", ALL),
        ({}, {"ends": {"eu": TABLES.ends["eu"]}, "unreadable": {"us": "gone"}}, "site us has no tables: gone", ALL),
        ({}, {"ends": {"eu": TABLES.ends["eu"]}}, "the federation file lacks it", ALL),
        ({"absences": None}, {}, "the seals are unknown", (MERGED_ORDER, GAPS)),
        ({}, {"ids": frozenset()}, "bank-eu@bank has a saved position, but no receipts", ALL[1:]),
        (
            {},
            {"missing": [Missing("unplaced", "a", 37, LAST_MS)]},
            "a reported 37 events that the tables lack",
            ALL[1:],
        ),
        ({}, {"missing": [Missing("receipts", "a", 1, 1 << 62)]}, "a has no receipts for 1 event ", ALL[1:]),
        ({}, {"missing": [Missing("unreported", "a", 2, LAST_MS)]}, "but not 2 events of its topics", (GAPS,)),
    ],
)
def test_an_audit_names_what_it_could_not_check(kafka, tables, text, incomplete):
    omissions, verdicts = judged(kafka, tables)

    assert verdicts == {name: "incomplete" if name in incomplete else "holds" for name in ALL}
    (omission,) = omissions
    assert text in omission.what
    assert verdict_of(GAPS, has_rows=True, examined=1, omissions=omissions) == "violated"


@pytest.mark.parametrize(
    ("kafka", "tables"),
    [
        ({}, {}),
        ({}, us_ends(10 * LINEAGE_LAG_MS, stamps_offsets=9)),
        ({}, us_ends(LINEAGE_LAG_MS)),
        (UNREACHABLE | us_sealed(LAST_MS - 5), us_ends(5)),
        (UNREACHABLE | us_sealed(0), us_ends(None)),
    ],
    ids=["complete", "idle", "lineage runs", "complete up to the seal", "joined sealed"],
)
def test_tables_that_lack_nothing_hold(kafka, tables):
    assert judged(kafka, tables) == ((), dict.fromkeys(ALL, "holds"))
