"""`totalorder bench`: runs benchmarks and prints ratios measured within the same run."""

import json
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Annotated

import typer

from totalorder.cli.jobs.options import given_flags
from totalorder.cli.options import on_hangup
from totalorder.errors import Error, SettingsError
from totalorder.extras import require

if TYPE_CHECKING:
    from totalorder.bench.harness.outcome import Outcome

_BENCHMARKS = {
    "kernel": "Stamps per second of the compiled kernel, compared with a Python version.",
    "job": "Throughput and latency of the sequencer job, compared with Spark queries that only copy.",
    "latency": "Live delivery, compared with a plain consumer; restarts of the job and of services; the job's pace.",
    "rates": "The highest rate, CPU time and memory of each way of reading, compared with a plain consumer.",
    "services": "Exactly-once throughput, cost and restarts of services, compared with hand-written consumers.",
    "replicas": "A bank on Service, compared with handlers, a bulk consumer and plain services without Kafka.",
    "bytes": "Broker storage that stamps use per event.",
    "growth": "Cost of an event and of a subscription as topics and subscriptions grow.",
    "shards": "The sequencer job with 1, 2 and 4 shards on separate executors.",
    "peers": "The same load on other ways of ordering events.",
    "figures": "The paper's figures, measured on this machine.",
    "partitions": "Latency and memory of the job as the partition count grows, compared with a copy query.",
    "subscriber": "A Subscriber reading a backlog, compared with its Kafka clients; concurrent handlers; sync().",
    "start": "Latency in the first minute after a cold start, compared with a plain consumer.",
    "order": "How often an event is ordered before its cause, by the time between the two.",
    "relay": "Fan-out, memory, latency and failover of relays, compared with a bare aiohttp server and NATS.",
    "scribe": "Hops, delay penalty and stress of Scribe trees, simulated with the relay's routing code.",
    "replication": "The nine on-demand replication protocols and the relay's protocol, simulated.",
    "edge": "Latency, late deliveries and traffic of an edge group on real processes, compared with NATS.",
    "sites": "The paper's figures 9 to 14 on five sites, simulated for its chain of topic managers and for the merge.",
    "federation": "Payments, restarts, latency and traffic across sites, on real brokers and jobs with delayed links.",
    "lineage": "The lineage job and the audits, compared with ordering the same backlog.",
    "dataframes": "The DataFrame source, compared with Spark's Kafka source with and without a sort.",
    "export": "An ordered topic, compared with a bare transactional copy, MirrorMaker 2 and a live Reader.",
    "cdc": "A database replica, compared with pgbench, with row-by-row appliers and with a plain consumer.",
    "epto": "The figures of the EpTO paper, simulated with the edge group's ordering code.",
}
_WRITING = ("bytes", "growth", "figures", "partitions", "order", "scribe", "replication", "epto", "sites")
"""The benchmarks that write plots and data files."""
Quick = Annotated[bool, typer.Option("--quick", help="Use smaller sizes: up to ten minutes, with rougher figures.")]
Smoke = Annotated[bool, typer.Option("--smoke", help="Only check that it runs. The figures mean nothing.")]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]
Beside = Annotated[
    Path | None,
    typer.Option(
        "--beside",
        metavar="PYTHON",
        help="Compare with the job of the installation that has this Python, instead of with copy queries.",
    ),
]
Only = Annotated[
    list[str] | None,
    typer.Option("--only", metavar="PART", help="Run only this part: readers, handlers or sync. Repeatable."),
]
Out = Annotated[Path, typer.Option("--out", metavar="DIR", help="Directory for plots and data.")]


def register(app: typer.Typer) -> None:
    """Add the group, with one command per benchmark."""
    group = typer.Typer(no_args_is_help=True, rich_markup_mode=None)
    own: dict[str, Callable[..., None]] = {
        "job": _job,
        "rates": _rates,
        "services": _services,
        "replicas": _replicas,
        "latency": _latency,
        "lineage": _lineage,
        "federation": _federation,
    }
    for name, text in _BENCHMARKS.items():
        group.command(name, help=text)(own.get(name) or _command(name))
    app.add_typer(group, name="bench", help="Run benchmarks on this machine (docs/performance/README.md).")


