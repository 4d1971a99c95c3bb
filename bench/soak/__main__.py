"""The command line of `make soak`. The exit code is 1 if a process fails, an event is missing or a series grows."""

import json
import signal
import sys
from pathlib import Path
from typing import Annotated

import typer

from totalorder.bench.soak.growth import cores, plot, series_of, trends
from totalorder.bench.soak.run import Soak, SoakPlan
from totalorder.errors import Error


def main(
    minutes: Annotated[float, typer.Option(min=0.1, help="The duration of the load.")] = 60,
    rate: Annotated[float, typer.Option(min=1, help="Events per second.")] = 200,
    trigger_ms: Annotated[str, typer.Option(help="The interval between the sequencer's batches, or auto.")] = "auto",
    look_ms: Annotated[float, typer.Option(min=1, help="The interval between offset samples.")] = 5,
    lineage_interval_s: Annotated[float, typer.Option(min=0, help="The interval between lineage batches.")] = 30,
    out: Annotated[Path, typer.Option(help="The directory for samples, logs and the plot.")] = Path("build/soak"),
    report_only: Annotated[bool, typer.Option("--report-only", help="Report on the samples in --out.")] = False,
) -> None:
    """Run the whole system under a steady load, and report what grows."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    load = SoakPlan(
        minutes=minutes, rate=rate, trigger_ms=trigger_ms, look_ms=look_ms, lineage_interval_s=lineage_interval_s
    )
    try:
        if not report_only:
            events = Soak(load, out, typer.echo).run()
            typer.echo(f"Every reader received each of its share of {events:,} events once and in order.")
        series = series_of(map(json.loads, (out / "samples.jsonl").read_text().splitlines()))
    except (Error, OSError) as error:
        sys.exit(f"totalorder: {error}")
    plot(series, out / "soak.png")
    found = trends(series)
    if not found:
        sys.exit("totalorder: The run has too few samples to show what grows. Raise --minutes")
    typer.echo(f"\n{'':34}{'middle third':>14}{'last third':>12}")
    for trend in found:
        name, mark = f"{trend.subject}: {trend.quantity}", "  GROWS" * trend.grows
        typer.echo(f"{name:34}{trend.middle:14,.2f}{trend.last:12,.2f}{mark}")
    typer.echo("\nCores after the first third:")
    for subject, used in cores(series).items():
        typer.echo(f"{subject:34}{used:14.3f}")
    growing = sum(trend.grows for trend in found)
    typer.echo(f"\n{growing} of {len(found)} series grow. The plot is {out / 'soak.png'}.")
    raise typer.Exit(1 if growing else 0)


if __name__ == "__main__":
    typer.run(main)
