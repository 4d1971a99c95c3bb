"""Write the stored results into the README and the manual, between `<!-- figures: NAME -->` and `<!-- /figures -->`."""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import figures_services
import matplotlib as mpl
from figures_results import COMMANDS, ROOT, Comparison, Run, Spread, comparisons
from matplotlib.figure import Figure

Figures = Mapping[str, Comparison]
_PAGES = ("README.md", "docs/operations/sizing.md", "docs/performance/README.md", "docs/performance/replicas.md")
_BLOCK = re.compile(r"(<!-- figures: (\w+) -->\n).*?(<!-- /figures -->)", re.DOTALL)
_PLOT = "figures/latency.svg"
_MIN_TRIALS = 3
_NOT_MEASURED = "too few trials"
"""A trial ends at the first rate that it cannot keep up with, so a higher one may have too few trials."""

_NO_SERVICES = "No result is stored. `make figures ARGS=--services` measures it."
_BASELINE = "The baseline is a plain confluent-kafka consumer, or for the sequencer a Spark query that only copies."
_MACHINE = "{cores} cores of {cpu}, {memory_gib} GiB, Python {python}"

_HEADLINE = {
    "[Sequencer](README.md#the-sequencer) on a backlog, events/s": "throughput copy",
    "[Exactly-once subscriber](README.md#exactly-once-subscribers) on PostgreSQL, events/s": "services postgresql",
    "[Live latency](README.md#latency) at 200 events/s, ms": "latency 4 iterator 200 p50_ms",
    "Latency by stamps at 200 events/s, ms": "latency 4 stamps-subscriber 200 p50_ms",
    "CPU time per live event at 10,000 events/s, beside aiokafka, µs": "services cpu",
}
"""The label of each row that the project's README repeats, and the name of its figure."""
_SERVICE_HEADLINE = {
    "constrained": "A bank's backlog, beside hand-written bulk SQL",
    "market": "A marketplace's backlog, beside an ORM consumer",
    "requests": "The bank over HTTP, beside an ORM service",
}


def number(value: float) -> str:
    """Format a figure with two significant digits, or three from 100 on."""
    rounded = float(f"{value:.{3 if value >= 100 else 2}g}")
    return f"{rounded:,.{0 if rounded >= 10 else 1 if rounded >= 1 else 2}f}"


def _spread(found: Spread) -> str:
    return f"{number(found.median)} ({number(found.low)}\N{EN DASH}{number(found.high)})"


def _cells(found: Comparison | None) -> list[str]:
    if found is None or found.trials < _MIN_TRIALS:
        return [_NOT_MEASURED, "", ""]
    return [_spread(found.value), _spread(found.baseline), number(found.ratio.median)]


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    ruler = "|---|" + "---:|" * (len(columns) - 1)
    head, *body = (f"| {' | '.join(cells)} |" for cells in (columns, *rows))
    return "\n".join([head, ruler, *body])


def _cases(figures: Figures, kind: str, figure: str) -> list[list[str]]:
    """Return the words between `kind` and `figure` in each name that has both."""
    return [words[1:-1] for words in map(str.split, figures) if (words[0], words[-1]) == (kind, figure)]


def _headline(runs: Sequence[Run], figures: Figures) -> str:
    method = (
        f"These are medians and ranges, with everything on {runs[0]['hardware']['cores']} cores. "
        "[Performance](README.md#headline-figures) has all figures."
    )
    rows = [[label, *_cells(figures[name])] for label, name in _HEADLINE.items() if name in figures]
    table = _table(("Measure", "totalorder", "Baseline", "Ratio"), rows)
    return f"{method}\n{_BASELINE}\n\n{table}".replace("](", "](docs/performance/")


def _runs(runs: Sequence[Run], _: Figures) -> str:
    rows = [
        [run["date"], f"`{run['commit']}`", _MACHINE.format(**run["hardware"]), str(run["minutes"])] for run in runs
    ]
    commands = "\n".join(f"    totalorder bench {command}" for command in COMMANDS.values())
    return f"{commands}\n\n{_table(('Run', 'Commit', 'Machine', 'Minutes'), rows)}"


def _throughput(_: Sequence[Run], figures: Figures) -> str:
    baselines = {"Baseline": "throughput copy", "Tuned baseline": "throughput tuned"}
    rows = [["Job", _spread(figures["throughput copy"].value), ""]]
    rows += [
        [label, _spread(figures[name].baseline), _spread(figures[name].ratio)] for label, name in baselines.items()
    ]
    return _table(("Query", "events/s", "The job's ratio to it"), rows)


def _backlog(_: Sequence[Run], figures: Figures) -> str:
    rows = []
    for partitions, way in _cases(figures, "backlog", "peak_mb"):
        name = f"backlog {partitions} {way}"
        process, peak = figures[f"{name} process_cpu_s"], figures[f"{name} peak_mb"]
        cells = [*_cells(figures[f"{name} cpu_us_per_event"]), _spread(process.ratio)]
        rows.append([f"`{way}`", partitions, *cells, f"{number(peak.value.median)} : {number(peak.baseline.median)}"])
    columns = ("Way", "Partitions", "CPU µs per event", "Plain", "Ratio", "Ratio of whole processes", "Peak MB : plain")
    return _table(columns, rows)