def _command(name: str) -> Callable[..., None]:
    def run(quick: Quick = False, smoke: Smoke = False, as_json: Json = False) -> None:
        _measure(name, Path(), quick=quick, smoke=smoke, as_json=as_json)

    def run_writing(
        quick: Quick = False, smoke: Smoke = False, out: Out = Path("bench-out"), as_json: Json = False
    ) -> None:
        _measure(name, out, quick=quick, smoke=smoke, as_json=as_json)

    def run_parts(quick: Quick = False, smoke: Smoke = False, as_json: Json = False, only: Only = None) -> None:
        _measure(name, Path(), quick=quick, smoke=smoke, as_json=as_json, flags={"only": only})

    if name == "subscriber":
        return run_parts
    return run_writing if name in _WRITING else run


def _job(
    quick: Quick = False,
    smoke: Smoke = False,
    as_json: Json = False,
    beside: Beside = None,
    only: Annotated[
        list[str] | None, typer.Option("--only", metavar="PART", help="Run only this part: throughput or latency.")
    ] = None,
) -> None:
    if only and beside is not None:
        raise SettingsError("--only and --beside cannot be combined", remedy="Give only one")
    _measure("job", Path(), quick=quick, smoke=smoke, as_json=as_json, beside=beside, flags={"only": only})


def _latency(
    quick: Quick = False,
    smoke: Smoke = False,
    as_json: Json = False,
    only: Annotated[
        list[str] | None,
        typer.Option(
            "--only", metavar="PART", help="Run only this part: delivery, restart, pace or resume. Repeatable."
        ),
    ] = None,
) -> None:
    _measure("latency", Path(), quick=quick, smoke=smoke, as_json=as_json, flags={"only": only})


def _federation(
    quick: Quick = False,
    smoke: Smoke = False,
    as_json: Json = False,
    only: Annotated[
        list[str] | None,
        typer.Option(
            "--only",
            metavar="PART,…",
            help="Run only these parts: payment, bytes, service, restart or cpu; regions for those five; or readers.",
        ),
    ] = None,
    against: Annotated[
        Path | None, typer.Option("--against", metavar="DIR", help="Compare the part restart with the release in DIR.")
    ] = None,
) -> None:
    flags = {"only": only, "against": against}
    _measure("federation", Path(), quick=quick, smoke=smoke, as_json=as_json, flags=flags)


def _lineage(
    quick: Quick = False,
    smoke: Smoke = False,
    as_json: Json = False,
    only: Annotated[
        list[str] | None,
        typer.Option("--only", metavar="PART", help="Run this part: backlogs, releases or steady (30 minutes)."),
    ] = None,
    against: Annotated[
        Path | None, typer.Option("--against", metavar="DIR", help="Compare with the release that is installed in DIR.")
    ] = None,
    config: Annotated[
        Path | None, typer.Option("--config", metavar="FILE", help="The lineage job's settings for the part steady.")
    ] = None,
) -> None:
    flags = {"only": only, "against": against, "config": config}
    _measure("lineage", Path(), quick=quick, smoke=smoke, as_json=as_json, flags=flags)


def _rates(
    quick: Quick = False,
    smoke: Smoke = False,
    as_json: Json = False,
    parts: Annotated[
        str | None,
        typer.Option(
            "--parts",
            metavar="NAME,…",
            help="Any of backlog, latency, large, narrow, advances, burst, suspension, steady, releases, sampler, "
            "quiet, kinds, fifty, neighbour and group.",
        ),
    ] = None,
    ways: Annotated[
        str | None,
        typer.Option(
            "--ways",
            metavar="NAME,…",
            help="Any of plain, stamps, live, subscriber, iterator, stamps-subscriber and export.",
        ),
    ] = None,
    partitions: Annotated[
        str | None, typer.Option("--partitions", metavar="N,…", help="Total numbers of event partitions.")
    ] = None,
    compression: Annotated[
        str | None, typer.Option("--compression", metavar="NAME,…", help="Any of lz4 and none.")
    ] = None,
    rates: Annotated[
        str | None, typer.Option("--rates", metavar="N,…", help="Events per second at which to measure latency.")
    ] = None,
    seconds: Annotated[
        int | None, typer.Option("--seconds", min=1, max=600, metavar="N", help="Duration of each rate.")
    ] = None,
    events: Annotated[
        int | None, typer.Option("--events", min=1, max=10**9, metavar="N", help="Events in the backlog.")
    ] = None,
    trials: Annotated[
        int | None, typer.Option("--trials", min=1, max=100, metavar="N", help="New processes for each median.")
    ] = None,
    burst_rate: Annotated[
        int | None, typer.Option("--burst-rate", min=10, max=10**6, metavar="N", help="Events per second in a burst.")
    ] = None,
    against: Annotated[
        Path | None,
        typer.Option("--against", metavar="DIR", help="Compare with the release in DIR, in the parts that can."),
    ] = None,
    backlog_rate: Annotated[
        int | None,
        typer.Option("--backlog-rate", min=1, metavar="N", help="Events per second at which to publish the backlog."),
    ] = None,
    linger_ms: Annotated[
        int | None,
        typer.Option("--linger-ms", min=0, max=10_000, metavar="N", help="Publish the backlog with this linger.ms."),
    ] = None,
    client: Annotated[
        str | None,
        typer.Option("--client", metavar="NAME", help="Kafka client of Readers and Subscribers, if not the default."),
    ] = None,
    trigger_ms: Annotated[
        str | None,
        typer.Option("--trigger-ms", metavar="N|auto", help="The job's trigger, if not the default."),
    ] = None,
) -> None:
    flags = given_flags(locals(), without=("quick", "smoke", "as_json"))
    _measure("rates", Path(), quick=quick, smoke=smoke, as_json=as_json, flags=flags)


