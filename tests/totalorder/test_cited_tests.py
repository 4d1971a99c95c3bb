"""Every fault and every limit in the docs cites a test that exists."""

import re
from itertools import pairwise
from pathlib import Path

ROOT = Path(__file__).parents[2]


def table_rows(page, heading=None):
    """Return the cells of every table row, except headers, in a page or in one of its sections."""
    text = (ROOT / page).read_text(encoding="utf-8")
    if heading:
        text = text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return [
        line.strip("| ").split(" | ")
        for line, following in pairwise([*text.splitlines(), ""])
        if line.startswith("| ") and not following.startswith("|-")
    ]


def assert_test_exists(citation):
    named = re.fullmatch(r"`([\w/]+\.py)::(test_\w+)`", citation)
    assert named is not None, citation
    assert f"def {named[2]}(" in (ROOT / "tests" / named[1]).read_text(encoding="utf-8"), citation


def test_every_fault_cites_a_test():
    rows = table_rows("docs/internals/faults.md")
    assert len(rows) > 55
    for _fault, _behaviour, citation in rows:
        assert_test_exists(citation)


def test_every_limit_cites_a_test():
    tested = table_rows("docs/guarantees.md", "Tests of the limits")
    assert len(tested) > 15
    for _limit, citation in tested:
        assert_test_exists(citation)
    limits = {quantity for quantity, _limit, _beyond in table_rows("docs/guarantees.md", "Limits")}
    assert len(limits) > 7
    assert limits <= {limit for limit, _citation in tested}