def _latency(_: Sequence[Run], figures: Figures) -> str:
    rows = []
    for partitions, way, rate in _cases(figures, "latency", "p50_ms"):
        name = f"latency {partitions} {way} {rate}"
        cells = [*_cells(figures[f"{name} p50_ms"]), *_cells(figures[f"{name} p99_ms"])[:2]]
        rows.append([f"`{way}`", partitions, f"{int(rate):,}", *cells])
    return _table(("Way", "Partitions", "events/s", "p50, ms", "Plain", "Ratio", "p99, ms", "Plain"), rows)


def _quiet(_: Sequence[Run], figures: Figures) -> str:
    rows = []
    for (case,) in _cases(figures, "quiet", "p50_ms"):
        cells = [case.replace("+", " + ")]
        for figure in ("cpu_ms_per_s", "requests_per_s", "p50_ms"):
            found = figures[f"quiet {case} {figure}"]
            cells += [_spread(found.value), number(found.baseline.median)]
        rows.append(cells)
    return _table(("Own + other events/s", "CPU ms per s", "Plain", "Requests/s", "Plain", "p50, ms", "Plain"), rows)


def _services(result: Run) -> str:
    sizes = (
        f"Trials take {result['seconds']:g} s, the backlog has {result['events']:,} events, and `batch_size` is "
        f"{result['batch_size']:,} on the databases."
    )
    return _compared(result, f"\n{sizes}")


def _compared(result: Run, sizes: str = "") -> str:
    compared = [row for row in result["rows"].values() if "baseline" in row]
    rows = [[row["title"], *_cells(figures_services.comparison(row))] for row in compared]
    method = f"Measured on {result['date']} at commit `{result['commit']}`, on {_MACHINE.format(**result['hardware'])}."
    return f"{method}{sizes}\n\n{_table(('Figure', 'totalorder', 'Baseline', 'Ratio'), rows)}"


def _bank(result: Run) -> str:
    own = [row for row in result["rows"].values() if row["part"] == "bank"]
    rows = [[row["title"], _spread(figures_services.spread(row))] for row in own]
    return (
        _table((f"With everything on {result['hardware']['cores']} cores", "Median (range)"), rows)
        if rows
        else _NO_SERVICES
    )


def _service(result: Run) -> str:
    found = {label: figures_services.comparison(result["rows"][name]) for name, label in _SERVICE_HEADLINE.items()}
    return _table(("Events/s", "`Service`", "Baseline", "Ratio"), [[label, *_cells(it)] for label, it in found.items()])


_SERVICES_BLOCKS = {
    "services": ("services", _services),
    "bank": ("services", _bank),
    "replicas": ("replicas", _compared),
    "service": ("replicas", _service),
}
"""The benchmark of each block, and what writes it."""
_BLOCKS = {
    "headline": _headline,
    "runs": _runs,
    "throughput": _throughput,
    "backlog": _backlog,
    "latency": _latency,
    "quiet": _quiet,
}


def pages(runs: Sequence[Run], services: Run | None = None, replicas: Run | None = None) -> dict[Path, str]:
    """Return the new text of each page. The last two arguments are the results of the benchmarks of those names."""
    figures = comparisons(runs)
    for name, row in services["rows"].items() if services else ():
        if "baseline" in row:
            figures[f"services {name}"] = figures_services.comparison(row)

    def filled(block: re.Match[str]) -> str:
        if block[2] in _BLOCKS:
            text = _BLOCKS[block[2]](runs, figures)
        else:
            benchmark, write = _SERVICES_BLOCKS[block[2]]
            result = {"services": services, "replicas": replicas}[benchmark]
            text = write(result) if result else _NO_SERVICES.replace("services", benchmark)
        return f"{block[1]}\n{text}\n\n{block[3]}"

    return {ROOT / page: _BLOCK.sub(filled, (ROOT / page).read_text(encoding="utf-8")) for page in _PAGES}


def results_text(runs: Sequence[Run]) -> str:
    """Return the results file, with one line for each figure of a run."""
    return json_text({"runs": runs})


def json_text(data: Run) -> str:
    """Return JSON with each list of numbers on one line."""
    text = json.dumps(data, indent=1)
    return re.sub(r"\[[\[\]\d\s.,]+\]", lambda trials: json.dumps(json.loads(trials[0])), text) + "\n"


def draw(runs: Sequence[Run]) -> None:
    """Draw the headline plot: the median latency at each rate, with the range of the trials."""
    figures = comparisons(runs)
    rates = [int(rate) for *case, rate in _cases(figures, "latency", "p50_ms") if case == ["4", "iterator"]]
    found = [figures[f"latency 4 iterator {rate} p50_ms"] for rate in rates]
    lines = (
        ("totalorder, live=True, one event at a time", "o-", "tab:blue", [each.value for each in found]),
        ("plain consumer, no common order", "s-", "tab:gray", [each.baseline for each in found]),
    )

    figure = Figure(figsize=(6.4, 2.8), layout="constrained")
    axes = figure.subplots()
    for label, style, color, spreads in lines:
        ranges = [[each.median - each.low for each in spreads], [each.high - each.median for each in spreads]]
        axes.errorbar(rates, [each.median for each in spreads], ranges, fmt=style, color=color, capsize=3, label=label)
    axes.set(xscale="log", yscale="log")
    axes.yaxis.set_major_formatter("{x:,g}")
    axes.set_xticks(rates, [f"{rate:,}" for rate in rates])
    axes.set(xlabel="Events per second, in 4 partitions", ylabel="Median latency, ms", ylim=(1, None))
    axes.minorticks_off()
    axes.grid(alpha=0.3)
    axes.legend()
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "totalorder"}):
        figure.savefig(ROOT / "docs" / _PLOT, metadata={"Date": None})
