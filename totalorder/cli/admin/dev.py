"""`totalorder dev`: runs a local broker, its topics and the sequencer in one terminal."""

import os
import shlex
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from totalorder.cli.options import DEFAULT_DOMAIN, Domain, on_hangup, option
from totalorder.common.extras import require
from totalorder.errors import EnvironmentProblem, SettingsError

if TYPE_CHECKING:
    from totalorder.local.domain import LocalDomain

_HELP = """Run Kafka, topics and the sequencer locally until Ctrl-C.

It prints the commands to try next. For tests, `totalorder.LocalDomain` does the same as a context manager.

With --sites, it runs a region for each name: a broker, a sequencer, and an export of all sites' events to
<domain>.ordered.

The sequencer runs with --trigger-ms auto, unless TOTALORDER_TRIGGER_MS is set.
"""
_RELAY_PORT = 8470
_MAX_PORT = 65535
_POLL_S = 0.5


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("dev", help=_HELP)(run)


def run(
    topics: Annotated[list[str], typer.Argument(help="The Kafka topics to create and order.")],
    domain: Domain = DEFAULT_DOMAIN,
    sites: Annotated[
        str | None, option("--sites NAME,…", "Run a federation of these sites, on consecutive ports.")
    ] = None,
    port: Annotated[int, option("--port -p PORT", "Kafka's port. 0 picks a free one.", min=0, max=65535)] = 9092,
    partitions: Annotated[int, option("--partitions N", "Partitions of each new topic.")] = 1,
    data_dir: Annotated[
        Path | None, option("--data-dir DIR", "Keep the data here for the next run. Default: remove it.")
    ] = None,
    relay: Annotated[bool, option("--relay", "Also run a relay, whose page shows the events.")] = False,
    relay_port: Annotated[
        int, option("--relay-port PORT", "The relay's port. 0 picks a free one.", min=0, max=65535)
    ] = _RELAY_PORT,
    lineage: Annotated[bool, option("--lineage", "Also record the history in Delta tables.")] = False,
) -> None:
    """Starts the domain, and waits for Ctrl-C, SIGTERM, SIGHUP or the exit of one of its processes."""
    if relay_port != _RELAY_PORT and not relay:
        raise SettingsError("--relay-port needs --relay", remedy="Add --relay")
    require("spark")
    from totalorder.local.domain import LocalDomain

    local = LocalDomain(
        [name for names in topics for name in names.split(",")],
        domain=domain,
        sites=() if sites is None else sites.split(","),
        partitions=partitions,
        port=port or None,
        data_dir=data_dir,
        relay=relay,
        relay_port=relay_port or None,
        lineage=lineage,
        on_progress=_progress,
    )
    for offset in range(len(local.sites) or 1):
        _require_free("--port", port and port + offset)
    if relay:
        require("relay")
        _require_free("--relay-port", relay_port)
    os.environ.setdefault("TOTALORDER_TRIGGER_MS", "auto")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    on_hangup(signal.default_int_handler)
    with local:
        with suppress(KeyboardInterrupt):
            print((_next_steps_at_sites if local.sites else _next_steps)(local, data_dir), flush=True)
            while True:
                time.sleep(_POLL_S)
                local.check()
        _progress("Stopping")


def _progress(step: str) -> None:
    with suppress(OSError):  # The terminal may have been closed.
        print(f"{step} …", file=sys.stderr, flush=True)


def _require_free(flag: str, port: int) -> None:
    from totalorder.local.broker import HOST, is_port_free

    if port > _MAX_PORT:
        raise SettingsError(f"{port} is not a port number", remedy=f"Give a lower {flag}, because each site needs one")
    if port and not is_port_free(port):
        raise EnvironmentProblem(
            f"Port {port} on {HOST} is in use", remedy=f"Stop the program that uses it, or give {flag} 0 for a free one"
        )


def _next_steps(local: "LocalDomain", data_dir: Path | None) -> str:
    servers = f"-b {local.bootstrap_servers}"
    topics = " ".join(local.topics)
    lines = [
        f"\nThe domain {local.domain} is ready. Ctrl-C stops it.",
        f"  Kafka  {local.bootstrap_servers}",
        *([f"  page   {local.relay_url}"] if local.relay_url else []),
        f"  data   {data_dir or 'removed on exit; --data-dir keeps it'}",
        f"  logs   {local.log_dir}",
        "\nIn another terminal, run:",
        f"  echo hello | totalorder publish {local.topics[0]} {servers}",
        f"  totalorder subscribe {topics} --id me --live --initial earliest -d {local.domain} {servers}",
        *([f"  totalorder audit --tables {shlex.quote(str(local.tables))}"] if local.tables else []),
    ]
    return "\n".join(lines)


def _next_steps_at_sites(local: "LocalDomain", data_dir: Path | None) -> str:
    from totalorder.sites.federation import Federation

    sites, file = Federation.load(str(local.federation)).sites, shlex.quote(str(local.federation))
    subscribe = f"totalorder subscribe {local.ordered_topic} --id me --live --initial earliest"
    lines = [
        f"\nThe federation {local.domain} is ready. Ctrl-C stops it.",
        *(f"  site   {site.name}: Kafka {site.bootstrap_servers}, domain and export {site.domain}" for site in sites),
        f"  file   {local.federation}",
        f"  data   {data_dir or 'removed on exit; --data-dir keeps it'}",
        f"  logs   {local.log_dir}",
        "\nIn other terminals, publish at any site, and receive one order at all of them:",
        *(f"  echo {site.name} | totalorder publish {local.topics[0]} -b {site.bootstrap_servers}" for site in sites),
        *(f"  {subscribe} -d {site.domain} -b {site.bootstrap_servers}" for site in sites),
        f"  totalorder sites status --federation {file}",
        *([f"  totalorder audit --federation {file}"] if local.tables else []),
    ]
    return "\n".join(lines)
