"""`totalorder trace`: prints what happened to the events with a key, a header or a location."""

import os
import sys
import time
from typing import Annotated

import typer

from totalorder.cli.jobs.tables import Config, Spark, Tables, failures_exit_2, located, opened
from totalorder.cli.options import json_line, notice_if_slow, option, pairs
from totalorder.errors import SettingsError

_SHOWN_EVENTS = 100
_MAX_EVENTS = 10_000
_MAX_NUMBER = 2**63 - 1
_LINEAGE_FLAGS = {"key": "--keys", "headers": "--headers"}


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command(
        "trace",
        help="Show what happened to an event.\n\n"
        "It finds events in the lineage tables by key, header or offset. It prints when each was published and "
        "ordered, and what each subscriber did with it. The exit code is 1 if no event matches.",
    )(run)


@failures_exit_2()
def run(
    tables: Tables = None,
    key: Annotated[str | None, option("--key TEXT", "The record's key. It needs `lineage --keys`.")] = None,
    key_hex: Annotated[str | None, option("--key-hex HEX", "A binary key, as hexadecimal digits.")] = None,
    header: Annotated[str | None, option("--header NAME=VALUE", "A header. It needs `lineage --headers`.")] = None,
    topic: Annotated[str | None, option("--topic NAME", "Only events of this topic.")] = None,
    partition: Annotated[int | None, option("--partition N", "Only this partition.", min=0, max=_MAX_NUMBER)] = None,
    offset: Annotated[int | None, option("--offset N", "Only this offset.", min=0, max=_MAX_NUMBER)] = None,
    limit: Annotated[
        int | None,
        option(
            "--limit N",
            f"Show the last N events. The default is {_SHOWN_EVENTS}, or all with --json.",
            min=1,
            max=_MAX_EVENTS,
        ),
    ] = None,
    spark: Spark = None,
    as_json: Annotated[bool, option("--json", "Print one JSON object.")] = False,
    config: Config = None,
) -> None:
    """Prints the trace."""
    from totalorder.cli.jobs.trace_output import as_object, lines
    from totalorder.sinks.trace import lookup
    from totalorder.sinks.trace.search import Search

    name, value = _header(header)
    search = Search(
        key=_key(key, key_hex), header=name, header_value=value, topic=topic, partition=partition, offset=offset
    )
    with opened(*located(config, tables, spark), [lookup.TABLES]) as engine, notice_if_slow("Searching the tables …"):
        trace = lookup.find(engine, search, limit or (_MAX_EVENTS if as_json else _SHOWN_EVENTS))

    for column, events in trace.coverage.unsearched.items():
        if events and events == trace.coverage.events:
            raise SettingsError(
                f"Cannot search by {column}: no event in the tables has a value in that column",
                remedy=f"Run `totalorder lineage` with {_LINEAGE_FLAGS[column]}, which applies to new rows. For the "
                "others, give --topic, --partition and --offset, or run it with a new --tables",
            )
    if as_json and limit is None and trace.matches > len(trace.events):
        raise SettingsError(
            f"Too many events: {trace.matches:,} match, and a trace has at most {_MAX_EVENTS:,}",
            remedy="Give --limit N for the last ones, narrow the search, or use `totalorder sql`",
        )

    if as_json:
        print(json_line(as_object(trace)))
    else:
        sys.stdout.writelines(f"{line}\n" for line in lines(trace, now_ms=round(time.time() * 1000)))
    if not trace.matches:
        raise typer.Exit(1)


def _key(text: str | None, digits: str | None) -> bytes | None:
    if digits is None:
        return None if text is None else os.fsencode(text)
    if text is not None:
        raise SettingsError("--key and --key-hex cannot be combined", remedy="Give only one")
    try:
        return bytes.fromhex(digits.strip().lower().removeprefix("0x"))
    except ValueError:
        raise SettingsError(
            f"--key-hex {digits!r} is not hexadecimal", remedy="Give two digits per byte, such as 00001267"
        ) from None


def _header(given: str | None) -> tuple[str | None, bytes | None]:
    if given is None:
        return None, None
    ((name, value),) = pairs("--header", [given], form="NAME=VALUE", example="order-id=4711").items()
    return name, os.fsencode(value)
