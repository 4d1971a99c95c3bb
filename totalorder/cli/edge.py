"""`totalorder edge`: run and inspect the members of an edge group."""

import json
import logging
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from totalorder.cli.admin.metrics_options import LOOPBACK, MetricsHost, MetricsPort
from totalorder.cli.options import DEFAULT_CLUSTER, Cluster, Json, option, printable
from totalorder.common.extras import require
from totalorder.common.text import LOG_TIME
from totalorder.errors import SettingsError, StateError

Directory = Annotated[Path, option("--dir DIR", "The member's own directory, for its journal.")]


def register(app: typer.Typer) -> None:
    """Add the command group."""
    edge = typer.Typer(rich_markup_mode=None, no_args_is_help=True)
    for command in (key, run, status, demo):
        edge.command()(command)
    app.add_typer(edge, name="edge", help="Order events on a site without a broker.")


def key() -> None:
    """Print a new key for a group. All its members need the same key."""
    from totalorder.edge.keys import generate_key

    print(generate_key())


def run(
    group: Annotated[str, typer.Argument(metavar="GROUP", help="The group's name.")],
    key: Annotated[Path, option("--key FILE", "The group's key file. It is read again every second.")],
    directory: Directory,
    listen: Annotated[str, option("--listen HOST:PORT", "The local UDP address.")] = "0.0.0.0:7470",
    join: Annotated[list[str] | None, option("--join HOST:PORT", "The address of another member. Repeatable.")] = None,
    member: Annotated[str | None, option("--member NAME", "This member's name. The default is HOSTNAME:PORT.")] = None,
    topic: Annotated[str, option("--topic NAME", "The topic of the input lines.")] = "events",
    json_input: Annotated[bool, option("--json-input", 'Read lines like {"topic": "press", "value": "text"}.')] = False,
    receipts: Annotated[bool, option("--receipts", "Print each input line's place when the event is on disk.")] = False,
    publish_only: Annotated[bool, option("--publish-only", "Do not print the group's events.")] = False,
    exit_at_eof: Annotated[bool, option("--exit-at-eof", "Stop when all input is published and printed.")] = False,
    start: Annotated[
        Literal["now", "earliest"], option("--start", "Where a member with a new journal starts to deliver.")
    ] = "now",
    hold: Annotated[int, option("--hold ROUNDS", "How many rounds of 20 ms an event waits.")] = 8,
    retention_s: Annotated[
        float, option("--retention-s SECONDS", "How long the journal keeps events for other members.")
    ] = 3600,
    journal_mb: Annotated[float, option("--journal-mb MB", "The journal's size limit.")] = 256,
    uplink: Annotated[
        str | None, option("--uplink TOPIC", "Be a candidate for writing all events to this Kafka topic.")
    ] = None,
    cluster: Cluster = DEFAULT_CLUSTER,
    forget_uplink: Annotated[
        bool, option("--forget-uplink", "Stop keeping events for an uplink that was removed for good.")
    ] = False,
    faults: Annotated[
        Path | None, option("--faults FILE", "For drills: drop the datagrams that this JSON file describes.")
    ] = None,
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = LOOPBACK,
) -> None:
    """Run a member that publishes lines and prints events.

    Each input line is one event, and each delivery is one line of JSON. The member runs until it gets SIGINT or
    SIGTERM. The exit code is 1 if it refused an input line.
    """
    require("edge")
    import asyncio

    from totalorder.edge.group import EdgeGroup
    from totalorder.edge.monitor import LOG
    from totalorder.edge.pipe import Pipe
    from totalorder.edge.settings import check_name

    if sys.stdout is None and (receipts or not publish_only):
        raise SettingsError("Standard output is closed", remedy="Redirect it to a file, or use --publish-only.")
    gateway = None
    if uplink is not None:
        from totalorder.edge.uplink import Uplink

        gateway = Uplink(uplink, bootstrap_servers=cluster.bootstrap_servers, kafka=cluster.settings)
    elif cluster.kafka:
        raise SettingsError("Option has no effect: --kafka needs --uplink", remedy="Add --uplink TOPIC.")
    pipe = Pipe(
        EdgeGroup(
            group,
            key=key,
            dir=directory,
            listen=listen,
            join=join or (),
            member=member,
            uplink=gateway,
            start=start,
            deliver=not publish_only,
            hold=hold,
            retention_s=retention_s,
            journal_mb=journal_mb,
            forget_uplink=forget_uplink,
            faults_file=faults,
        ),
        topic=check_name("topic", topic, 249),
        json_input=json_input,
        receipts=receipts,
        deliver=not publish_only,
        exit_at_eof=exit_at_eof,
    )
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s", LOG_TIME))
    LOG.addHandler(handler)
    LOG.setLevel(logging.INFO)
    with ExitStack() as stack:
        if metrics_port is not None:
            from totalorder.edge.directory import read_status
            from totalorder.monitoring.nodes import EdgeMetrics
            from totalorder.monitoring.server import serving

            stack.enter_context(serving(EdgeMetrics(group, lambda: read_status(directory)), metrics_port, metrics_host))
        asyncio.run(pipe.run())
    if pipe.refused:
        raise typer.Exit(1)


