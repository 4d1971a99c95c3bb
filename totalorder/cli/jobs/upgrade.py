"""`totalorder upgrade`: converts a domain that an earlier release stored."""

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any

import typer

from totalorder.cli.jobs.options import ConfigFile, command_of, given_flags, shared_options
from totalorder.cli.options import Json, option
from totalorder.common.user_input import expand_home

if TYPE_CHECKING:
    from totalorder.upgrade.procedure import Report

_HELP = """Convert a domain that an earlier release stored: its checkpoint, topics and lineage tables.

Stop the domain's jobs and subscribers first, and run with --check. Afterwards the job continues with the next event,
and subscribers resume at their saved positions. The earlier release can no longer run the domain.

It is safe to interrupt this command and run it again. It changes nothing in a domain that is already current.
"""


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("upgrade", short_help="Convert a domain that an earlier release stored.", cls=command_of(), help=_HELP)(
        run
    )


@shared_options("checkpoint_dir", "broker_timeout_s", "master", "spark")
def run(
    config: ConfigFile = None,
    tables: Annotated[
        str | None, option("--tables DIR", "The root of the lineage tables.  [default: leave them as they are]")
    ] = None,
    check: Annotated[bool, option("--check", "Dry run: convert everything, but write nothing.")] = False,
    as_json: Json = False,
    **shared: Any,
) -> None:
    """Loads the settings, with flags taking precedence, and upgrades the domain."""
    given: dict[str, Any] = given_flags(locals(), without=("config", "tables", "check", "as_json"))
    from totalorder.config import load_settings

    # The checkpoint lists the topics, so the pattern is only a placeholder.
    settings = load_settings(config, given | {"topics": (), "topic_pattern": ".*"}, command="upgrade")
    from totalorder.jobs.spark.process_io import configure_logging
    from totalorder.upgrade.procedure import upgrade

    configure_logging(settings.log_format)
    with _progress() as progress:
        report = upgrade(settings, tables=expand_home(tables) if tables else None, check=check, progress=progress)
    print(json.dumps(asdict(report)) if as_json else _summary(report, check=check, with_tables=bool(tables)))


@contextmanager
def _progress() -> Iterator[Callable[[str, int, int], None]]:
    """Shows a bar for each step on a terminal. Elsewhere, it prints a line when a step starts."""
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TaskID, TaskProgressColumn, TimeElapsedColumn

    console = Console(stderr=True)
    columns = ("{task.description}", BarColumn(), TaskProgressColumn(), TimeElapsedColumn())
    steps: dict[str, TaskID] = {}
    with Progress(*columns, console=console, disable=not console.is_terminal) as bars:

        def show(step: str, done: int, total: int) -> None:
            if step not in steps:
                for task in bars.tasks:
                    bars.update(task.id, completed=task.total)
                steps[step] = bars.add_task(step)
                if not console.is_terminal:
                    print(step, file=sys.stderr, flush=True)
            bars.update(steps[step], completed=done if total else 1, total=total or 1)

        yield show


def _summary(report: "Report", *, check: bool, with_tables: bool) -> str:
    were = "would be" if check else "were"
    lines = [f"Domain {report.domain} has the current checkpoint and topic formats."]
    if report.converted:
        lines[0] = (
            f"Domain {report.domain} is at batch {report.batch:,} and g {report.g:,}, with {report.subscriptions:,} "
            f"subscriptions. Its checkpoint and {report.records:,} Kafka records {were} converted."
        )
    if report.discarded_requests:
        lines.append(f"Requests that the job had not read {were} discarded: {report.discarded_requests:,}.")
    if report.tables:
        lines.append(f"These lineage tables {were} upgraded: {', '.join(report.tables)}.")
    elif with_tables:
        lines.append("The lineage tables have the current schema.")
    elif report.converted:
        lines.append("If the domain has lineage tables, run this command with --tables before the lineage job starts.")
    if check:
        lines.append("Nothing was changed.")
    elif report.converted:
        lines.append("Start the job with its usual settings, and then the subscribers.")
    return "\n".join(lines)
