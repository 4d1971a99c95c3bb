"""The rules for tiers and skips, in a small suite of their own."""

import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from tiers import CASE_SHARES, SHARES, markers_of, other_cases, share_of

SKIPPING = """
import pytest

@pytest.fixture
def server(): pytest.skip("no server")

def test_in_body(): pytest.skip("no disk")

def test_in_fixture(server): pass

@pytest.mark.skipif(True, reason="no disk")
def test_by_marker(): pass

@pytest.mark.may_skip("no disk")
def test_other_reason(server): pass

@pytest.mark.may_skip("no server")
def test_declared(server): pass

@pytest.mark.xfail
def test_expected_failure(): assert False
"""


@pytest.mark.parametrize(
    ("declared", "parameters", "added"),
    [
        ([], {}, []),
        (["spark"], {}, ["slow"]),
        (["spark", "fast"], {}, []),
        ([], {"client": "confluent"}, ["long"]),
        (["both_clients"], {"client": "confluent"}, []),
        ([], {"seed": 4}, []),
        ([], {"seed": 5}, ["slow", "long"]),
        ([], {"seed": 25}, ["slow"]),
    ],
)
def test_rules_add_to_the_declared_tier(declared, parameters, added):
    item = SimpleNamespace(
        nodeid="tests/integration/test_a.py::test_a",
        fixturenames=[],
        callspec=SimpleNamespace(params=parameters),
        get_closest_marker=lambda name: name in declared,
    )
    assert markers_of(item) == added


def test_consecutive_shares_have_each_long_test_once():
    items = [SimpleNamespace(name=name, get_closest_marker={"long": name % 2}.get) for name in range(1_001)]
    shares = [share_of(items, number) for number in range(12_345, 12_345 + SHARES)]

    assert sorted(item.name for share in shares for item in share) == list(range(1, 1_001, 2))
    assert max(map(len, shares)) - min(map(len, shares)) <= 1


def cases(test, count, marker="slow", parameter="case"):
    return [
        SimpleNamespace(
            nodeid=f"tests/{test}[{at}]",
            callspec=SimpleNamespace(params={parameter: at}),
            get_closest_marker={marker: True}.get,
        )
        for at in range(count)
    ]


@pytest.mark.parametrize("count", [1, 2, 3, 10])
def test_each_share_has_a_case_of_a_slow_test_and_consecutive_ones_have_all(count):
    items = cases("test_a.py::test_a", count)
    left_out = [other_cases(items, number) for number in range(77, 77 + CASE_SHARES)]
    kept = [{item.nodeid for item in items if item not in others} for others in left_out]

    assert all(1 <= len(share) <= -(-count // CASE_SHARES) for share in kept)
    assert len(set().union(*kept)) == count


def test_every_share_has_all_end_to_end_cases_seeds_and_fast_cases():
    items = cases("integration/test_a.py::test_a", 3) + cases("test_a.py::test_a", 3, parameter="seed")
    assert other_cases(items + cases("test_a.py::test_b", 3, marker="fast"), 0) == []


@pytest.mark.parametrize(
    ("marker", "is_shared"),
    [(pytest.mark.spark, False), (pytest.mark.timeout(301), False), (pytest.mark.timeout(300), True)],
)
def test_no_share_has_a_test_that_may_be_very_long(marker, is_shared):
    item = SimpleNamespace(get_closest_marker={"long": True, marker.name: marker}.get)
    assert share_of([item], 0) == [item] * is_shared


@pytest.mark.parametrize(
    ("strict", "failed"), [("", set()), ("1", {"in_body", "in_fixture", "by_marker", "other_reason", "module"})]
)
def test_only_undeclared_skips_fail_and_only_in_ci(strict, failed, tmp_path):
    (tmp_path / "test_cases.py").write_text(SKIPPING)
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('not_installed')\n")
    support = str(Path(__file__).parents[1] / "support")
    env = os.environ | {"STRICT_SKIPS": strict, "PYTHONPATH": support, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "skips", "--color=no", "--continue-on-collection-errors"]

    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)

    assert set(re.findall(r"^(?:FAILED|ERROR) \S*test_(\w+)", done.stdout, re.M)) == failed, done.stdout
    assert done.returncode == bool(failed)