def _services(
    quick: Quick = False,
    smoke: Smoke = False,
    as_json: Json = False,
    only: Annotated[
        list[str] | None,
        typer.Option(
            "--only",
            metavar="NAME,…",
            help="Run only these rows, such as sqlite, or parts: backlog, live, restart, bank or releases.",
        ),
    ] = None,
    trials: Annotated[
        int | None, typer.Option("--trials", min=1, max=100, metavar="N", help="New processes for each median.")
    ] = None,
    seconds: Annotated[
        int | None, typer.Option("--seconds", min=1, max=300, metavar="N", help="Timed duration of each trial.")
    ] = None,
    events: Annotated[
        int | None, typer.Option("--events", min=1_000, max=10**7, metavar="N", help="Events in the backlog.")
    ] = None,
    batch_size: Annotated[
        int | None,
        typer.Option("--batch-size", min=1, max=10_000, metavar="N", help="The services' batch_size on databases."),
    ] = None,
    against: Annotated[
        Path | None, typer.Option("--against", metavar="DIR", help="Also run each service with the release in DIR.")
    ] = None,
    profile: Annotated[
        Path | None,
        typer.Option("--profile", metavar="DIR", help="Write each trial's CPU profile to DIR. It slows the trials."),
    ] = None,
) -> None:
    flags = given_flags(locals(), without=("quick", "smoke", "as_json"))
    if profile is not None:
        _make(profile, "--profile")
    _measure("services", Path(), quick=quick, smoke=smoke, as_json=as_json, flags=flags)


def _replicas(
    quick: Quick = False,
    smoke: Smoke = False,
    as_json: Json = False,
    only: Annotated[
        list[str] | None,
        typer.Option(
            "--only",
            metavar="PART",
            help="Run only this part: backlog, bulk, hot, related, constraints, queries, requests, http, deploy, "
            "latency, digests, timers, outputs, compare, memory, rows, quix or against. Repeatable. The parts memory "
            "and rows run only if you name them.",
        ),
    ] = None,
    trials: Annotated[
        int | None, typer.Option("--trials", min=1, max=100, metavar="N", help="Trials for each median.")
    ] = None,
    beside: Annotated[
        Path | None,
        typer.Option("--beside", metavar="PYTHON", help="A Python that has Quix Streams, for the part quix."),
    ] = None,
    against: Annotated[
        Path | None, typer.Option("--against", metavar="DIR", help="Compare with the release that is installed in DIR.")
    ] = None,
) -> None:
    flags = {"only": only, "trials": trials, "against": against}
    _measure("replicas", Path(), quick=quick, smoke=smoke, as_json=as_json, beside=beside, flags=flags)


def _measure(
    name: str,
    out: Path,
    *,
    quick: bool,
    smoke: bool,
    as_json: bool,
    beside: Path | None = None,
    flags: Mapping[str, object] = {},
) -> None:
    if quick and smoke:
        raise SettingsError("--quick and --smoke cannot be combined", remedy="Give only one")
    require("bench")
    if name in _WRITING:
        _make(out)
    from totalorder.bench.harness.outcome import Request, Size, progress

    size = Size.QUICK if quick else Size.SMOKE if smoke else Size.FULL
    program = "beside" if name == "job" and beside is not None else "command"
    module = import_module(f"totalorder.bench.{name}.{program}")
    with _ended_by_signals():
        outcome: Outcome = module.run(Request(size=size, out=out, beside=beside, flags=flags))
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


def _make(out: Path, flag: str = "--out") -> None:
    """Creates the output directory before the benchmark runs, so that a bad path fails early."""
    try:
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise SettingsError(
            f"{flag}: {out} cannot be created: {error.strerror}", remedy="Name another folder"
        ) from None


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
