"""`make figures` keeps every trial, and the README and the manual show exactly the stored results."""

import json
from importlib import import_module
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.fixture
def script(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "scripts")
    return import_module


def test_the_pages_show_the_stored_results(script):
    results, pages = script("figures_results"), script("figures_pages")
    runs = json.loads(results.RESULTS.read_text(encoding="utf-8"))["runs"]
    for path, text in pages.pages(runs).items():
        assert "<!-- figures: " in text
        assert text == path.read_text(encoding="utf-8"), "run `make figures ARGS=--render`"
    assert min(each.trials for each in results.comparisons(runs).values()) >= 3
    assert json.loads(pages.results_text(runs)) == {"runs": runs}


def test_runs_are_pooled_and_each_ratio_has_its_own_baseline(script):
    runs = [{"trials": {"a": [[10, 5], [12, 4]]}}, {"trials": {"a": [[90, 10]]}}]
    found = script("figures_results").comparisons(runs)["a"]
    assert (found.value.median, found.value.low, found.value.high, found.trials) == (12, 10, 90, 3)
    assert (found.baseline.median, found.ratio.median, found.ratio.high) == (5, 3, 9)


def test_each_way_is_paired_with_the_trials_of_its_own_baseline(script):
    def row(way, baseline, values):
        trials = dict.fromkeys(("cpu_us_per_event", "process_cpu_s", "peak_mb"), values)
        return {"partitions": 4, "way": way, "baseline": baseline, "trials": trials}

    rows = [row("plain", "plain", [1, 2]), row("poll", "poll", [3, 4]), row("iterator", "poll", [5, 6])]
    found = script("figures_results").trials_of("backlog", {"backlog": rows})
    assert len(found) == 3
    assert found["backlog 4 iterator peak_mb"] == [(5, 3), (6, 4)]


def test_the_table_of_quiet_services_shows_each_figure_beside_the_plain_consumer(script):
    own = [{"cores": cores, "requests_per_s": 11, "p50_ms": 27} for cores in (0.02, 0.03, 0.05)]
    plain = 3 * [{"cores": 0.001, "requests_per_s": 3, "p50_ms": 6}]
    results = script("figures_results")
    trials = results.trials_of("quiet", {"quiet": [{"case": "7 + 9", "trials": {"this": own, "plain": plain}}]})
    runs = json.loads(results.RESULTS.read_text(encoding="utf-8"))["runs"]
    runs[0]["trials"] |= trials

    page = script("figures_pages").pages(runs)[ROOT / "docs/performance/rates.md"]

    assert "| 7 + 9 | 30 (20-50) | 1.0 | 11 (11-11) | 3.0 | 27 (27-27) | 6.0 |" in page.replace("\N{EN DASH}", "-")


@pytest.mark.parametrize(("value", "text"), [(0.724, "0.72"), (0.999, "1.0"), (9.97, "10"), (389_729, "390,000")])
def test_figures_are_rounded(script, value, text):
    assert script("figures_pages").number(value) == text
