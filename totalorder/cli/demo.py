"""`totalorder demo`: orders real flights on a real broker and Spark, and checks what the readers received."""

import json
from importlib import import_module
from typing import Annotated

import typer

from totalorder.cli.options import Json, option
from totalorder.common.extras import require
from totalorder.errors import SettingsError

_EVENTS = 10_000
_MINUTES = 0.5
_QUICK_EVENTS = 2_000
_QUICK_MINUTES = 0.1
_WHOLE_YEAR = 660_000
_MAX_MINUTES = 24 * 60.0
_DEMOS = {
    "flights": ("run", "screen", ()),
    "relay": ("relay.run", "relay.verdict", ("relay",)),
    "sites": ("sites.run", "sites.run", ()),
    "cdc": ("cdc.run", "cdc.run", ("cdc", "confluent")),
}
"""Each demo's modules with `run_demo` and with `render`, and the further extras that it needs."""


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("demo", help="Order real events, and compare with plain Kafka consumers.")(run)


def run(
    events: Annotated[
        int | None,
        option("--events", f"The number of flight events from 2013. Default: {_EVENTS:,}.", min=100, max=_WHOLE_YEAR),
    ] = None,
    minutes: Annotated[
        float | None,
        option("--minutes", f"How long publishing takes. Default: {_MINUTES:g}.", min=0.01, max=_MAX_MINUTES),
    ] = None,
    quick: Annotated[
        bool, option("--quick", f"Publish only {_QUICK_EVENTS:,} events in {60 * _QUICK_MINUTES:g} seconds.")
    ] = False,
    relay: Annotated[
        bool, option("--relay", "Show the events in a browser through several relays, and kill one of them.")
    ] = False,
    sites: Annotated[
        bool, option("--sites", "Run the three airports as three regions with delayed links, and lose one.")
    ] = False,
    cdc: Annotated[
        bool, option("--cdc", "Replicate PostgreSQL through Debezium. --events then counts inserted rows.")
    ] = False,
    json_output: Json = False,
) -> None:
    """Run the demo. The exit code is 1 if orders differ, an event is missing or repeated, or a process fails."""
    if relay and sites:
        raise SettingsError("--relay and --sites cannot be combined", remedy="Give only one")
    if cdc and (relay or sites):
        raise SettingsError("--cdc cannot be combined with --relay or --sites", remedy="Give only one")
    require("demo")
    from rich.console import Console

    import totalorder.streaming  # noqa: F401 (reports an incompatible pyspark before a broker is started)

    count = events or (_QUICK_EVENTS if quick else _EVENTS)
    publish_s = 60 * (minutes or (_QUICK_MINUTES if quick else _MINUTES))
    # With --json, standard output carries only the result.
    progress = Console(stderr=json_output)
    runner, renderer, extras = _DEMOS["relay" if relay else "sites" if sites else "cdc" if cdc else "flights"]
    for extra in extras:
        require(extra)
    verdict = import_module(f"totalorder.demo.{runner}").run_demo(events=count, publish_s=publish_s, console=progress)
    if json_output:
        print(json.dumps(verdict.as_json()))
    else:
        Console().print(import_module(f"totalorder.demo.{renderer}").render(verdict))
    if not verdict.ok:
        raise typer.Exit(1)
