"""`totalorder bench`: runs benchmarks and prints ratios measured within the same run."""

import json
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from inspect import Parameter, Signature
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from totalorder.cli.options import on_hangup, option
from totalorder.common.extras import require
from totalorder.errors import Error, SettingsError

if TYPE_CHECKING:
    from totalorder.bench.harness.outcome import Outcome


def _option(kind: object, usage: str, text: str, **settings: Any) -> Any:
    return Annotated[kind, option(usage, text, **settings)]


def _number(flag: str, low: int, high: int | None, text: str) -> Any:
    return _option(int | None, f"{flag} N", text, min=low, max=high)


def _only(parts: str) -> Any:
    return _option(list[str] | None, "--only PART", f"Run only this part: {parts} Repeatable.")


_SHARED = {
    "quick": _option(bool, "--quick", "Use smaller sizes: up to ten minutes, with rougher figures."),
    "smoke": _option(bool, "--smoke", "Only check that it runs. The figures mean nothing."),
    "as_json": _option(bool, "--json", "Print one JSON object."),
}
_DEFAULTS = dict.fromkeys(_SHARED, False) | {"out": Path("bench-out")}
_OUT = {"out": _option(Path, "--out DIR", "Directory for plots and data.")}
_TRIALS = _number("--trials", 1, 100, "Trials for each median.")
_RATES = {
    "parts": _option(str | None, "--parts NAME,…", "Any of backlog, latency, large, advances and quiet."),
    "ways": _option(
        str | None,
        "--ways NAME,…",
        "Any of plain, stamps, live, subscriber, iterator, stamps-subscriber and export.",
    ),
    "partitions": _option(str | None, "--partitions N,…", "Total numbers of event partitions."),
    "rates": _option(str | None, "--rates N,…", "Events per second at which to measure latency."),
    "seconds": _number("--seconds", 1, 600, "Duration of each rate."),
    "events": _number("--events", 1, 10**9, "Events in the backlog."),
    "trials": _TRIALS,
    "linger_ms": _number("--linger-ms", 0, 10_000, "Publish the backlog with this linger.ms."),
    "trigger_ms": _option(str | None, "--trigger-ms N|auto", "The job's trigger, if not the default."),
}
_SERVICES = {
    "only": _only("backlog, live, restart or bank, or a row, such as sqlite."),
    "trials": _TRIALS,
}
_REPLICAS = {
    "only": _only("constraints, queries, requests, deploy or rows. The part rows runs only if you name it."),
    "trials": _TRIALS,
}
_SCALE = _OUT | {
    "only": _only("paper, single, ordering, lineage, copy or audit, and with --against rate, job or latency."),
    "tasks": _option(str | None, "--tasks K,…", "Numbers of tasks, up to 64.  [default: 1,4,16]"),
    "cut": _number("--cut", 1_000, 1_000_000, "Events for each task, instead of each workload's default."),
    "against": _option(Path | None, "--against PYTHON", "Compare with the release that this interpreter has."),
}


class _Benchmark(NamedTuple):
    """A command that calls `run` in bench/NAME/command.py. It has `options` beside the shared ones."""

    help: str
    options: Mapping[str, Any] = {}


_BENCHMARKS = {
    "kernel": _Benchmark("Stamps per second of the compiled kernel, compared with a Python version."),
    "job": _Benchmark("Throughput of the sequencer job, compared with Spark queries that only copy."),
    "latency": _Benchmark("The cost of the job's trigger, and live delivery during restarts of the job."),
    "rates": _Benchmark(
        "The highest rate, CPU time and memory of each way of reading, compared with a plain consumer.", _RATES
    ),
    "services": _Benchmark(
        "Exactly-once throughput, cost and restarts of services, compared with hand-written consumers.", _SERVICES
    ),
    "replicas": _Benchmark(
        "Applications on Service, compared with a bulk consumer, an ORM consumer and a plain service.", _REPLICAS
    ),
    "bytes": _Benchmark("Broker storage that stamps use per event.", _OUT),
    "growth": _Benchmark("Cost of an event and of a subscription as topics and subscriptions grow.", _OUT),
    "scale": _Benchmark("Work and span of the Spark jobs with k tasks, and their serial CPU time.", _SCALE),
    "figures": _Benchmark("The paper's figures, measured on this machine.", _OUT),
    "relay": _Benchmark("Fan-out, memory and failover of relays."),
    "scribe": _Benchmark(
        "Hops, delay penalty and stress of Scribe trees, simulated with the relay's routing code.", _OUT
    ),
    "replication": _Benchmark("The nine on-demand replication protocols and the relay's protocol, simulated.", _OUT),
    "edge": _Benchmark("Latency, late deliveries and traffic of an edge group on real processes."),
    "sites": _Benchmark(
        "The paper's figures 9 to 14 on five sites, simulated for its chain of topic managers and for the merge.", _OUT
    ),
    "federation": _Benchmark("Latency and traffic across sites, on real brokers and jobs with delayed links."),
    "lineage": _Benchmark("Time and CPU time of the lineage job on a backlog."),
    "epto": _Benchmark("The figures of the EpTO paper, simulated with the edge group's ordering code.", _OUT),
}