def status(directory: Directory, as_json: Json = False) -> None:
    """Show a member's peers, gateway, counters and problems.

    The exit code is 1 if the member is not running.
    """
    from totalorder.edge.directory import read_status

    found = read_status(directory)
    try:
        lines = [json.dumps(found)] if as_json else [f"{label:<11}{text}" for label, text in _describe(found)]
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise StateError(f"Status file is damaged in {directory}", remedy="A running member rewrites it.") from error
    for line in lines:
        print(printable(line.encode(errors="replace")))
    if not found["running"]:
        raise typer.Exit(1)


def _duration(seconds: float) -> str:
    for unit, size in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:,.0f} {unit}"
    return f"{seconds:.0f} s"


def _state(status: dict[str, Any]) -> str:
    state, age_s = "running" if status["running"] else "not running", time.time() - status["time"]
    if status["running"] and "monotonic_s" in status:  # That clock never steps, but it restarts with the machine.
        age_s = time.monotonic() - status["monotonic_s"]
    if age_s < -1:
        return f"{state}; the age of this status is unknown, because the clock has changed"
    return state if status["running"] and age_s <= 5 else f"{state}; this status is {_duration(max(0, age_s))} old"


def _describe(status: dict[str, Any]) -> list[tuple[str, str]]:
    state, datagrams = _state(status), status["datagrams"]
    journal = f"{status['journal_bytes'] / 2**20:,.1f} of {status['journal_limit_bytes'] / 2**20:,.0f} MB"
    if status["journal_full_in_s"] is not None:
        journal += f"; without a gateway it lasts at least {_duration(status['journal_full_in_s'])} at this rate"
    gateway = "none; the group has no uplink"
    if status["uplink_backlog"] is not None:
        gateway = (
            f"{status['gateway'] or 'none can reach Kafka'}; events not in Kafka yet: {status['uplink_backlog']:,}"
        )
    uplink = ", ".join(f"{name} {value}" for name, value in (status["uplink"] or {}).items() if value is not None)
    return [
        ("Member", f"{status['member']} of group {status['group']} on {status['address']} ({state})"),
        ("Members", f"{len(status['members'])}: {', '.join(status['members'])}"),
        ("Events", ", ".join(f"{status[name]:,} {name}" for name in ("published", "delivered", "late", "missed"))),
        ("Gateway", gateway),
        *([("Uplink", uplink)] if uplink else []),
        ("Journal", journal),
        (
            "Datagrams",
            ", ".join(f"{datagrams[name]:,} {name}" for name in ("sent", "received", "rejected", "replayed")),
        ),
        *(("Problem", problem) for problem in status["problems"]),
    ]


def demo(
    with_kafka: Annotated[
        bool, option("--kafka/--no-kafka", "Start a local Kafka broker and uplink to it. This needs Java.")
    ] = True,
) -> None:
    """Show eight members surviving loss, a split and a crash."""
    require("edge")
    from totalorder.edge.demo.run import run_demo

    run_demo(kafka=with_kafka)
