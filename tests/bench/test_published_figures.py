"""`make figures` keeps every trial, and the README and the manual show exactly the stored results."""

import json
from importlib import import_module
from pathlib import Path

import pytest

from totalorder.bench.harness.outcome import Size
from totalorder.bench.services.command import result_of
from totalorder.bench.services.plan import PLANS

ROOT = Path(__file__).parents[2]


@pytest.fixture
def script(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "scripts")
    return import_module


def test_the_pages_show_the_stored_results(script):
    results, pages = script("figures_results"), script("figures_pages")
    runs = json.loads(results.RESULTS.read_text(encoding="utf-8"))["runs"]
    for path, text in pages.pages(runs, **script("figures_services").stored()).items():
        assert "<!-- figures: " in text
        assert text == path.read_text(encoding="utf-8"), "run `make figures ARGS=--render`"
    assert min(each.trials for each in results.comparisons(runs).values()) >= 3
    assert json.loads(pages.results_text(runs)) == {"runs": runs}


def test_the_readme_repeats_a_few_rows_of_the_manual_including_the_worst_ratio():
    def rows(page, heading):
        text = (ROOT / page).read_text(encoding="utf-8")
        return [line.split(" | ") for line in text.partition(heading)[2].partition("\n\n")[0].splitlines()[2:]]

    page = "docs/performance/README.md"
    few = rows("README.md", "| Measure |")
    assert len(few) == 5
    assert all(f"| {row[1]} |" in (ROOT / page).read_text(encoding="utf-8") for row in few)
    worst = max(rows(page, "| Way | Partitions | events/s |"), key=lambda row: float(row[5]))
    assert worst[3] in [row[1] for row in few]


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

    page = script("figures_pages").pages(runs)[ROOT / "docs/performance/README.md"]

    assert "| 7 + 9 | 30 (20-50) | 1.0 | 11 (11-11) | 3.0 | 27 (27-27) | 6.0 |" in page.replace("\N{EN DASH}", "-")


def services_output(name, seconds=3, **values):
    (row,) = PLANS[Size.QUICK].narrowed({"only": [name]}).rows()
    trials = {role: [{row.figure: value} for value in own] for role, own in values.items()}
    return {"seconds": seconds, "events": 1_000, "batch_size": 100, "rows": [result_of(row, trials)]}


def test_the_output_of_bench_services_fills_the_readme_its_page_and_the_sizing_page(script):
    outputs = [
        services_output("postgresql", this=[1, 1, 1], baseline=[1, 1, 1]),
        services_output("postgresql", this=[900, 1_200, 1_000], baseline=[1_000, 1_000, 2_000]),
        services_output("cpu", this=[20, 21, 22], baseline=[40, 42, 44]),
        services_output("bank-http", this=[310, 300, 330]),
    ]
    runs = json.loads(script("figures_results").RESULTS.read_text(encoding="utf-8"))["runs"]
    services = runs[0] | script("figures_services").result_of(outputs)

    pages = script("figures_pages").pages(runs, services)

    texts = {path.relative_to(ROOT).as_posix(): text.replace("\N{EN DASH}", "-") for path, text in pages.items()}
    assert "PostgreSQL, events/s | 1,000 (900-1,200) | 1,000 (1,000-2,000) | 0.90 |" in texts["README.md"]
    assert "aiokafka, µs | 21 (20-22) | 42 (40-44) | 0.50 |" in texts["README.md"]
    assert "per event | 21 (20-22) | 42 (40-44) | 0.50 |\n" in texts["docs/performance/README.md"]
    assert "payments/s | 310 (300-330) |" in texts["docs/operations/sizing.md"]


def test_outputs_of_bench_services_with_different_sizes_are_not_combined(script):
    with pytest.raises(ValueError, match="different sizes"):
        script("figures_services").result_of([services_output("bank-http", size, this=[1]) for size in (3, 9)])


@pytest.mark.parametrize(("value", "text"), [(0.724, "0.72"), (0.999, "1.0"), (9.97, "10"), (389_729, "390,000")])
def test_figures_are_rounded(script, value, text):
    assert script("figures_pages").number(value) == text