def register(app: typer.Typer) -> None:
    """Add the group, with one command per benchmark."""
    group = typer.Typer(no_args_is_help=True, rich_markup_mode=None)
    for name, benchmark in _BENCHMARKS.items():
        group.command(name, help=benchmark.help)(_command(name, _SHARED | dict(benchmark.options)))
    app.add_typer(group, name="bench", help="Run benchmarks on this machine (docs/performance/README.md).")


def _command(name: str, options: Mapping[str, Any]) -> Callable[..., None]:
    """Returns a function with these options as its signature, from which Typer makes the command."""

    def run(out: Path | None = None, **values: Any) -> None:
        _measure(name, out, **values)

    parameters = [
        Parameter(key, Parameter.KEYWORD_ONLY, default=_DEFAULTS.get(key), annotation=option)
        for key, option in options.items()
    ]
    run.__signature__ = Signature(parameters)  # type: ignore[attr-defined]
    run.__annotations__ = dict(options)
    return run


def _measure(name: str, out: Path | None, *, quick: bool, smoke: bool, as_json: bool, **values: Any) -> None:
    if quick and smoke:
        raise SettingsError("--quick and --smoke cannot be combined", remedy="Give only one")
    require("bench")
    flags = {key: value for key, value in values.items() if value is not None}
    if out is not None:
        _make(out)
    out = out or Path()

    from totalorder.bench.harness.outcome import Request, Size, progress

    size = Size.QUICK if quick else Size.SMOKE if smoke else Size.FULL
    module = import_module(f"totalorder.bench.{name}.command")
    with _ended_by_signals():
        outcome: Outcome = module.run(Request(size=size, out=out, flags=flags))
    if as_json:
        print(json.dumps(outcome.data), flush=True)
    else:
        _show(outcome)
    files = _written(outcome, out)
    if not as_json:
        for path in files:
            print(f"Written: {path}")
    if smoke:
        progress("At the sizes of --smoke these figures mean nothing.")
    if outcome.broken:
        raise Error(
            f"bench {name} breaks a claim: {'; '.join(outcome.broken)}",
            remedy="Run it again on a quiet machine. If it fails again, please report it as a bug in totalorder",
        )


def _make(out: Path) -> None:
    """Creates the output directory before the benchmark runs, so that a bad path fails early."""
    try:
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise SettingsError(f"--out: {out} cannot be created: {error.strerror}", remedy="Name another folder") from None


def _written(outcome: "Outcome", out: Path) -> Sequence[Path]:
    try:
        return outcome.write()
    except OSError as error:
        raise Error(
            f"--out: {error.filename or out} cannot be written: {error.strerror}",
            remedy="Free some space or name another folder, then run the benchmark again to get its plots and data",
        ) from None


@contextmanager
def _ended_by_signals() -> Iterator[None]:
    """Treats SIGTERM and SIGHUP like Ctrl-C, so that processes are stopped and temporary folders are removed."""
    asked = 0

    def end(number: int, _frame: FrameType | None) -> None:
        nonlocal asked
        asked = number
        sys.exit(128 + number)

    signal.signal(signal.SIGTERM, end)
    on_hangup(end)
    try:
        yield
    except Exception:
        # An interrupted call into the JVM can break the call that stops Spark; the JVM then exits with this process.
        # Printing to a closed terminal also raises.
        if asked:
            sys.exit(128 + asked)
        raise


def _show(outcome: "Outcome") -> None:
    from rich.console import Console
    from rich.table import Table

    console = Console(width=None if sys.stdout.isatty() else 160)
    for table in outcome.tables:
        drawn = Table(title=table.title, title_justify="left")
        for number, column in enumerate(table.columns):
            drawn.add_column(column, justify="right" if number else "left", overflow="fold")
        for row in table.rows:
            drawn.add_row(*row)
        console.print(drawn)
