"""`totalorder status`: shows the health of a domain, from Kafka alone."""

import signal
import sys
import time
from contextlib import ExitStack, closing
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from totalorder.cli.admin.metrics_options import LOOPBACK, MetricsHost, MetricsPort
from totalorder.cli.options import DEFAULT_CONNECTION, Connection, Json, json_line, notice_if_slow, option, printable
from totalorder.errors import Error, SettingsError

if TYPE_CHECKING:
    from totalorder.monitoring.assessment import DomainStatus
    from totalorder.monitoring.domain_metrics import StatusMetrics
    from totalorder.monitoring.observer import DomainObserver

_HELP = """Show whether a domain's job is alive, how far behind it and each subscriber are, and what is wrong.

It only reads from Kafka. The exit code is 0 if the domain is healthy, 1 if it has a problem, and 2 if the domain is
unknown or may not be read.
"""
_CLEAR = "\x1b[H\x1b[2J"


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("status", short_help="Show a domain's health, lag and problems.", help=_HELP)(run)


def run(
    watch: Annotated[bool, option("--watch", "Repeat until Ctrl-C.")] = False,
    interval_s: Annotated[float, option("--interval-s", "The pause between repetitions.", min=1, max=3_600)] = 5.0,
    max_lag_s: Annotated[float, option("--max-lag-s", "A longer wait of an event counts as a problem.", min=0)] = 30.0,
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = LOOPBACK,
    connection: Connection = DEFAULT_CONNECTION,
    as_json: Json = False,
) -> None:
    """Prints the status once or repeatedly. With `--metrics-port` and no `--watch`, it prints only changes."""
    if not (interval_s >= 1 and max_lag_s >= 0):
        raise SettingsError("Invalid number: --interval-s and --max-lag-s cannot be nan", remedy="Give seconds")

    from totalorder.kafka.kafka_python.probe import KafkaProbe
    from totalorder.monitoring.observer import DomainObserver
    from totalorder.sites.status import federation_ids

    probe = KafkaProbe(connection.bootstrap_servers, connection.settings)
    observer = DomainObserver(probe, connection.domain, federation_ids=federation_ids, max_lag_s=max_lag_s)
    with closing(observer), ExitStack() as stack:
        if not watch and metrics_port is None:
            with notice_if_slow(f"Checking domain {connection.domain} on {connection.bootstrap_servers} …"):
                status = observer.status()
            _show(status, as_json=as_json)
            raise typer.Exit(1 if status.problems else 0)

        from totalorder.monitoring.domain_metrics import StatusMetrics
        from totalorder.monitoring.server import serving

        metrics = StatusMetrics(connection.domain)
        if metrics_port is not None:
            stack.enter_context(serving(metrics, metrics_port, metrics_host))
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        _repeat(observer, metrics, interval_s, watch=watch, as_json=as_json)


def _repeat(
    observer: "DomainObserver", metrics: "StatusMetrics", interval_s: float, *, watch: bool, as_json: bool
) -> None:
    """An exporter outlasts every error, because it may start before the job has created the domain."""
    shown: object = None
    while True:
        try:
            metrics.status = status = observer.status()
        except Error as error:
            if watch:
                raise
            metrics.status = None
            if shown != (shown := str(error)):
                print(f"totalorder: {error}", file=sys.stderr, flush=True)
        else:
            if shown != (shown := [status.delivery.state, *(problem.kind for problem in status.problems)]) or watch:
                if not as_json:
                    print(_CLEAR if watch and sys.stdout.isatty() else "\n", end="")
                _show(status, as_json=as_json)
        time.sleep(interval_s)


def _show(status: "DomainStatus", *, as_json: bool) -> None:
    from totalorder.monitoring.report import status_lines

    lines = [json_line(asdict(status))] if as_json else [printable(line.encode()) for line in status_lines(status)]
    print("\n".join(lines), flush=True)
