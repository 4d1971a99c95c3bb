"""Every fault and every guarantee in the docs cites a test that exists."""

import re
import subprocess
import sys
import tomllib
from itertools import pairwise
from pathlib import Path

import pytest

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


def guarantee_rows():
    rows = table_rows("docs/internals/testing.md", "Guarantees")
    return [(guarantee, f"tests/{citation.strip('`')}", mutant) for guarantee, citation, mutant in rows]


def stated_guarantees():
    """Return the guarantees of one domain, those of several regions, and those of services."""
    page = (ROOT / "docs/guarantees.md").read_text(encoding="utf-8").partition("\n## What is not guaranteed\n")[0]
    without_links = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", page)
    parts = re.split(r"\n## (?:Several regions|Services)\n", without_links)
    return [re.findall(r"^\*\*(.+?)\.?\*\*", part, re.MULTILINE) for part in parts]


def mutants_in(path):
    return tomllib.loads(path.read_text(encoding="utf-8"))["mutants"]


@pytest.mark.parametrize(("part", "heading"), [(1, "Guarantees in several regions"), (2, "Guarantees of services")])
def test_every_guarantee_of_regions_and_services_has_a_test_and_a_mutant(part, heading):
    guarantees = stated_guarantees()[part]
    rows = table_rows("docs/internals/testing.md", heading)
    names = {mutant["name"] for path in (ROOT / "tests/mutants").glob("*.toml") for mutant in mutants_in(path)}
    assert {guarantee for guarantee, _citation, _mutant in rows} == set(guarantees)
    for _guarantee, citation, mutant in rows:
        assert_test_exists(citation)
        assert mutant in names


def test_every_guarantee_has_a_test_and_a_mutant():
    guarantees, *_ = stated_guarantees()
    mutants = mutants_in(ROOT / "tests/mutants/guarantees.toml")
    assert len(guarantees) > 15
    assert guarantee_rows() == [
        (guarantee, mutant["test"], mutant["name"]) for guarantee, mutant in zip(guarantees, mutants, strict=True)
    ]
    assert all(mutant["failure"] for mutant in mutants)


@pytest.mark.slow
def test_ci_runs_the_test_of_every_guarantee_on_kafka_and_spark():
    tests = [test for _guarantee, test, _mutant in guarantee_rows()]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "broker and spark and not long", *tests]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=250, check=False)
    assert sorted(line for line in done.stdout.splitlines() if line.startswith("tests/")) == sorted(tests), done
